//! Sends requests to other nodes.
//!
//! With one shard, most writes arrive at a node that is not the leader. An RPC for each would cost
//! more than the write itself, so those that are waiting share one.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prost::Message;
use quorate_admission::{Budget, User};
use quorate_proto::etcdserverpb::TxnResponse;
use quorate_proto::raft::v1::etcd_shard_client::EtcdShardClient;
use quorate_proto::raft::v1::{
    EtcdCommand, GetEtcdUrlRequest, GetEtcdUrlResponse, HoldEtcdHistoryRequest,
    HoldEtcdHistoryResponse, ReadEtcdRequest, ReadEtcdResponse, WriteEtcdRequest,
    WriteEtcdResponse,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::connections::Pool;
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, Forwarded, LostResponse, Patience};
use quorate_router::node_context::NodeContext;
use quorate_router::peers::{self, Target};
use quorate_router::routing::not_led;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The most RPCs with writes that are in flight to one node for one keyspace and user.
const BATCHES_MAX: u64 = 4;
/// A batch ends at this many commands, or with the one that reaches this size.
const BATCH_COMMANDS_MAX: usize = 128;
const BATCH_BYTES: usize = 512 << 10;
/// The largest response of a peer. Its memory budget limits them further.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

fn client(channel: Channel) -> EtcdShardClient<Channel> {
    EtcdShardClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub(super) struct PeerRead<'r>(pub &'r ReadEtcdRequest);

#[tonic::async_trait]
impl Forward for PeerRead<'_> {
    type Response = ReadEtcdResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    /// Long polls and large ranges must not hold up writes.
    fn pool(&self) -> Pool {
        Pool::Long
    }

    fn patience(&self) -> Patience {
        Patience::WHOLE
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        Ok(client(channel).read_etcd(head.map(|()| self.0.clone())).await?.into_inner())
    }
}

pub(super) struct PeerUrls<'k>(pub &'k str);

#[tonic::async_trait]
impl Forward for PeerUrls<'_> {
    type Response = GetEtcdUrlResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let request = head.map(|()| GetEtcdUrlRequest { keyspace: self.0.to_owned() });
        Ok(client(channel).get_etcd_url(request).await?.into_inner())
    }
}

pub(super) struct PeerHold(pub HoldEtcdHistoryRequest);

#[tonic::async_trait]
impl Forward for PeerHold {
    type Response = HoldEtcdHistoryResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        Ok(client(channel).hold_etcd_history(head.map(|()| self.0)).await?.into_inner())
    }
}

/// The request is moved into the only call that it gets.
struct PeerWrite(Mutex<WriteEtcdRequest>);

#[tonic::async_trait]
impl Forward for PeerWrite {
    type Response = WriteEtcdResponse;
    const ON_LOSS: LostResponse = LostResponse::Write;

    fn is_idempotent(&self) -> bool {
        false
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let request = head.map(|()| std::mem::take(&mut *self.0.lock()));
        Ok(client(channel).write_etcd(request).await?.into_inner())
    }
}

struct Waiting {
    command: EtcdCommand,
    deadline: Instant,
    reply: oneshot::Sender<Forwarded<TxnResponse>>,
}

/// What the writes of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    /// Batches that wait for a paused leader must not hold up those for its successor.
    next_hop: NodeId,
    keyspace: u32,
    shard: GroupId,
    /// The leader admits each write as this user's.
    user: User,
}

/// The writes for one route. Admission limits their number.
struct Queue {
    route: Route,
    /// While it is not empty, exactly one task is about to take from it.
    waiting: Mutex<Vec<Waiting>>,
    batches: Budget,
}

/// Forwards writes in batches. A queue lasts while it has writes.
#[derive(Default)]
pub(super) struct Batcher(Mutex<BTreeMap<Route, Weak<Queue>>>);

impl Batcher {
    pub async fn forward(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        shard: GroupId,
        keyspace: u32,
        command: &EtcdCommand,
    ) -> Forwarded<TxnResponse> {
        let Some(node) = peers::next_hop(node_ctx, shard) else {
            return Forwarded::NotSent(not_led(shard));
        };
        let queue = self.queue(Route { next_hop: node, keyspace, shard, user: context.principal });
        let (reply, result) = oneshot::channel();
        queue.push(
            node_ctx,
            Waiting { command: command.clone(), deadline: context.deadline, reply },
        );
        match timeout_at(context.deadline, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => {
                let message =
                    format!("the write was forwarded to node {node}, which did not respond");
                let code = Code::DeadlineExceeded as i32;
                Forwarded::Lost(Failure { code, ..Failure::of(Reason::OutcomeUnknown, message) })
            }
        }
    }

    fn queue(&self, route: Route) -> Arc<Queue> {
        let mut queues = self.0.lock();
        queues.get(&route).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (waiting, batches) = (Mutex::default(), Budget::new(BATCHES_MAX));
            let queue = Arc::new(Queue { route, waiting, batches });
            queues.retain(|_, queue| queue.strong_count() > 0);
            queues.insert(route, Arc::downgrade(&queue));
            queue
        })
    }
}

impl Queue {
    fn push(self: &Arc<Self>, node_ctx: &Arc<NodeContext>, write: Waiting) {
        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            self.start(node_ctx);
        } else if waiting.len().is_multiple_of(BATCH_COMMANDS_MAX) {
            // Admission no longer counts the writes whose callers have given up.
            waiting.retain(|it| !it.reply.is_closed());
        }
        waiting.push(write);
    }

    fn start(self: &Arc<Self>, node_ctx: &Arc<NodeContext>) {
        let (queue, node_ctx) = (self.clone(), node_ctx.clone());
        tokio::spawn(async move {
            let _permit = queue.batches.take(None, 1).await;
            queue.send(&node_ctx, queue.take_batch(&node_ctx)).await;
        });
    }

    fn take_batch(self: &Arc<Self>, node_ctx: &Arc<NodeContext>) -> Vec<Waiting> {
        let (mut waiting, mut bytes) = (self.waiting.lock(), 0);
        waiting.retain(|it| !it.reply.is_closed());
        let fitting = waiting.iter().take(BATCH_COMMANDS_MAX).take_while(|it| {
            let has_room = bytes < BATCH_BYTES;
            bytes += it.command.encoded_len();
            has_room
        });
        let count = fitting.count();
        let batch = waiting.drain(..count).collect();
        if !waiting.is_empty() {
            self.start(node_ctx);
        }
        batch
    }

    async fn send(&self, node_ctx: &NodeContext, batch: Vec<Waiting>) {
        let Some(deadline) = batch.iter().map(|it| it.deadline).max() else { return };
        let (commands, replies): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|it| (it.command, it.reply)).unzip();
        let Route { keyspace, shard, user: principal, .. } = self.route;
        let request = PeerWrite(Mutex::new(WriteEtcdRequest { keyspace, commands }));
        let context = RequestContext { deadline, principal, ..RequestContext::internal() };
        let (failure, kind): (_, fn(_) -> _) =
            match peers::call(node_ctx, &context, Target::Leader(shard), &request).await {
                Forwarded::Ok(response) => {
                    for (reply, result) in replies.into_iter().zip(response.results) {
                        let failed = || Forwarded::Failed(result.failure.unwrap_or_default());
                        // A send fails if the caller has given up.
                        let _ = reply.send(result.txn.map_or_else(failed, Forwarded::Ok));
                    }
                    return;
                }
                Forwarded::Failed(it) => (it, Forwarded::Failed),
                Forwarded::Lost(it) => (it, Forwarded::Lost),
                Forwarded::NotSent(it) => (it, Forwarded::NotSent),
            };
        replies.into_iter().for_each(|reply| _ = reply.send(kind(failure.clone())));
    }
}
