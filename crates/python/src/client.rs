//! The requests of one keyspace.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use prost::Message;
use pyo3::prelude::*;
use quorate_client::api::{Program, SessionToken};
use quorate_client::crdt::CausalSession;
use quorate_client::txn::CommitResponseExt;

use crate::arguments::{
    Condition, Data, Lifetime, Number, Range, Read, Seconds, invalid, keeping_ttl, row_limit, with,
};
use crate::call::{Call, Effect};
use crate::crdt::Crdt;
use crate::cursor::{Cursor, READ_AHEAD};
use crate::failure::Fault;
use crate::keyspaces::{self, Layout, Options};
use crate::lease::{self, Write, writing};
use crate::log::Log;
use crate::program::{self, Compare, Operation};
use crate::runtime::{Owned, Runtime, lock};
use crate::settings::PendingLogin;
use crate::{copy, row, transaction};

macro_rules! reading {
    ($builder:expr, $read:expr) => {{
        let (level, age, at, timeout) = $read.0;
        with!($builder, level: level, max_staleness: age, at: at, timeout: timeout)
    }};
}

#[pyclass(frozen, module = "quorate._native")]
pub struct Client(pub Owned<quorate_client::Client>);

#[pymethods]
impl Client {
    fn close(&self) {
        self.0.runtime.close();
    }

    /// Returns a new client with the settings of an inherited one, unless that is closed.
    fn reopen(&self, log: Log) -> PyResult<Option<Client>> {
        if self.0.runtime.is_closed() {
            return Ok(None);
        }
        let settings = lock(&self.0.runtime.settings).clone();
        let client = settings.client()?;
        let login = Arc::new(PendingLogin::new(settings.clone(), client.clone()));
        Ok(Some(Client(Runtime::start(settings, Some(login), log)?.own(client))))
    }

    fn keyspace(&self, name: String) -> Client {
        Client(self.0.runtime.own(self.0.value.keyspace(name)))
    }

    fn create_keyspace(
        &self,
        name: String,
        layout: Layout,
        options: Options,
        exist_ok: bool,
    ) -> PyResult<Call> {
        let request = keyspaces::definition(name, layout, options)?;
        Ok(self.0.call(Effect::Write, |client| async move {
            keyspaces::create(&client, request, exist_ok).await
        }))
    }

    fn drop_keyspace(&self, name: String, missing_ok: bool) -> Call {
        self.0.call(Effect::Write, |client| async move {
            keyspaces::remove(&client, name, missing_ok).await
        })
    }

    fn crdt(&self, name: String, causal: bool) -> Crdt {
        let crdt = self.0.value.crdt(name);
        Crdt(self.0.runtime.own(if causal { crdt.causal(&CausalSession::default()) } else { crdt }))
    }

    fn set_token(&self, token: &str) -> Result<(), Fault> {
        self.0.open()?.set_bearer_token(token)?;
        self.0.runtime.login.iter().for_each(|login| login.skip());
        let mut settings = lock(&self.0.runtime.settings);
        (settings.login, settings.token) = (None, Some(token.to_owned()));
        Ok(())
    }

    fn session_token(&self) -> Result<Vec<u8>, Fault> {
        Ok(self.0.open()?.session_token().encode_to_vec())
    }

    fn absorb_session_token(&self, token: &[u8]) -> PyResult<()> {
        let token = SessionToken::decode(token).or_else(|_| invalid("not a session token"))?;
        self.0.open()?.absorb_token(&token);
        Ok(())
    }

    fn get(&self, key: Data, read: Read) -> Call {
        self.0.call(Effect::Read, |client| async move {
            let response = reading!(client.get(key.0.clone()), read).await?;
            Ok(row::found(key.0, response))
        })
    }

    fn get_many(&self, keys: Vec<Data>, read: Read) -> Call {
        let keys: Vec<_> = keys.into_iter().map(|key| key.0).collect();
        self.0.call(Effect::Read, |client| async move {
            let results = reading!(client.multi_get(keys), read).await;
            let values = results.into_iter().map(|got| got.map(|it| it.found.then_some(it.value)));
            Ok(values.collect::<Result<Vec<_>, _>>()?)
        })
    }

    fn scan(
        &self,
        range: Range,
        limit: Option<Number>,
        reverse: bool,
        keys_only: bool,
        read: Read,
    ) -> PyResult<Cursor> {
        let scan = reading!(self.0.value.scan(), read).start(range.0.start).end(range.0.end);
        let scan = if reverse { scan.reverse() } else { scan };
        let scan = if keys_only { scan.keys_only() } else { scan }.limit(row_limit(limit)?);
        let open = || scan.rows().into_stream().map_ok(row::entry);
        Ok(Cursor::start(&self.0.runtime, |row: &row::Entry| row.0.len() + row.1.len(), open))
    }

    fn count(&self, range: Range, read: Read) -> Call {
        self.0.call(Effect::Read, |client| async move {
            Ok(reading!(client.scan(), read).start(range.0.start).end(range.0.end).count().await?)
        })
    }

    fn cut(&self, strict: bool, timeout: Option<Seconds>) -> Call {
        self.0.call(Effect::Read, |client| async move {
            let cut = with!(client.cut(), timeout: timeout);
            Ok(if strict { cut.strict() } else { cut }.await?.time)
        })
    }

    fn put(
        &self,
        key: Data,
        value: Data,
        lifetime: Lifetime,
        condition: Condition,
        write: Write,
    ) -> Call {
        let (ttl, keep_ttl, lease) = lifetime;
        self.0.call(Effect::Write, |client| async move {
            let put = writing!(client.put(key.0.clone(), value.0), write);
            let put = keeping_ttl!(put, keep_ttl);
            let put = with!(put, ttl: ttl, lease: lease, condition: condition.0).await;
            let put = put.map_err(|error| Fault::of_write(error, &client, key.0))?;
            Ok((put.applied, put.revision, put.log_time))
        })
    }

    fn delete(&self, key: Data, condition: Condition, write: Write) -> Call {
        self.0.call(Effect::Write, |client| async move {
            let delete = writing!(client.delete(key.0.clone()), write);
            let delete = with!(delete, condition: condition.0).await;
            let delete = delete.map_err(|error| Fault::of_write(error, &client, key.0))?;
            Ok(delete.applied && delete.found)
        })
    }

    fn increment(&self, key: Data, by: i64, lifetime: Lifetime, write: Write) -> Call {
        let (ttl, keep_ttl, lease) = lifetime;
        self.0.call(Effect::Write, |client| async move {
            let increment = writing!(client.increment(key.0.clone(), by), write);
            let increment = keeping_ttl!(increment, keep_ttl);
            let sum = with!(increment, ttl: ttl, lease: lease).await;
            Ok(sum.map_err(|error| Fault::of_write(error, &client, key.0))?.number)
        })
    }

    fn expire(
        &self,
        key: Data,
        ttl: Option<Seconds>,
        keep_ttl: bool,
        condition: Condition,
        write: Write,
    ) -> Call {
        self.0.call(Effect::Write, |client| async move {
            let expire = writing!(client.expire(key.0.clone(), ttl.map(|it| it.0)), write);
            let expire = with!(keeping_ttl!(expire, keep_ttl), condition: condition.0).await;
            let expire = expire.map_err(|error| Fault::of_write(error, &client, key.0))?;
            Ok(expire.applied && expire.found)
        })
    }

    fn append(&self, value: Data, ttl: Option<Seconds>, write: Write) -> Call {
        let (_, ack, timeout) = write;
        self.0.call(Effect::Write, |client| async move {
            let append = with!(client.append(value.0), ttl: ttl, ack: ack, timeout: timeout).await;
            Ok(append.map_err(|error| Fault::of_write(error, &client, Bytes::new()))?.key)
        })
    }

    fn flush(&self) -> Call {
        let runtime = Arc::clone(&self.0.runtime);
        self.0.call(Effect::Read, |client| async move {
            let is_committed = client.flush().await?.is_committed();
            runtime.has_unreported_loss.fetch_or(!is_committed, Ordering::Relaxed);
            Ok(is_committed)
        })
    }

    fn take_loss(&self) -> bool {
        self.0.runtime.has_unreported_loss.swap(false, Ordering::Relaxed)
    }

    fn resolve(&self, keyspace: String, key: Data, id: &str) -> PyResult<Call> {
        let id = id.parse().or_else(|error| invalid(format!("bad write id: {error}")))?;
        Ok(self.0.call(Effect::Write, |client| async move {
            let client = client.keyspace(keyspace);
            let outcome = Box::pin(client.cancel(key.0.clone(), &id)).await;
            let outcome = outcome.map_err(|error| Fault::of_write(error, &client, key.0))?;
            Ok(outcome.applied && outcome.succeeded != Some(false))
        }))
    }

    fn commit(
        &self,
        when: Vec<Compare>,
        then: Vec<Operation>,
        otherwise: Vec<Operation>,
        write: Write,
    ) -> Call {
        let [then, otherwise] =
            [then, otherwise].map(|branch| branch.into_iter().map(|it| it.0).collect());
        let program =
            Program { compares: when.into_iter().map(|it| it.0).collect(), then, otherwise };
        self.0.call(Effect::Write, |client| async move {
            let commit = writing!(client.commit(program), write);
            let anchor = commit.anchor();
            let response = commit.await.map_err(|error| Fault::of_write(error, &client, anchor))?;
            let results: Vec<_> = response.results().iter().cloned().map(program::result).collect();
            Ok((response.succeeded(), results, response.log_time))
        })
    }

    fn begin(&self, write: Write) -> Call {
        let runtime = Arc::clone(&self.0.runtime);
        self.0.call(Effect::Read, |client| transaction::begin(runtime, client, write))
    }

    fn watch(
        &self,
        key: Option<Data>,
        range: Range,
        position: (Option<Number>, Option<Data>, Option<Number>),
        previous: bool,
        ordered: bool,
        times: (Option<Seconds>, Option<Seconds>),
    ) -> Call {
        let (runtime, (after, resume, until)) = (Arc::clone(&self.0.runtime), position);
        self.0.call(Effect::Read, |client| async move {
            let watch = client.watch().start(range.0.start).end(range.0.end);
            let watch = with!(watch, key: key, after: after, resume: resume, until: until);
            let watch = if previous { watch.previous() } else { watch };
            let watch = if ordered { watch.ordered() } else { watch };
            let watcher = with!(watch, progress_interval: times.0, give_up_after: times.1).await?;
            let (time, token) = (watcher.progress(), watcher.resume_token().clone());
            let batches = stream::try_unfold(watcher, |mut watcher| async move {
                Ok(watcher.next_batch().await?.map(|batch| (row::batch(batch), watcher)))
            });
            Ok((Cursor::start(&runtime, |_| READ_AHEAD, || batches), time, token))
        })
    }

    fn local_copy(&self, range: Range) -> Call {
        let runtime = Arc::clone(&self.0.runtime);
        self.0.call(Effect::Read, |client| copy::start(runtime, client, range.0))
    }

    fn lease(&self, ttl: Seconds, is_for_lock: bool) -> Call {
        let runtime = Arc::clone(&self.0.runtime);
        self.0.call(Effect::Read, |client| lease::grant(runtime, client, ttl.0, is_for_lock))
    }

    fn holder(&self, name: Data) -> Call {
        self.0.call(Effect::Read, |client| async move {
            Ok(client.lock_holder(name.0).await?.map(row::holder))
        })
    }

    fn observe(&self, name: Data) -> Cursor {
        let open = || {
            stream::try_unfold(self.0.value.observe(name.0), |mut observer| async move {
                Ok(Some((observer.next().await?.map(row::holder), observer)))
            })
        };
        Cursor::start(&self.0.runtime, |_| READ_AHEAD, open)
    }
}
