//! The one way to call a shard on another node.
//!
//! [`call`] takes a [`Target`], and tries the nodes that can serve it, the healthiest first. The
//! request's [`Forward`] implementation says when it may move on to the next node. [`Retry`]
//! decides whether and when to call again. A caller that can serve the request does not call.
//!
//! | Module | Contents |
//! |---|---|
//! | `health` | The view of each peer's health, from gossip, the transport and earlier calls |
//! | `order` | The order in which replicas are tried |
//! | `retry` | When to repeat a call |
//! | `relay` | Passing a call to the leader for a node whose link to it is cut |
//! | `upkeep` | Opening connections in advance, and forgetting removed nodes and shards |

mod health;
mod order;
mod relay;
mod retry;
mod upkeep;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, MapShard, Outcome, Reason};
use quorate_raft::{GroupId, NodeId};
use tokio::time::Instant;

use crate::context::RequestContext;
use crate::forward::{self, Forward, Forwarded, Hop, LostResponse, Patience, is_not_serving, lost};
use crate::node_context::NodeContext;
use crate::observations::Setback;
use crate::outcome::retry_after;
use crate::routing::{not_led, replaced};

pub use health::{
    Contact, contact, is_cut_off, is_impaired, is_linked, is_out_of_reach, is_suspect,
    skips_replica,
};
pub use order::next_hop;
use order::{LeaderRoute, by_distance, by_health, leader_route};
pub use relay::Relayed;
pub use retry::{Retry, transient};
pub use upkeep::keep_up;

/// The nodes that may serve a request. This node is never one of them.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// The leader of a shard or of the meta group.
    Leader(GroupId),
    /// Any replica of a shard.
    Replica(&'a MapShard),
    /// The nearest writer of a CRDT shard, or `only` the one on that node.
    Writer {
        /// The shard.
        shard: GroupId,
        /// The node that must serve.
        only: Option<NodeId>,
    },
    /// One node of the map.
    Node(NodeId),
}

/// Sends a request to its target, at most once to each node.
pub async fn call<R: Forward>(
    node_ctx: &NodeContext,
    context: &RequestContext,
    target: Target<'_>,
    request: &R,
) -> Forwarded<R::Response> {
    let call = Call { node_ctx, context, request };
    // The rarer paths are boxed to keep the future of every write small.
    let (shard, nodes) = match target {
        Target::Node(node) => return Box::pin(call.send(context, node, None)).await,
        Target::Replica(owner) => {
            (GroupId(owner.id), by_health(node_ctx, GroupId(owner.id), &owner.replicas))
        }
        Target::Writer { shard, only } => (shard, by_distance(node_ctx, shard, only)),
        Target::Leader(shard) => match leader_route(node_ctx, context, shard, request) {
            LeaderRoute::Known(node, _) if R::ON_LOSS == LostResponse::Write => {
                // A deposed leader usually still reports whether a write was applied.
                return call.send(context, node, None).await;
            }
            LeaderRoute::Known(node, voter) => {
                return Box::pin(call.until_replaced(node, &voter)).await;
            }
            LeaderRoute::Guess { node, relays } => {
                return Box::pin(call.guess(shard, node, relays)).await;
            }
            LeaderRoute::Replicas(nodes) => (shard, nodes),
            LeaderRoute::Unknown => return Forwarded::NotSent(not_led(shard)),
            LeaderRoute::Gone => return Forwarded::Failed(replaced(shard)),
        },
    };
    Box::pin(call.in_order(shard, &nodes)).await
}

struct Call<'a, R> {
    node_ctx: &'a NodeContext,
    context: &'a RequestContext,
    request: &'a R,
}

impl<R: Forward> Call<'_, R> {
    /// Tries nodes until one gives a final response.
    async fn in_order(&self, shard: GroupId, nodes: &[NodeId]) -> Forwarded<R::Response> {
        let Self { node_ctx, context, request } = *self;
        let (may_repeat, is_write) = (request.is_idempotent(), R::ON_LOSS == LostResponse::Write);
        let until = match request.patience() {
            Patience::Shared(time) => context.deadline.min(Instant::now() + time),
            Patience::Each(_) => context.deadline,
        };
        let (mut applied, mut rejected, mut lost, mut unsent) = (None, None, None, None);
        for (at, &node) in nodes.iter().enumerate() {
            let attempt = self.attempt(until, nodes.len() - at);
            match self.send(&attempt, node, None).await {
                Forwarded::Ok(response) => return Forwarded::Ok(response),
                Forwarded::Failed(failure) if request.may_try_another(&failure) => {
                    node_ctx.observations.record_setback(shard, node, Setback::Failed);
                    // A node without a writer says nothing about the request.
                    if !failure.only_this_node || failure.reason() != Reason::NoLeader {
                        rejected = Some(failure);
                    }
                }
                // The write lacks copies, and this attempt had only a share of the time to wait.
                Forwarded::Failed(failure)
                    if failure.outcome() == Outcome::Applied && may_repeat =>
                {
                    applied = Some(failure);
                }
                // An earlier attempt may still be applied, whatever happened to this one.
                Forwarded::Failed(failure) if is_write && !failure.is_cached() => {
                    return Forwarded::Failed(applied.or(lost).unwrap_or(failure));
                }
                Forwarded::Failed(failure) => return Forwarded::Failed(failure),
                Forwarded::Lost(failure) if !may_repeat => return Forwarded::Lost(failure),
                Forwarded::Lost(failure) => lost = Some(failure),
                Forwarded::NotSent(failure) => unsent = Some(failure),
            }
            if Instant::now() >= until {
                break;
            }
        }
        match (applied.or(rejected), lost) {
            (Some(failure), _) => Forwarded::Failed(failure),
            (None, Some(failure)) => Forwarded::Lost(failure),
            (None, None) => Forwarded::NotSent(unreached(shard, unsent, R::ON_LOSS)),
        }
    }

    /// Calls the leader that a local voter knows. The call ends as lost when that leader is
    /// replaced, because a paused one never responds.
    async fn until_replaced(&self, node: NodeId, voter: &ReplicaHandle) -> Forwarded<R::Response> {
        let mut leadership = voter.watch_leadership();
        let replaced = async { _ = leadership.wait_for(|now| now.leader != Some(node)).await };
        tokio::select! {
            biased;
            forwarded = self.send(self.context, node, None) => forwarded,
            () = replaced => {
                let why = format!("it no longer leads shard {}", voter.group.0);
                Forwarded::Lost(lost(R::ON_LOSS, false, node, &why))
            }
        }
    }

    /// Calls a node that may lead, or that `relays` the call. Successive calls search the replicas.
    async fn guess(&self, shard: GroupId, node: NodeId, relays: bool) -> Forwarded<R::Response> {
        let mut guess = Guess { node_ctx: self.node_ctx, shard, node, is_right: false };
        let attempt = self.attempt(self.context.deadline, 1);
        let forwarded = self.send(&attempt, node, relays.then_some(shard)).await;
        let leader = match &forwarded {
            Forwarded::Failed(failure) if ![0, node.0].contains(&failure.leader_node_id) => {
                Some(NodeId(failure.leader_node_id))
            }
            Forwarded::Failed(failure) if failure.reason() == Reason::NoLeader => None,
            Forwarded::Ok(_) | Forwarded::Failed(_) => Some(node),
            Forwarded::Lost(_) | Forwarded::NotSent(_) => None,
        };
        guess.is_right = leader == Some(node);
        if let Some(leader) = leader.filter(|_| !relays) {
            self.node_ctx.observations.record_leader(shard, leader);
        }
        forwarded
    }

    /// The context for the first of `nodes` that remain until `until`.
    fn attempt(&self, until: Instant, nodes: usize) -> RequestContext {
        let now = Instant::now();
        let deadline = match self.request.patience() {
            Patience::Each(time) => self.context.deadline.min(now + time),
            Patience::Shared(_) if nodes > 1 && self.request.is_idempotent() => {
                now + until.saturating_duration_since(now) / nodes as u32
            }
            Patience::Shared(_) => self.context.deadline,
        };
        RequestContext { deadline, ..self.context.clone() }
    }

    /// Sends the request once, and records what the result shows about the node.
    async fn send(
        &self,
        context: &RequestContext,
        node: NodeId,
        relay_to_leader_of: Option<GroupId>,
    ) -> Forwarded<R::Response> {
        let Self { node_ctx, request, .. } = *self;
        if R::IS_FROM_CLIENT {
            node_ctx.metrics.calls.forwarded.inc();
        }
        let map = node_ctx.map.get();
        let Some(peer) = map.as_ref().and_then(|map| map.node(node)).filter(|it| !it.is_gone())
        else {
            let message = format!("the cluster map has no node {node}");
            return Forwarded::NotSent(Failure::of(Reason::NoLeader, message));
        };
        let cluster_version = map.as_ref().map_or(0, |map| map.cluster_version());
        let hop = Hop { node, address: &peer.peer_address, relay_to_leader_of, cluster_version };
        let left = context.remaining();
        let forwarded = forward::send(&node_ctx.connections, context, hop, request).await;
        let seen = &node_ctx.observations;
        match &forwarded {
            Forwarded::Ok(response) => {
                let named = R::receipt(response).map(|it| (it.shard, it.leader_node_id));
                let (shard, leader) = named.unwrap_or_default();
                seen.record_response(node, GroupId(shard), leader);
            }
            Forwarded::Failed(failure) => {
                seen.record_response(node, GroupId(failure.shard), failure.leader_node_id);
                node_ctx.map.observe_epoch(failure.map_epoch);
            }
            Forwarded::Lost(_) => seen.record_silence(node, Some(left)),
            Forwarded::NotSent(_) => seen.record_silence(node, None),
        }
        forwarded
    }
}

/// Records a wrong guess when it is dropped, because a call to a paused node may end only by being
/// cancelled.
struct Guess<'a> {
    node_ctx: &'a NodeContext,
    shard: GroupId,
    node: NodeId,
    is_right: bool,
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        if !self.is_right {
            self.node_ctx.observations.record_setback(self.shard, self.node, Setback::NotLeader);
        }
    }
}

/// The failure of a request that reached no replica. `last` is that of the last node tried, which
/// is kept if the node is not serving, or if a read has found its address invalid.
fn unreached(GroupId(shard): GroupId, last: Option<Failure>, on_loss: LostResponse) -> Failure {
    let why = match last {
        Some(last) if is_not_serving(&last) => return last,
        Some(last) if on_loss == LostResponse::Read && last.reason() == Reason::Internal => {
            return last;
        }
        Some(last) => last.message,
        None => "no other node holds a replica".to_owned(),
    };
    let message = format!("no replica of shard {shard} can be reached: {why}");
    retry_after(Failure { shard, ..Failure::of(Reason::NoLeader, message) }, 100)
}

/// Returns the meta group as a target for any of its replicas.
#[must_use]
pub fn meta_group(node_ctx: &NodeContext) -> MapShard {
    let replicas = node_ctx.map.get().map(|map| map.proto().meta_replicas.clone());
    MapShard { replicas: replicas.unwrap_or_default(), ..MapShard::default() }
}
