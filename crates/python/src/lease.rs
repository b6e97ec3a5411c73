//! Leases and locks, and the options of the writes that a lock can guard.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use pyo3::prelude::*;
use quorate_client::Client;

use crate::arguments::{Ack, Data, Seconds, within};
use crate::call::{Call, Effect};
use crate::failure::Fault;
use crate::runtime::{Owned, Runtime, forked, lock};
use crate::settings::Settings;

/// The guard, acknowledgement level and timeout of a write.
pub type Write = (Option<Lock>, Option<Ack>, Option<Seconds>);

macro_rules! writing {
    ($builder:expr, $write:expr) => {{
        let (guard, ack, timeout) = $write;
        let builder = $crate::arguments::with!($builder, ack: ack, timeout: timeout);
        match guard {
            Some(lock) if lock.0.runtime.is_inherited() => return Err($crate::runtime::forked()),
            Some(lock) => builder.guarded_by(&lock.0.value),
            None => builder,
        }
    }};
}

pub(crate) use writing;

pub struct Granted {
    lease: quorate_client::Lease,
    client: Arc<Client>,
    is_for_lock: bool,
    /// The name and the fence of the lock that it has acquired.
    held: OnceLock<(Vec<u8>, u64)>,
}

/// Frees a lock whose lease is revoked. A write may have detached its key from that lease.
async fn release(client: &Client, held: Option<(Vec<u8>, u64)>) -> quorate_client::Result<()> {
    let Some((name, fence)) = held else { return Ok(()) };
    client.release_lock(name, fence).await.map(drop)
}

#[pyclass(frozen, module = "quorate._native")]
pub struct Lease(Owned<Granted>);

pub async fn grant(
    runtime: Arc<Runtime>,
    client: Arc<Client>,
    ttl: Duration,
    is_for_lock: bool,
) -> Result<Lease, Fault> {
    let lease = match is_for_lock {
        true => client.lease_for_lock(ttl).await?,
        false => client.lease(ttl).await?,
    };
    Ok(Lease(runtime.own(Granted { lease, client, is_for_lock, held: OnceLock::new() })))
}

#[pymethods]
impl Lease {
    fn id(&self) -> u64 {
        self.0.value.lease.id()
    }

    /// Like `id`, for a write. An inherited lease is its parent's.
    fn usable_id(&self) -> Result<u64, Fault> {
        if self.0.runtime.is_inherited() { Err(forked()) } else { Ok(self.id()) }
    }

    fn remaining(&self) -> f64 {
        self.0.open().map_or(0.0, |granted| granted.lease.remaining().as_secs_f64())
    }

    /// Returns why the lease is lost. Unlike for `remaining`, closing the client is no loss.
    fn loss(&self) -> Option<String> {
        let lease = &self.0.value.lease;
        let lost = (!self.0.runtime.is_inherited() && lease.is_lost()).then(|| lease.lost())?;
        lost.now_or_never().map(|cause| cause.detail().message.clone())
    }

    fn wait_lost(&self, timeout: Option<Seconds>) -> Call {
        self.0.call(Effect::Read, |granted| async move {
            Ok(within(timeout, granted.lease.lost()).await.is_some())
        })
    }

    fn revoke(&self) -> Call {
        let Granted { lease, client, is_for_lock, held } = &*self.0.value;
        // A block can end after its client was closed, and others are waiting for its lock.
        let fallback = is_for_lock.then(|| {
            let keyspace = client.keyspace_name().to_owned();
            let (settings, id) =
                (Settings { keyspace, ..lock(&self.0.runtime.settings).clone() }, lease.id());
            let held = held.get().cloned();
            async move {
                let client = settings.client()?;
                settings.log_in(&client).await?;
                let revoked = client.revoke_lease(id).await;
                let released = release(&client, held).await;
                Ok(revoked.and_then(|revoked| released.map(|()| revoked))?)
            }
        });
        // The request must outlast the last object that Python has of this client.
        let runtime = Arc::clone(&self.0.runtime);
        let request = |granted: Arc<Granted>| async move {
            let revoked = granted.lease.revoke().await;
            // Even after a failure, because a detached key would not expire with the lease.
            let released = release(&granted.client, granted.held.get().cloned()).await;
            drop(runtime);
            Ok(revoked.and_then(|revoked| released.map(|()| revoked))?)
        };
        self.0.call_or(request, fallback)
    }

    fn acquire(&self, name: Data, value: Data, timeout: Option<Seconds>) -> Call {
        let runtime = Arc::clone(&self.0.runtime);
        self.0.call(Effect::Read, |granted| async move {
            let Granted { lease, client, held, .. } = &*granted;
            let wait = timeout.map_or(Duration::MAX, |timeout| timeout.0);
            let lock = client.campaign(name.0, value.0, lease.id()).try_for(wait).await?;
            if let Some(lock) = &lock {
                held.get_or_init(|| (lock.name().to_vec(), lock.fence()));
            }
            Ok(lock.map(|lock| Lock(Arc::new(runtime.own(lock)))))
        })
    }
}

#[derive(Clone)]
#[pyclass(frozen, from_py_object, module = "quorate._native")]
pub struct Lock(pub Arc<Owned<quorate_client::Lock>>);

#[pymethods]
impl Lock {
    fn fence(&self) -> u64 {
        self.0.value.fence()
    }

    /// Asks whether the lock is still held. If it is not, its lease is lost afterwards.
    fn check(&self, timeout: Seconds) -> Call {
        self.0.call(Effect::Read, |lock| async move {
            Ok(within(Some(timeout), lock.is_held()).await.transpose()?)
        })
    }

    fn proclaim(&self, value: Data) -> Call {
        self.0.call(Effect::Write, |lock| async move { Ok(lock.proclaim(value.0).await?) })
    }

    fn wait_lost(&self, timeout: Option<Seconds>) -> Call {
        self.0.call(
            Effect::Read,
            |lock| async move { Ok(within(timeout, lock.lost()).await.is_some()) },
        )
    }
}
