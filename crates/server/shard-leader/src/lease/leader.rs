//! Serves calls on the leader of their shard.

mod leases;
mod locks;
mod queue;
mod waits;

use std::sync::Arc;

use quorate_proto::raft::v1::call_shard_request::Call;
use quorate_proto::raft::v1::{CallShardRequest, CallShardResponse};
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::RequestContext;
use quorate_router::led::LedShard;

use leases::LeaseCall;

use crate::lease::metrics::LeaseMetrics;
pub(crate) use leases::{PAGE_ITEMS, trim_keys};
use locks::LockCall;
pub(crate) use waits::LONG_WAIT;
use waits::LockWaits;

/// What the leaders on this node share.
pub(crate) struct Leaders {
    metrics: Arc<LeaseMetrics>,
    pub waits: LockWaits,
}

impl Leaders {
    pub fn new(metrics: Arc<LeaseMetrics>) -> Self {
        Self { metrics, waits: LockWaits::default() }
    }

    /// Runs a call that the client's node has validated and authorized.
    pub async fn serve(
        &self,
        context: &RequestContext,
        led: &LedShard,
        request: CallShardRequest,
    ) -> Result<CallShardResponse, Failure> {
        let counts = &self.metrics.counts;
        let leases = LeaseCall { context, led, counts, caller: request.owner };
        let locks = LockCall { context, led, counts, waits: &self.waits };
        let of_leases = |leases| CallShardResponse { leases, ..Default::default() };
        let of_lock = |lock| CallShardResponse { lock: Some(lock), ..Default::default() };
        match request.call {
            Some(Call::Grant(lease)) => leases.grant(lease).await.map(of_leases),
            Some(Call::Renew(named)) => leases.renew(named.ids).await.map(of_leases),
            Some(Call::Read(named)) => leases.read(named.ids).await.map(of_leases),
            Some(Call::Revoke(id)) => leases.revoke(id).await.map(of_leases),
            Some(Call::Purge(id)) => leases.purge(id).await.map(|()| CallShardResponse::default()),
            Some(Call::ListAfter(id)) => leases.list(id).await,
            Some(Call::KeysOf(id)) => leases.keys(id).await,
            Some(Call::Acquire(request)) => Box::pin(locks.acquire(request)).await.map(of_lock),
            Some(Call::Observe(request)) => Box::pin(locks.observe(request)).await.map(of_lock),
            None => Err(Failure::of(Reason::NotOffered, "the shard's leader lacks this call")),
        }
    }
}
