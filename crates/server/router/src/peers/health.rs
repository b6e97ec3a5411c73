//! The health of each peer, and which replicas a request therefore avoids.
//!
//! These are hints. The replica that serves a request still establishes its level, so a wrong hint
//! costs only a hop.

use quorate_gossip::Fault;
use quorate_multiraft::{Leadership, ReplicaHandle};
use quorate_proto::v1::MemberState;
use quorate_raft::NodeId;

use crate::context::{HOPS_MAX, RequestContext};
use crate::node_context::NodeContext;

/// How this node reaches a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It is this node.
    Itself,
    /// Over their own link.
    Direct,
    /// It responds only through other nodes.
    Indirect,
    /// It does not respond.
    Lost,
}

/// How this node reaches a node.
#[must_use]
pub fn contact(node_ctx: &NodeContext, node: NodeId) -> Contact {
    let members = &node_ctx.members;
    // The link covers only the way there. Gossip also needs a way back.
    let responds = members.state(node).is_none_or(|it| it == MemberState::Alive);
    match () {
        () if node == node_ctx.node => Contact::Itself,
        () if responds && (node_ctx.is_connected)(node) => Contact::Direct,
        () if members.status(node_ctx.node).cannot_reach.contains(&node.0) => Contact::Indirect,
        () => Contact::Lost,
    }
}

/// Whether another node may not respond, so that it should be tried last.
#[must_use]
pub fn is_suspect(node_ctx: &NodeContext, peer: NodeId) -> bool {
    !is_linked(node_ctx, peer)
        || node_ctx.members.is_down(peer)
        || node_ctx.members.slowness(peer).is_unresponsive
        || node_ctx.observations.is_silent(peer)
}

/// Whether a cut link keeps this node's calls from reaching a running node.
#[must_use]
pub fn is_out_of_reach(node_ctx: &NodeContext, peer: NodeId) -> bool {
    is_cut(node_ctx, peer) && !(node_ctx.is_connected)(peer)
}

/// Whether a cut link may separate a local replica from its leader, and another voter can take its
/// requests. Without such a link, an election is under way, and forwarding would not help.
#[must_use]
pub fn is_cut_off(node_ctx: &NodeContext, shard: &ReplicaHandle, leadership: Leadership) -> bool {
    let is_separated = match leadership.leader {
        Some(leader) => is_cut(node_ctx, leader),
        None => shard.members().voters().any(|voter| is_cut(node_ctx, voter.node)),
    };
    is_separated && has_healthy_voter(node_ctx, shard)
}

/// Whether a local replica cannot keep up with its leader, while another voter can.
#[must_use]
pub fn is_impaired(node_ctx: &NodeContext, shard: &ReplicaHandle, leadership: Leadership) -> bool {
    if leadership.leader == Some(node_ctx.node) {
        return false;
    }
    match node_ctx.members.is_slow(node_ctx.node) {
        true => has_healthy_voter(node_ctx, shard),
        false => is_cut_off(node_ctx, shard, leadership),
    }
}

/// Whether a read should be forwarded as if this node had no replica.
#[must_use]
pub fn skips_replica(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    leadership: Leadership,
) -> bool {
    context.hops < HOPS_MAX && is_impaired(node_ctx, shard, leadership)
}

/// Whether this node currently hears from `peer`.
#[must_use]
pub fn is_linked(node_ctx: &NodeContext, peer: NodeId) -> bool {
    !node_ctx.members.is_link_down(peer) && (node_ctx.is_connected)(peer)
}

pub(super) fn is_cut(node_ctx: &NodeContext, peer: NodeId) -> bool {
    let members = &node_ctx.members;
    members.is_link_down(peer)
        && members.faults().active.contains(&Fault::link(node_ctx.node.0, peer.0))
}

fn has_healthy_voter(node_ctx: &NodeContext, shard: &ReplicaHandle) -> bool {
    shard.members().voters().map(|voter| voter.node).any(|node| {
        node != node_ctx.node && is_linked(node_ctx, node) && !node_ctx.members.is_slow(node)
    })
}
