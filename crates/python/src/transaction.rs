//! Interactive transactions. The Rust client's loop is suspended while Python runs the body.

use std::sync::{Arc, Mutex};

use futures::FutureExt;
use futures::future::BoxFuture;
use pyo3::prelude::*;
use quorate_client::{Client, Error, WriteIdSlot, txn};
use tokio::sync::{mpsc, oneshot};

use crate::arguments::{Data, Lifetime, Number, Range, Seconds, invalid, row_limit};
use crate::call::{Call, Effect};
use crate::failure::Fault;
use crate::lease::{Write, writing};
use crate::runtime::{Owned, Runtime, lock};

/// Tells the loop whether the body returned normally.
type Verdict = oneshot::Sender<bool>;

struct Loop {
    future: BoxFuture<'static, Result<(), Fault>>,
    runs: mpsc::Receiver<(txn::Transaction, Verdict)>,
}

impl Loop {
    /// Returns the next run, or `None` if the last one stands.
    async fn advance(mut self, runtime: Arc<Runtime>) -> Result<Option<Transaction>, Fault> {
        let (txn, verdict) = tokio::select! {
            result = &mut self.future => return result.map(|()| None),
            Some(run) = self.runs.recv() => run,
        };
        Ok(Some(Transaction(runtime.own(Run { txn, rest: Mutex::new(Some((self, verdict))) }))))
    }
}

pub async fn begin(
    runtime: Arc<Runtime>,
    client: Arc<Client>,
    write: Write,
) -> Result<Option<Transaction>, Fault> {
    let (sender, runs) = mpsc::channel(1);
    // The error `None` stands for an exception, which stays in Python.
    let body = move |txn| {
        let (verdict, returned) = oneshot::channel();
        let _ = sender.try_send((txn, verdict));
        returned.map(|returned| if returned == Ok(true) { Ok(()) } else { Err(None::<Error>) })
    };
    let future = async move {
        let slot = WriteIdSlot::default();
        let result = writing!(client.transact(body), write).note_write_id(&slot).await;
        let Err(Some(error)) = result else { return Ok(()) };
        Err(Fault::of_write(error, &client, slot.anchor().unwrap_or_default()))
    };
    Loop { future: future.boxed(), runs }.advance(runtime).await
}

struct Run {
    txn: txn::Transaction,
    /// `None` once the run has finished.
    rest: Mutex<Option<(Loop, Verdict)>>,
}

impl Run {
    fn running(&self) -> Result<&txn::Transaction, Fault> {
        lock(&self.rest).as_ref().map(|_| &self.txn).ok_or_else(finished)
    }
}

fn finished() -> Fault {
    Fault::closed("the transaction is used after its function has returned")
}

#[pyclass(frozen, module = "quorate._native")]
pub struct Transaction(Owned<Run>);

#[pymethods]
impl Transaction {
    fn get(&self, key: Data) -> Call {
        self.0.call(Effect::Read, |run| async move { Ok(run.running()?.get(key.0).await?) })
    }

    fn scan(&self, range: Range, limit: Option<Number>, reverse: bool) -> PyResult<Call> {
        let limit = row_limit(limit)?;
        Ok(self.0.call(Effect::Read, |run| async move {
            let scan = run.running()?.scan(range.0).limit(limit);
            Ok(if reverse { scan.reverse() } else { scan }.await?)
        }))
    }

    fn put(&self, key: Data, value: Data, lifetime: Lifetime) -> PyResult<()> {
        let txn = self.0.open()?.running()?;
        match lifetime {
            (None, false, None) => txn.put(key.0, value.0),
            (Some(ttl), false, None) => txn.put_with_ttl(key.0, value.0, ttl.0),
            (ttl, true, None) => txn.put_keeping_ttl(key.0, value.0, ttl.map(|it| it.0)),
            (None, false, Some(lease)) => txn.put_with_lease(key.0, value.0, lease.0),
            (Some(_), _, Some(_)) => return invalid("ttl cannot be combined with lease"),
            (None, true, Some(_)) => return invalid("keep_ttl cannot be combined with lease"),
        }
        Ok(())
    }

    fn expire(&self, key: Data, ttl: Option<Seconds>) -> Call {
        let ttl = ttl.map(|it| it.0);
        self.0.call(Effect::Read, |run| async move { Ok(run.running()?.expire(key.0, ttl).await?) })
    }

    fn delete(&self, key: Data) -> Result<(), Fault> {
        self.0.open()?.running().map(|txn| txn.delete(key.0))
    }

    /// Commits the run, or only validates its reads. After a conflict, the result is the next run.
    fn finish(&self, commit: bool) -> Call {
        let runtime = Arc::clone(&self.0.runtime);
        self.0.call(if commit { Effect::Write } else { Effect::Read }, |run| async move {
            let (rest, verdict) = lock(&run.rest).take().ok_or_else(finished)?;
            let _ = verdict.send(commit);
            rest.advance(runtime).await
        })
    }
}
