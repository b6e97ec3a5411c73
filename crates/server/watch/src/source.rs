//! Reads pages from any current replica of a shard, preferring the local one.
//!
//! Changes up to the resolved time are the same on all replicas, so any can serve the next page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::changes_client::ChangesClient;
use quorate_proto::raft::v1::{ReadChangesRequest, ReadChangesResponse};
use quorate_proto::v1::{ClusterMap, Failure, Reason, WatchEvent};
use quorate_raft::{GroupId, NodeId};
use quorate_router::forward::ConnectionClass;
use quorate_router::node_context::NodeContext;
use quorate_router::routing::other_replicas;
use quorate_router::shares::User;
use quorate_state_machine::LogTime;
use tokio::time::{Instant, timeout};

use crate::metrics::WatchMetrics;
use crate::page::Page;
use crate::replica::{LocalReplicas, unavailable};

/// The longest pause after no replica has served a read.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time limit of a call, including its long poll.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a replica that failed is tried last.
const AVOID_FOR: Duration = Duration::from_secs(5);

pub(crate) struct Source {
    pub node_ctx: Arc<NodeContext>,
    pub metrics: Arc<WatchMetrics>,
    pub local: LocalReplicas,
    /// When each shard's replica on a node last failed.
    failed: Mutex<BTreeMap<(u64, NodeId), Instant>>,
}

impl Source {
    pub fn new(node_ctx: Arc<NodeContext>, metrics: Arc<WatchMetrics>) -> Self {
        let local = LocalReplicas::new(node_ctx.clone());
        Self { node_ctx, metrics, local, failed: Mutex::default() }
    }

    /// The cluster's median clock.
    pub fn now(&self) -> LogTime {
        LogTime::from_millis(self.node_ctx.clocks.median_ms(self.node_ctx.clock.moment()))
    }

    /// Tries each replica once. Any failure but COMPACTED is temporary.
    pub async fn read(&self, request: &ReadChangesRequest, user: User) -> Result<Page, Failure> {
        let (map, shard, this) = (self.node_ctx.map()?, request.shard, self.node_ctx.node);
        let owner = map.shard(GroupId(shard)).ok_or_else(|| unavailable(shard, "is gone"))?;
        let mut nodes = other_replicas(&self.node_ctx, owner);
        if owner.replicas.iter().any(|replica| replica.node_id == this.0) {
            nodes.insert(0, this);
        }
        nodes.sort_by_cached_key(|&node| self.failed.lock().contains_key(&(shard, node)));
        for node in nodes {
            let result = match node == this {
                true => self.local.read(request, user).await,
                false => Box::pin(self.read_remote(map.proto(), node, request)).await,
            };
            match result {
                Err(failure) if failure.reason() != Reason::Compacted => {
                    self.failed.lock().insert((shard, node), Instant::now());
                }
                result => return result,
            }
        }
        Err(unavailable(shard, "has no current replica within reach"))
    }

    pub fn forget_old_failures(&self) {
        self.failed.lock().retain(|_, at| at.elapsed() < AVOID_FOR);
    }

    async fn read_remote(
        &self,
        map: &ClusterMap,
        node: NodeId,
        request: &ReadChangesRequest,
    ) -> Result<Page, Failure> {
        let unreachable = || unavailable(request.shard, "has a replica that does not answer");
        let (peer, forwarder) =
            (map.node(node.0).ok_or_else(unreachable)?, &self.node_ctx.forwarder);
        let class = self.connection(map, request);
        let (channel, call) =
            forwarder.request(node, class, &peer.peer_address, request.clone())?;
        // A page can end with an event that has two values of the largest size.
        let mut client =
            ChangesClient::new(channel).max_decoding_message_size(2 * DECODE_BYTES_MAX);
        let Ok(Ok(response)) = timeout(CALL_TIMEOUT, client.read_changes(call)).await else {
            return Err(unreachable());
        };
        let ReadChangesResponse { mut events, next, failure } = response.into_inner();
        if let Some(failure) = failure {
            self.node_ctx.map.observe_epoch(failure.map_epoch);
            return Err(failure);
        }
        self.metrics.watch_remote_pages.inc();
        events.iter_mut().for_each(detach);
        Ok(Page { events, next: next.ok_or_else(unreachable)?.into() })
    }

    /// Each feed occupies a stream, so feeds are spread over enough connections for all shards.
    fn connection(&self, map: &ClusterMap, request: &ReadChangesRequest) -> ConnectionClass {
        let streams = u64::from(self.node_ctx.config.max_calls_per_connection).div_ceil(2);
        let connections = (map.shards.len() + map.keyspace_shards.len()) as u64 / streams + 1;
        let number = if request.catch_up { 0 } else { 1 + request.shard % connections };
        ConnectionClass::Changes(number as u32)
    }
}

/// Copies an event out of its message, all of which it would otherwise keep in memory.
fn detach(event: &mut WatchEvent) {
    let row = event.row.iter_mut().flat_map(|row| [&mut row.key, &mut row.value]);
    for bytes in row.chain(event.previous.as_mut().map(|previous| &mut previous.value)) {
        *bytes = Bytes::copy_from_slice(bytes);
    }
}
