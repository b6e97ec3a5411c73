//! Threshold queries, and the requests that always coordinate.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::v1::threshold::Predicate;
use quorate_proto::v1::{
    AwaitThresholdRequest, AwaitThresholdResponse, EraseRequest, EraseResponse,
    ReclaimRightsRequest, ReclaimRightsResponse, SealRequest, SealResponse, Threshold,
};

use super::builder::{builder, explain_method, seen_method};
use super::handle::Crdt;
use crate::error::Result;
use crate::kv::ResponseFuture;

/// With less time left, a wait that has ended is not resumed.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// The pause before a wait is resumed.
const RESUME_DELAY: Duration = Duration::from_millis(50);

impl Crdt {
    /// Waits until a key reaches a threshold. A positive result is final, and needs only one
    /// replica. Shortly before the timeout, the result is "not reached", which is not an error.
    pub fn await_threshold(&self, key: impl Into<Bytes>, predicate: Predicate) -> AwaitThreshold {
        let (key, threshold) = (key.into(), Some(Threshold { predicate: Some(predicate) }));
        AwaitThreshold::new(self, AwaitThresholdRequest { key, threshold, ..Default::default() })
    }

    /// Ends all updates of a key, which makes every read of it final. Needs every writer. A seal
    /// that has begun continues after an error, and can safely be repeated.
    pub fn seal(&self, key: impl Into<Bytes>) -> Seal {
        Seal::new(self, SealRequest { key: key.into(), ..Default::default() })
    }

    /// Deletes a key and its seal. Needs a majority. Updates that settle later survive.
    pub fn erase(&self, key: impl Into<Bytes>) -> Erase {
        Erase::new(self, EraseRequest { key: key.into(), ..Default::default() })
    }

    /// Takes over the rights to a bounded counter that were lost with a writer's disk. That writer
    /// may have spent them in updates that were lost too.
    pub fn reclaim_rights(&self, key: impl Into<Bytes>) -> ReclaimRights {
        ReclaimRights::new(self, ReclaimRightsRequest { key: key.into(), ..Default::default() })
    }
}

builder! {
    /// A threshold query, created by [`Crdt::await_threshold`].
    AwaitThreshold(AwaitThresholdRequest)
}

impl AwaitThreshold {
    /// Returns at once, even if the threshold is not reached.
    pub fn no_wait(mut self) -> Self {
        self.request.no_wait = true;
        self
    }

    seen_method!();
    explain_method!(AwaitThreshold);
}

impl IntoFuture for AwaitThreshold {
    type Output = Result<AwaitThresholdResponse>;
    type IntoFuture = ResponseFuture<'static, AwaitThresholdResponse>;

    fn into_future(self) -> Self::IntoFuture {
        let deadline = self.handle.client.inner.deadline(self.timeout);
        Box::pin(async move {
            let remaining = || deadline.saturating_duration_since(Instant::now());
            // A node ends the wait early at its limit for one request, or when it shuts down.
            loop {
                let timeout = Some(remaining().min(TIMEOUT_MAX));
                let response = self.handle.send(self.request.clone(), timeout).await?;
                let is_final = response.receipt.as_ref().is_some_and(|it| it.is_final);
                if response.reached || is_final || self.request.no_wait || remaining() < WAIT_MIN {
                    return Ok(response);
                }
                tokio::time::sleep(RESUME_DELAY).await;
            }
        })
    }
}

builder! {
    /// A request to seal a key, created by [`Crdt::seal`].
    Seal(SealRequest) -> SealResponse
}

impl Seal {
    explain_method!(Seal);
}

builder! {
    /// A request to erase a key, created by [`Crdt::erase`].
    Erase(EraseRequest) -> EraseResponse
}

impl Erase {
    seen_method!();
    explain_method!(Erase);
}

builder! {
    /// A request to recover escrow rights, created by [`Crdt::reclaim_rights`].
    ReclaimRights(ReclaimRightsRequest) -> ReclaimRightsResponse
}
