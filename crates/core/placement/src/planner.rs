//! The planner, which chooses replicas to add, remove or move, and leaders to transfer.
//!
//! A plan has at most one step per shard, most urgent first. Any subset may be executed in any
//! order, because each plan is computed from the current state. A balanced cluster gets an empty
//! plan.
//!
//! One plan covers all keyspaces, because they share the nodes' disks. Each shard belongs to a
//! [pool](PoolModel), which holds its constraints.

mod builder;
mod pool;
mod requests;
mod score;

use std::collections::{BTreeMap, BTreeSet};

use builder::PlanBuilder;

use crate::load::ShardLoad;

/// The percentage of a disk that replicas may fill.
pub(crate) const DISK_USAGE_PERCENT_MAX: u64 = 85;

/// Returns how many bytes of a disk replicas may fill.
pub(crate) fn usable_bytes(capacity: u64) -> u64 {
    capacity / 100 * DISK_USAGE_PERCENT_MAX
}

/// Balancing fills a node to at most this percentage of its usable space.
const BALANCED_USAGE_PERCENT_MAX: u64 = 90;

/// It also leaves room to split the largest shard, within these bounds. The lower one is for the
/// log, whose use of the disk varies.
const BALANCED_FREE_BYTES: (u64, u64) = (64 << 20, 1 << 30);

/// The planner's input.
#[derive(Clone, Debug, Default)]
pub struct ClusterModel {
    /// The nodes, in any order, each id once.
    pub nodes: Vec<NodeModel>,
    /// The shards, in any order.
    pub shards: Vec<ShardModel>,
    /// The pools to which the shards refer.
    pub pools: Vec<PoolModel>,
    /// Whether an uneven load is being spread, which then continues to a lower limit.
    pub is_spreading: bool,
    /// Whether the operator has turned balancing off, so that replicas stay even on full disks.
    pub is_manual: bool,
}

impl ClusterModel {
    /// Returns up to how many bytes balancing may fill each node.
    fn balanced_bytes(&self) -> Vec<u64> {
        let largest = self.shards.iter().map(|shard| shard.bytes).max().unwrap_or(0);
        let free = (largest / 2 * 3).clamp(BALANCED_FREE_BYTES.0, BALANCED_FREE_BYTES.1);
        let most = |node: &NodeModel| {
            let usable = node.usable_bytes() / 100 * BALANCED_USAGE_PERCENT_MAX;
            usable.min(node.capacity.saturating_sub(free))
        };
        self.nodes.iter().map(most).collect()
    }
}

/// The constraints of a set of shards, which are also balanced among themselves.
#[derive(Clone, Debug, Default)]
pub struct PoolModel {
    /// How many voters each shard should have.
    pub replicas: usize,
    /// The nodes that never get a voter, even if that prevents a repair.
    pub excluded: BTreeSet<u64>,
    /// The nodes that should lead, so each shard keeps a voter on one of them. Empty means any.
    pub leaders: BTreeSet<u64>,
    /// The nodes that should not lead, although a shard needs no voter elsewhere.
    pub followers: BTreeSet<u64>,
    /// The nodes' failure domains, if not their zones. An unlisted node is a domain of its own.
    pub domains: Option<BTreeMap<u64, String>>,
    /// The allowed nodes for each read replica of a shard.
    pub readers: Vec<BTreeSet<u64>>,
}

impl PoolModel {
    /// Creates a pool whose only constraint is the number of voters.
    #[must_use]
    pub fn with_replicas(replicas: usize) -> Self {
        Self { replicas, ..Self::default() }
    }
}

/// A node, as the planner sees it.
#[derive(Clone, Debug)]
pub struct NodeModel {
    /// The node id.
    pub id: u64,
    /// The label `zone`; a node without it is a zone of its own.
    pub zone: Option<String>,
    /// Whether it may have replicas.
    pub state: Liveness,
    /// The bytes that its disk has for replicas, or 0 if it is full.
    pub capacity: u64,
}

impl NodeModel {
    /// Returns how many bytes replicas may fill.
    fn usable_bytes(&self) -> u64 {
        usable_bytes(self.capacity)
    }
}

/// Whether a node may have replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// It keeps its replicas and may get more.
    Live,
    /// It is temporarily down. It keeps its replicas but gets no more.
    Unreachable,
    /// It is up, and its replicas must move to other nodes.
    Draining,
    /// It is down, and its replicas must be rebuilt elsewhere.
    Lost,
}

impl Liveness {
    pub(crate) fn keeps_replicas(self) -> bool {
        matches!(self, Self::Live | Self::Unreachable)
    }
}

/// A shard, as the planner sees it.
#[derive(Clone, Debug, Default)]
pub struct ShardModel {
    /// The shard id.
    pub id: u64,
    /// The nodes with its voters, the preferred leader first.
    pub voters: Vec<u64>,
    /// The nodes with its read replicas.
    pub readers: Vec<u64>,
    /// The node that its current move takes a replica from.
    pub leaving: Option<u64>,
    /// Its index in [`ClusterModel::pools`].
    pub pool: usize,
    /// Bytes of its state.
    pub bytes: u64,
    /// Its requests.
    pub load: ShardLoad,
    /// Whether an operator has chosen its leader, the first of `voters`. Balancing leaves that.
    pub is_pinned: bool,
    /// The free space that its next split needs on each of its nodes, or 0 if none is due.
    pub split_space: u64,
    /// Whether it is about to be split, which a balancing move would delay.
    pub awaits_split: bool,
    /// Whether a change is in progress. If so, `voters` is its outcome, and no step is planned.
    pub is_changing: bool,
}

/// The planner's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The steps, the most urgent first, at most one for each shard.
    pub steps: Vec<PlanStep>,
    /// Under-replicated shards that cannot be repaired, with the reason.
    pub blocked: Vec<(u64, BlockedReason)>,
}

/// One change to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanStep {
    /// The shard id.
    pub shard: u64,
    /// The change.
    pub change: ReplicaChange,
    /// The reason.
    pub reason: MoveReason,
    /// Whether the change is to a read replica. If a voter's target has one, that must leave first.
    pub reader: bool,
    /// Whether the new replica becomes the preferred leader.
    pub leads: bool,
}

/// A busy node that no step can relieve.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Hotspot {
    pub node: u64,
    /// Its requests as a multiple of its share.
    pub ratio: f64,
    /// Whether a change to one of its busy shards has yet to take effect.
    pub is_changing: bool,
    /// The shard of which it serves most, or `None` if it mostly serves local reads.
    pub busiest: Option<u64>,
    /// The shards of which another node could serve a part, the most promising first.
    pub divisible: Vec<u64>,
}

impl PlanStep {
    /// Creates a step that changes the voters or the leader.
    pub(crate) fn new(shard: u64, change: ReplicaChange, reason: MoveReason) -> Self {
        Self { shard, change, reason, reader: false, leads: false }
    }

    /// Creates a step that removes the read replica on `node`.
    pub(crate) fn remove_reader(shard: u64, node: u64, reason: MoveReason) -> Self {
        Self { reader: true, ..Self::new(shard, ReplicaChange::Remove(node), reason) }
    }
}

/// A change to a shard's replicas. All numbers are node ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaChange {
    /// Adds a replica.
    Add(u64),
    /// Removes a replica.
    Remove(u64),
    /// Moves a replica from the first node to the second.
    Replace(u64, u64),
    /// This node, which has a replica, becomes the preferred leader.
    TransferLeader(u64),
}

/// The reason for a step, in order of decreasing urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// The node of the replica is lost.
    Lost,
    /// The replica is damaged.
    Damaged,
    /// The shard has fewer replicas than it should.
    UnderReplicated,
    /// The node of the replica is leaving.
    Leaving,
    /// The node of the replica is running out of disk space.
    DiskFull,
    /// The keyspace's placement calls for another node.
    Placement,
    /// The shard has more replicas than it should.
    OverReplicated,
    /// The shard is to be merged with one on other nodes.
    Merge,
    /// A read replica is missing, unusable or surplus, or delays a split or merge.
    Readers,
    /// Two voters share a failure domain, and another domain has capacity.
    Zones,
    /// A node serves far more or far fewer requests than its share.
    Load,
    /// A node has more or less than its share of the replicas, bytes or leaders.
    Balance,
}

impl MoveReason {
    /// Returns the text that is stored in the map and shown to operators.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            MoveReason::Lost => "replica lost",
            MoveReason::Damaged => "replica damaged",
            MoveReason::UnderReplicated => "too few replicas",
            MoveReason::Leaving => "node is emptied",
            MoveReason::DiskFull => "disk is full",
            MoveReason::Placement => "placement",
            MoveReason::OverReplicated => "too many replicas",
            MoveReason::Merge => "merge",
            MoveReason::Readers => "read replicas",
            MoveReason::Zones => "zones",
            MoveReason::Load => "load",
            MoveReason::Balance => "balance",
        }
    }
}

impl ReplicaChange {
    /// Returns the source and target nodes, with 0 for none.
    #[must_use]
    pub fn endpoints(self) -> (u64, u64) {
        match self {
            ReplicaChange::Add(to) | ReplicaChange::TransferLeader(to) => (0, to),
            ReplicaChange::Remove(from) => (from, 0),
            ReplicaChange::Replace(from, to) => (from, to),
        }
    }
}

/// Why an under-replicated shard cannot be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockedReason {
    /// It has lost its majority, so its membership cannot change.
    NoMajority,
    /// No other allowed node has space for a voter.
    NoSpace,
    /// It has one replica, and gets a second only when a third can follow.
    NoThirdNode,
    /// No node can take a missing read replica.
    NoReaderNode,
}

/// Computes a plan of at most `steps_max` steps.
///
/// Repairs come first, starting with the shards closest to losing their majority. Then replicas
/// leave full disks and are spread across zones. Balancing follows: of the requests that the nodes
/// serve, of their replicas and bytes with few moves, and of their leaders.
///
/// # Panics
/// If a shard names a node or pool that is not in the cluster.
#[must_use]
pub fn plan(cluster: &ClusterModel, steps_max: usize) -> Plan {
    plan_within(cluster, steps_max, usize::MAX)
}

/// Like [`plan`], with at most `moves_per_node` balancing moves per node, as each costs a search.
/// With 0, it only repairs and enforces the constraints of the pools.
pub(crate) fn plan_within(cluster: &ClusterModel, steps_max: usize, moves_per_node: usize) -> Plan {
    let mut builder = PlanBuilder::new(cluster, steps_max);
    builder.repair();
    if !cluster.is_manual {
        builder.free_space();
    }
    let balances = moves_per_node > 0;
    builder.spread(balances);
    builder.repair_readers();
    if balances {
        builder.spread_load();
        builder.balance(moves_per_node);
        builder.balance_readers();
        builder.balance_leaders();
    }
    builder.plan
}

/// Returns whether steps would spread the load better, and the hotspots that remain after them.
pub(crate) fn assess_load(cluster: &ClusterModel) -> (bool, Vec<Hotspot>) {
    let mut builder = PlanBuilder::new(cluster, usize::MAX);
    if !cluster.is_manual {
        builder.spread_load();
    }
    (!builder.plan.steps.is_empty(), builder.hotspots())
}

/// Chooses the nodes of each shard that has no voters, with the preferred leader first.
pub(crate) fn first_voters(cluster: &ClusterModel) -> BTreeMap<u64, Vec<u64>> {
    PlanBuilder::new(cluster, 0).place_new_shards()
}
