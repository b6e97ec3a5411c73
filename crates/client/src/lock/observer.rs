//! Reading and following the holder of a lock.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{LockHolder, ObserveLockRequest};

use super::{POLL_PAUSE, POLL_WAIT};
use crate::client::Client;
use crate::error::Result;
use crate::kv::builder::{read_options, wire_ttl};
use crate::long_call::LongCall;
use crate::router::Route;

impl Client {
    /// Returns the current holder of a lock, or the leader of an election.
    ///
    /// # Errors
    /// Fails like a linearizable [`Client::get`].
    pub async fn lock_holder(&self, name: impl Into<Bytes>) -> Result<Option<LockHolder>> {
        let options = read_options(Route::Leader, self.inner.deadline(None));
        Ok(Box::pin(self.inner.execute(self.observe(name).request, options)).await?.holder)
    }

    /// Follows the holder of a lock, or the leader of an election. This needs no change history.
    pub fn observe(&self, name: impl Into<Bytes>) -> Observer {
        let (key, keyspace) = (name.into(), self.keyspace_name().to_owned());
        let request = ObserveLockRequest { key, keyspace, ..Default::default() };
        Observer { call: LongCall::new(&self.inner, None), request, has_started: false }
    }
}

/// Follows the holder of a lock; created by [`Client::observe`].
#[derive(Debug)]
#[must_use = "no request is sent until `next` is awaited"]
pub struct Observer {
    call: LongCall,
    request: ObserveLockRequest,
    has_started: bool,
}

impl Observer {
    /// Returns the holder, or `None` if the lock is free. Each call after the first waits until the
    /// holder or its value has changed, and may skip brief states. This method is cancel safe.
    ///
    /// # Errors
    /// Only permanent errors, such as a missing permission. It waits through outages.
    pub async fn next(&mut self) -> Result<Option<LockHolder>> {
        let wait = if self.has_started { POLL_WAIT } else { Duration::ZERO };
        self.request.wait = wire_ttl(wait);
        loop {
            let polled = Box::pin(self.call.poll(&self.request, wait)).await?;
            let Some(response) = polled else { continue };
            let revision = response.holder.as_ref().map_or(0, |holder| holder.revision);
            if !self.has_started || revision != self.request.known_revision {
                (self.request.known_revision, self.has_started) = (revision, true);
                return Ok(response.holder);
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }
}
