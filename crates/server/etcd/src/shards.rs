//! Reaches the shard of an etcd keyspace from any node, and serves the other nodes.
//!
//! Any replica serves reads, and the leader serves writes. Every attempt is routed by the newest
//! map, because a restore replaces the shard.

mod forward;
mod hold;
mod leader;
mod listings;
mod replica;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use quorate_admission::RequestTarget;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::etcdserverpb::{TxnResponse, request_op};
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::method::Method;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::etcd_shard_server::{EtcdShard, EtcdShardServer};
use quorate_proto::raft::v1::{
    EtcdCommand, EtcdWriteResult, GetEtcdUrlRequest, GetEtcdUrlResponse, HoldEtcdHistoryRequest,
    HoldEtcdHistoryResponse, ReadEtcdRequest, ReadEtcdResponse, WriteEtcdRequest,
    WriteEtcdResponse,
};
use quorate_proto::v1::{Failure, MapKeyspace, MapShard, Reason};
use quorate_proto::version::VALUES_LEVEL;
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::forward::Forwarded;
use quorate_router::led::LedShard;
use quorate_router::node_context::{NodeContext, NodeContextCell};
use quorate_router::peers::{self, Retry};
use quorate_router::routing::{self, LEADER_TIMEOUT, not_led};
use quorate_state_machine::Map;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use forward::{Batcher, PeerRead, PeerUrls};
pub(crate) use hold::HistoryHold;
use leader::Leader;
pub(crate) use replica::{FRAME_BYTES, single_range};
use replica::{Replicas, Served, wait_for_revision};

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
    local: Option<Arc<ReplicaHandle>>,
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

    fn leader(&self, led: &'m LedShard, context: &'m RequestContext) -> Leader<'m> {
        Leader { led, context, keyspace: self.keyspace, owner: self.owner }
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
            // Even a serializable read should include what this node has acknowledged.
            let local =
                local.filter(|it| !peers::skips_replica(node_ctx, context, it, it.leadership()));
            let served = match local.filter(|shard| shard.is_serving()) {
                Some(shard) => {
                    self.replicas.read(node_ctx, context, keyspace, shard, &request).await?
                }
                None => Served::Elsewhere,
            };
            match served {
                Served::Here(response) => return Ok(response),
                Served::Sealed => {
                    routing::wait_for_children(node_ctx, context, GroupId(owner.id)).await?;
                }
                Served::Elsewhere => {
                    // An older replica could not continue the response of a newer one.
                    let defers = request.defers && map.cluster_version() >= VALUES_LEVEL;
                    let request =
                        Box::new(ReadEtcdRequest { defers, ..Arc::unwrap_or_clone(request) });
                    let (replica, read) = (peers::Target::Replica(owner), PeerRead(&request));
                    return peers::call(node_ctx, context, replica, &read).await.into_result();
                }
            }
        }
    }

    /// Returns this node's replica of a keyspace.
    pub(crate) fn local(node_ctx: &NodeContext, keyspace: u32) -> Option<Arc<ReplicaHandle>> {
        let map = node_ctx.map.get()?;
        Target::find(node_ctx, &map, keyspace).ok()?.local
    }

    /// Waits briefly for the local replica, if there is one, to reach a revision.
    pub(crate) async fn catch_up(node_ctx: &NodeContext, keyspace: u32, revision: u64) {
        if let Some(shard) = Self::local(node_ctx, keyspace)
            && shard.watermark().revision() < revision
            && !peers::is_impaired(node_ctx, &shard, shard.leadership())
        {
            // A stale result is allowed.
            let _ = timeout(CATCH_UP_TIMEOUT, wait_for_revision(&shard, revision)).await;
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
        let mut retry = Retry::at_most_once(Instant::now() + LEADER_TIMEOUT);
        loop {
            let map = node_ctx.map()?;
            let target = Target::find(node_ctx, &map, keyspace)?;
            let (shard, started) = (GroupId(target.owner.id), Instant::now());
            let attempt = match LedShard::find(node_ctx, shard) {
                Some(led) => {
                    let proposed = target.leader(&led, context).propose(command.clone()).await;
                    proposed.map_or_else(Forwarded::Failed, Forwarded::Ok)
                }
                None => self.batcher.forward(node_ctx, context, shard, keyspace, &command).await,
            };
            if matches!(attempt, Forwarded::Failed(_)) {
                retry.discount(started);
            }
            let failure = match attempt.into_result() {
                Ok(response) => return Ok(response),
                Err(failure) => Failure { shard: shard.0, ..failure },
            };
            retry.pause(node_ctx, context, failure).await?;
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
        if node_ctx.members.is_down(node) || peers::is_out_of_reach(node_ctx, node) {
            return None;
        }
        let deadline = Instant::now() + URLS_TIMEOUT;
        let context = RequestContext { deadline, ..RequestContext::internal() };
        match peers::call(node_ctx, &context, peers::Target::Node(node), &PeerUrls(keyspace)).await
        {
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
        let Some(led) = LedShard::find(node_ctx, GroupId(target.owner.id)) else {
            return Err(node_ctx.complete(not_led(GroupId(target.owner.id))));
        };
        let (target, led) = (&target, &led);
        let propose = |command: EtcdCommand| async move {
            // Each command has its own permit.
            let context = &context.clone();
            let bytes = command.encoded_len() as u64;
            let key = RequestTarget::new(&target.keyspace.name, first_key(&command));
            let mut permit = node_ctx.admit(Method::EtcdTxn, key, context, bytes)?;
            node_ctx.wait_for_permit(context, &mut permit).await?;
            target.leader(led, context).propose(command).await
        };
        let results = join_all(request.commands.into_iter().map(propose)).await;
        let results = results.into_iter().map(|result| match result {
            Ok(txn) => EtcdWriteResult { txn: Some(txn), failure: None },
            Err(failure) => EtcdWriteResult { txn: None, failure: Some(failure) },
        });
        Ok(WriteEtcdResponse { results: results.collect() })
    }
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

    async fn hold_etcd_history(
        &self,
        request: Request<HoldEtcdHistoryRequest>,
    ) -> Result<Response<HoldEtcdHistoryResponse>, Status> {
        let context = RequestContext::of_caller(request.metadata(), None);
        let held = async { hold::serve(&self.cell.open()?, &context, request.into_inner()).await };
        held.await.map(Response::new).map_err(|failure| context.status(&failure))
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

/// The key of a command's first operation, or none if that is a nested transaction.
fn first_key(command: &EtcdCommand) -> &[u8] {
    let Some(Action::Txn(txn)) = &command.action else { return &[] };
    match txn.operations().next() {
        Some(request_op::Request::RequestPut(put)) => &put.key,
        Some(request_op::Request::RequestRange(range)) => &range.key,
        Some(request_op::Request::RequestDeleteRange(delete)) => &delete.key,
        Some(request_op::Request::RequestTxn(_)) | None => &[],
    }
}
