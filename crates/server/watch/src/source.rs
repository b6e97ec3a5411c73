//! Reads pages from any current replica of a shard, preferring the local one.
//!
//! Changes up to the resolved time are the same on all replicas, so any can serve the next page.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_admission::User;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::changes_client::ChangesClient;
use quorate_proto::raft::v1::{ReadChangesRequest, ReadChangesResponse};
use quorate_proto::v1::{Failure, MapShard, Reason, WatchEvent};
use quorate_raft::{GroupId, NodeId};
use quorate_router::connections::Pool;
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, LostResponse, Patience};
use quorate_router::node_context::NodeContext;
use quorate_router::observations::Setback;
use quorate_router::peers::{self, Target};
use quorate_state_machine::LogTime;
use quorate_util::time_limit::TimeLimit;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::metrics::WatchMetrics;
use crate::page::Page;
use crate::replica::{LocalReplicas, unavailable};

/// The longest pause after no replica has served a read.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time limit of a call, including its long poll. It follows the reader's last read, because a
/// page can take much longer on a slow link.
pub(crate) const CALL_LIMIT: TimeLimit =
    TimeLimit::new(Duration::from_secs(3), Duration::from_secs(60));
/// A read that exceeds this limit has failed, even if the replicas' nodes are heard from.
const SLOW_READ_MAX: Duration = Duration::from_secs(15);

pub(crate) struct Source {
    pub node_ctx: Arc<NodeContext>,
    pub metrics: Arc<WatchMetrics>,
    pub local: LocalReplicas,
}

impl Source {
    pub fn new(node_ctx: Arc<NodeContext>, metrics: Arc<WatchMetrics>) -> Self {
        let local = LocalReplicas::new(node_ctx.clone());
        Self { node_ctx, metrics, local }
    }

    /// The cluster's median clock.
    pub fn now(&self) -> LogTime {
        LogTime::from_millis(self.node_ctx.clocks.median_ms(self.node_ctx.clock.moment()))
    }

    /// Tries each replica once. Any failure but COMPACTED is temporary. `limit` applies to each
    /// remote one.
    pub async fn read(
        &self,
        request: &ReadChangesRequest,
        user: User,
        limit: Duration,
    ) -> Result<Page, Failure> {
        let (map, shard, this) = (self.node_ctx.map()?, GroupId(request.shard), self.node_ctx.node);
        let owner = map.shard(shard).ok_or_else(|| unavailable(shard, "is gone"))?;
        let seen = &self.node_ctx.observations;
        let order: &[bool] = match seen.setback(shard, this, Setback::Failed) {
            _ if owner.replicas.iter().all(|replica| replica.node_id != this.0) => &[false],
            None => &[true, false],
            Some(_) => &[false, true],
        };
        for &is_local in order {
            let result = match is_local {
                true => self.local.read(request, user).await,
                false => Box::pin(self.read_remote(owner, request, limit)).await,
            };
            match result {
                Err(failure) if is_temporary(&failure) && is_local => {
                    seen.record_setback(shard, this, Setback::Failed);
                }
                Err(failure) if is_temporary(&failure) => {}
                result => return result,
            }
        }
        Err(unavailable(shard, "has no current replica within reach"))
    }

    /// Returns whether a read that failed after `took` may only have needed a longer `limit`.
    pub fn was_slow(&self, shard: GroupId, took: Duration, limit: Duration) -> bool {
        let is_linked = |node| node != self.node_ctx.node && peers::is_linked(&self.node_ctx, node);
        let Ok(map) = self.node_ctx.map() else { return false };
        let mut replicas = map.shard(shard).into_iter().flat_map(|owner| &owner.replicas);
        took >= limit && limit < SLOW_READ_MAX && replicas.any(|it| is_linked(NodeId(it.node_id)))
    }

    async fn read_remote(
        &self,
        owner: &MapShard,
        request: &ReadChangesRequest,
        limit: Duration,
    ) -> Result<Page, Failure> {
        let (context, read) = (RequestContext::untimed(), PeerRead(request, limit));
        let response = peers::call(&self.node_ctx, &context, Target::Replica(owner), &read).await;
        let ReadChangesResponse { mut events, next, .. } = response.into_result()?;
        self.metrics.watch_remote_pages.inc();
        events.iter_mut().for_each(detach);
        let next =
            next.ok_or_else(|| unavailable(GroupId(owner.id), "has sent a page without an end"))?;
        Ok(Page { events, next: next.into() })
    }
}

fn is_temporary(failure: &Failure) -> bool {
    failure.reason() != Reason::Compacted
}

struct PeerRead<'a>(&'a ReadChangesRequest, Duration);

#[tonic::async_trait]
impl Forward for PeerRead<'_> {
    type Response = ReadChangesResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;
    const IS_FROM_CLIENT: bool = false;

    fn pool(&self) -> Pool {
        Pool::Long
    }

    fn patience(&self) -> Patience {
        Patience::Each(self.1)
    }

    fn may_try_another(&self, failure: &Failure) -> bool {
        is_temporary(failure)
    }

    fn failure(response: &ReadChangesResponse) -> Option<&Failure> {
        response.failure.as_ref()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        // A page can end with an event that has two values of the largest size.
        let mut client =
            ChangesClient::new(channel).max_decoding_message_size(2 * DECODE_BYTES_MAX);
        Ok(client.read_changes(head.map(|()| self.0.clone())).await?.into_inner())
    }
}

/// Copies an event out of its message, all of which it would otherwise keep in memory.
fn detach(event: &mut WatchEvent) {
    let row = event.row.iter_mut().flat_map(|row| [&mut row.key, &mut row.value]);
    for bytes in row.chain(event.previous.as_mut().map(|previous| &mut previous.value)) {
        *bytes = Bytes::copy_from_slice(bytes);
    }
}
