//! The bootstrap decision, a pure function of one round's responses.

use std::collections::BTreeMap;
use std::fmt;

use quorate_datadir::ClusterIdentity;
use quorate_proto::ids::Incarnation;
use quorate_raft::NodeId;

use super::BootstrapPlan;

/// The bootstrap state of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// There was no valid response, for the given reason.
    Unreachable(String),
    /// The peer is not yet a member of a cluster.
    Unformed {
        /// The incarnation of its directory.
        incarnation: Incarnation,
        /// See [`BootstrapPlan::hash`].
        plan_hash: u64,
        /// See [`BootstrapPlan::describe`].
        plan: String,
    },
    /// The peer is a member of this cluster.
    Formed(ClusterIdentity),
}

/// The next step of a node that is not yet a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapDecision {
    /// Ask again later.
    Wait(Vec<AwaitedPeer>),
    /// All peers are new and have the same plan: form this cluster.
    Form(ClusterIdentity),
    /// The cluster exists and lists this directory: adopt its identity.
    Join(ClusterIdentity),
    /// The cluster exists and does not list this directory: fail with this message.
    Refuse(String),
}

/// A peer that bootstrap is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedPeer {
    /// The peer.
    pub node: NodeId,
    /// A human-readable reason.
    pub why: String,
}

impl fmt::Display for AwaitedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}: {}", self.node.0, self.why)
    }
}

/// Decides the next step. A peer missing from `responses` counts as unreachable.
///
/// A peer that is already a member takes precedence: this node joins if that peer recorded its
/// incarnation, and fails otherwise. A new cluster forms only if every peer is new and has the same
/// plan.
pub fn decide(
    my_incarnation: Incarnation,
    plan: &BootstrapPlan,
    responses: &BTreeMap<NodeId, PeerState>,
) -> BootstrapDecision {
    if let Some(settled) = decide_by_formed(my_incarnation, plan, responses) {
        return settled;
    }
    let mut members = BTreeMap::from([(plan.me, my_incarnation)]);
    let mut waiting = Vec::new();
    for (&node, address) in plan.initial_cluster.iter().filter(|(node, _)| **node != plan.me) {
        let why = match responses.get(&node) {
            Some(PeerState::Unformed { incarnation, plan_hash, .. })
                if *plan_hash == plan.hash() =>
            {
                members.insert(node, *incarnation);
                continue;
            }
            Some(PeerState::Unformed { plan: theirs, .. }) => format!(
                "it was started with other flags: it has {theirs}, this node has {}",
                plan.describe()
            ),
            Some(PeerState::Unreachable(why)) => format!("no answer from {address} ({why})"),
            Some(PeerState::Formed(_)) | None => format!("no answer from {address}"),
        };
        waiting.push(AwaitedPeer { node, why });
    }
    if waiting.is_empty() {
        BootstrapDecision::Form(ClusterIdentity::new(
            &plan.cluster_name,
            members,
            plan.shards,
            plan.replicas,
        ))
    } else {
        BootstrapDecision::Wait(waiting)
    }
}

/// Returns the decision implied by peers that are already members, if there are any.
fn decide_by_formed(
    my_incarnation: Incarnation,
    plan: &BootstrapPlan,
    responses: &BTreeMap<NodeId, PeerState>,
) -> Option<BootstrapDecision> {
    let mut join: Option<(NodeId, &ClusterIdentity)> = None;
    for (&peer, response) in responses {
        let PeerState::Formed(formed) = response else { continue };
        if formed.cluster_name != plan.cluster_name {
            return Some(BootstrapDecision::Refuse(format!(
                "node {} belongs to cluster {}, but this node was started with --cluster-name {}",
                peer.0, formed.cluster_name, plan.cluster_name
            )));
        }
        match formed.members.get(&plan.me) {
            Some(incarnation) if *incarnation == my_incarnation => {}
            Some(_) => {
                return Some(BootstrapDecision::Refuse(format!(
                    "node {me} is already a member of cluster {name}, with another data directory: \
                     node {peer} has recorded incarnation {theirs}, and this directory is \
                     {my_incarnation}. A wiped or replaced directory has lost its votes, so it \
                     cannot be used as node {me}. Start the node with its old directory; if that \
                     is lost, run `kvctl node replace {me}` and start this one again",
                    me = plan.me.0,
                    name = formed.cluster_name,
                    peer = peer.0,
                    theirs = formed.members[&plan.me],
                )));
            }
            None => {
                return Some(BootstrapDecision::Refuse(format!(
                    "cluster {} already exists (node {} is a member) and node {} is not a member \
                     of it; a new node is started with --join in place of --initial-cluster",
                    formed.cluster_name, peer.0, plan.me.0
                )));
            }
        }
        match join {
            Some((first, other)) if other != formed => {
                return Some(BootstrapDecision::Refuse(format!(
                    "node {} is in cluster {} and node {} in cluster {}; this node cannot \
                     decide which one is right",
                    first.0, other.cluster_id, peer.0, formed.cluster_id
                )));
            }
            _ => join = Some((peer, formed)),
        }
    }
    join.map(|(_, formed)| BootstrapDecision::Join(formed.clone()))
}
