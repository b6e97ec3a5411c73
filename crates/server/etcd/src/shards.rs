//! Reaches the shard of an etcd keyspace from any node, and serves the other nodes.
//!
//! Any replica serves reads, and the leader serves writes. Every attempt is routed by the newest
//! map, because a restore replaces the shard.

mod forward;
mod leader;
mod listings;
mod replica;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use quorate_multiraft::Shard;
use quorate_proto::etcdserverpb::TxnResponse;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::etcd_shard_server::{EtcdShard, EtcdShardServer};
use quorate_proto::raft::v1::{
    EtcdCommand, EtcdWriteResult, GetEtcdUrlRequest, GetEtcdUrlResponse, ReadEtcdRequest,
    ReadEtcdResponse, WriteEtcdRequest, WriteEtcdResponse,
};
use quorate_proto::v1::{Failure, MapKeyspace, MapShard, Outcome, Reason};
use quorate_raft::{GroupId, Index, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::forward::Forwarded;
use quorate_router::node_context::{NodeContext, NodeContextCell};
use quorate_router::routing::{self, LEADER_TIMEOUT, LeaderLocation, RETRY_DELAY};
use quorate_state_machine::Map;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use forward::{Batcher, PeerRead, PeerUrls};
use leader::Leader;
use replica::{Replicas, Served};

/// How long a serializable read waits for its replica to apply what its node has acknowledged.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long another node gets to report its URLs.
const URLS_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's access to the shards of etcd keyspaces. Cheap to clone.
#[derive(Clone)]
pub struct EtcdShards {
    cell: NodeContextCell,
    replicas: Arc<Replicas>,
    batcher: Arc<Batcher>,
}

/// A keyspace and its shard, according to one map.
struct Target<'m> {
    keyspace: &'m MapKeyspace,
    owner: &'m MapShard,
    local: Option<Arc<Shard>>,
}

impl<'m> Target<'m> {
    fn find(node_ctx: &NodeContext, map: &'m Map, id: u32) -> Result<Self, Failure> {
        let keyspace = map.proto().keyspace(id).filter(|it| it.etcd && !it.is_dropping());
        let Some((keyspace, owner)) = keyspace.zip(map.proto().shards_in(id).first()) else {
            return Err(match id < map.proto().next_keyspace_id {
                true => Failure::of(Reason::BadKeyspace, "the keyspace was dropped"),
                false => Failure::of(Reason::NoLeader, "a node does not know the keyspace yet"),
            });
        };
        Ok(Self { keyspace, owner, local: node_ctx.engine.shards().get(GroupId(owner.id)) })
    }

    /// The local replica and its view of the leader, unless it takes no part in elections.
    fn voter(&self) -> Option<(&Shard, LeaderLocation)> {
        let shard = self.local.as_deref()?;
        let leadership = shard.leadership();
        (!leadership.is_non_voter).then(|| (shard, routing::leader_of(shard, leadership)))
    }

    fn leader(
        &self,
        node_ctx: &'m NodeContext,
        context: &'m RequestContext,
        shard: &'m Shard,
    ) -> Leader<'m> {
        Leader { node_ctx, context, keyspace: self.keyspace, owner: self.owner, shard }
    }

    fn no_leader(&self) -> Failure {
        let shard = self.owner.id;
        let message = format!("shard {shard} is unavailable: it has no known leader");
        Failure { shard, ..Failure::of(Reason::NoLeader, message) }
    }
}

impl EtcdShards {
    /// Creates the service. It fails with STARTING until the node has opened its storage.
    #[must_use]
    pub fn new(cell: NodeContextCell) -> Self {
        Self { cell, replicas: Arc::default(), batcher: Arc::default() }
    }

    /// Returns the gRPC server. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> EtcdShardServer<Self> {
        EtcdShardServer::new(self).max_decoding_message_size(DECODE_BYTES_MAX)
    }

    pub(crate) fn node_ctx(&self) -> Result<Arc<NodeContext>, Failure> {
        self.cell.open()
    }

    /// Reads the local replica if it can serve the request, and otherwise another.
    pub(crate) async fn read(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        request: ReadEtcdRequest,
    ) -> Result<ReadEtcdResponse, Failure> {
        let request = Arc::new(request);
        loop {
            let map = node_ctx.map()?;
            let Target { keyspace, owner, local } = Target::find(node_ctx, &map, request.keyspace)?;
            let served = match local.filter(|shard| shard.is_serving()) {
                Some(shard) => {
                    self.replicas.read(node_ctx, context, keyspace, shard, &request).await?
                }
                None => Served::Elsewhere,
            };
            match served {
                Served::Here(response) => return Ok(response),
                Served::Sealed => routing::wait_for_children(node_ctx, context, owner.id).await?,
                Served::Elsewhere => {
                    let (read, until) = (PeerRead(&request), context.deadline);
                    return routing::forward_to_replicas(node_ctx, context, owner, &read, until)
                        .await;
                }
            }
        }
    }

    /// Waits briefly for the local replica, if there is one, to reach a revision.
    pub(crate) async fn catch_up(node_ctx: &NodeContext, keyspace: u32, revision: u64) {
        let target = |map: Arc<Map>| Target::find(node_ctx, &map, keyspace).ok()?.local;
        if let Some(shard) = node_ctx.map.get().and_then(target)
            && shard.applied_index.applied() < Index(revision)
        {
            // A stale result is allowed.
            let _ = timeout(CATCH_UP_TIMEOUT, shard.applied_index.wait(Index(revision))).await;
        }
    }

    /// Proposes a command on the leader. It is repeated only if it was certainly not applied.
    pub(crate) async fn write(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        keyspace: u32,
        command: EtcdCommand,
    ) -> Result<TxnResponse, Failure> {
        let until = context.deadline.min(context.started + LEADER_TIMEOUT);
        let mut attempts: usize = 0;
        loop {
            let map = node_ctx.map()?;
            let target = Target::find(node_ctx, &map, keyspace)?;
            // Subscribed first, so that a change during the attempt ends the pause after it.
            let mut leadership = target.local.as_ref().map(|shard| shard.watch_leadership());
            let forward = |node| self.batcher.forward(node_ctx, context, node, keyspace, &command);
            let attempt = match target.voter() {
                Some((shard, LeaderLocation::Local)) => {
                    target.leader(node_ctx, context, shard).propose(command.clone()).await
                }
                Some((_, LeaderLocation::Remote(node))) => forward(node).await,
                Some(_) => Err(target.no_leader()),
                None => {
                    // The likeliest node may respond and yet know no leader, so others get a turn.
                    let turn = if attempts.is_multiple_of(2) { attempts / 2 } else { 0 };
                    let nodes = routing::other_replicas(node_ctx, target.owner);
                    match nodes.into_iter().cycle().nth(turn) {
                        Some(node) => forward(node).await,
                        None => Err(target.no_leader()),
                    }
                }
            };
            match attempt {
                Err(failure) if may_repeat(&failure) && Instant::now() + RETRY_DELAY < until => {}
                Err(failure) if may_repeat(&failure) => {
                    return Err(Failure::of(Reason::NoLeader, failure.message));
                }
                done => return done,
            }
            match &mut leadership {
                Some(leadership) => _ = timeout(RETRY_DELAY, leadership.changed()).await,
                // The first failure usually names the leader.
                None if attempts == 0 => {}
                None => sleep(RETRY_DELAY).await,
            }
            attempts += 1;
        }
    }

    /// Returns the URLs at which a node serves a keyspace, or `None` if it does not respond.
    pub(crate) async fn urls(
        node_ctx: &NodeContext,
        node: NodeId,
        keyspace: &str,
    ) -> Option<Vec<String>> {
        if node == node_ctx.node {
            return Some(node_ctx.config.etcd_urls(keyspace));
        }
        if node_ctx.members.is_down(node) {
            return None;
        }
        let deadline = Instant::now() + URLS_TIMEOUT;
        let context = RequestContext { deadline, ..RequestContext::internal() };
        match routing::forward_to(node_ctx, &context, node, &PeerUrls(keyspace)).await {
            Forwarded::Ok(response) => Some(response.urls),
            _ => None,
        }
    }

    async fn write_for_peer(
        &self,
        context: &RequestContext,
        request: WriteEtcdRequest,
    ) -> Result<WriteEtcdResponse, Failure> {
        let _in_flight = self.cell.lifecycle.call();
        let node_ctx = &self.cell.serving()?;
        let map = node_ctx.map()?;
        let target = Target::find(node_ctx, &map, request.keyspace)?;
        let Some((shard, LeaderLocation::Local)) = target.voter() else {
            return Err(node_ctx.complete(target.no_leader()));
        };
        let target = &target;
        let propose = |command: EtcdCommand| async move {
            // Each command has its own permit.
            let context = &context.clone();
            let bytes = command.encoded_len() as u64;
            let _permit = node_ctx.admission.admit(Method::EtcdTxn, context, bytes)?;
            target.leader(node_ctx, context, shard).propose(command).await
        };
        let results = join_all(request.commands.into_iter().map(propose)).await;
        let results = results.into_iter().map(|result| match result {
            Ok(txn) => EtcdWriteResult { txn: Some(txn), failure: None },
            Err(failure) => EtcdWriteResult { txn: None, failure: Some(failure) },
        });
        Ok(WriteEtcdResponse { results: results.collect() })
    }
}

/// Whether a write was not applied for a reason that another leader, or a moment, may remove.
fn may_repeat(failure: &Failure) -> bool {
    use Reason::{Draining, KeyLocked, NoLeader, Starting, StorageFailed, WrongShard};
    failure.outcome() == Outcome::NotApplied
        && matches!(
            failure.reason(),
            NoLeader | WrongShard | KeyLocked | Starting | Draining | StorageFailed
        )
}

#[tonic::async_trait]
impl EtcdShard for EtcdShards {
    async fn read_etcd(
        &self,
        request: Request<ReadEtcdRequest>,
    ) -> Result<Response<ReadEtcdResponse>, Status> {
        let context = RequestContext::of_caller(request.metadata(), None);
        let read = async { self.read(&self.cell.serving()?, &context, request.into_inner()).await };
        read.await.map(Response::new).map_err(|failure| context.status(&failure))
    }

    async fn write_etcd(
        &self,
        request: Request<WriteEtcdRequest>,
    ) -> Result<Response<WriteEtcdResponse>, Status> {
        let context = RequestContext::of_caller(request.metadata(), None);
        let written = self.write_for_peer(&context, request.into_inner()).await;
        written.map(Response::new).map_err(|failure| context.status(&failure))
    }

    async fn get_etcd_url(
        &self,
        request: Request<GetEtcdUrlRequest>,
    ) -> Result<Response<GetEtcdUrlResponse>, Status> {
        let node_ctx = self.cell.open().map_err(|it| RequestContext::internal().status(&it))?;
        let urls = node_ctx.config.etcd_urls(&request.get_ref().keyspace);
        Ok(Response::new(GetEtcdUrlResponse { urls }))
    }
}
