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
mod score;

use std::collections::{BTreeMap, BTreeSet};

use builder::PlanBuilder;

/// The percentage of a disk that replicas may fill.
pub(crate) const DISK_USAGE_PERCENT_MAX: u64 = 85;

/// Returns how many bytes of a disk replicas may fill.
pub(crate) fn usable_bytes(capacity: u64) -> u64 {
    capacity / 100 * DISK_USAGE_PERCENT_MAX
}

/// The planner's input.
#[derive(Clone, Debug, Default)]
pub struct ClusterModel {
    /// The nodes, in any order, each id once.
    pub nodes: Vec<NodeModel>,
    /// The shards, in any order.
    pub shards: Vec<ShardModel>,
    /// The pools to which the shards refer.
    pub pools: Vec<PoolModel>,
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
    /// Its disk capacity, in bytes.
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
    /// Its index in [`ClusterModel::pools`].
    pub pool: usize,
    /// Bytes of its state.
    pub bytes: u64,
    /// Operations per second.
    pub load: u64,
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
}

impl PlanStep {
    /// Creates a step that changes the voters or the leader.
    pub(crate) fn new(shard: u64, change: ReplicaChange, reason: MoveReason) -> Self {
        Self { shard, change, reason, reader: false }
    }

    /// Creates a step that removes the read replica on `node`.
    pub(crate) fn remove_reader(shard: u64, node: u64, reason: MoveReason) -> Self {
        Self { shard, change: ReplicaChange::Remove(node), reason, reader: true }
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
    /// A node has more or less than its share.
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
            MoveReason::Placement => "placement",
            MoveReason::OverReplicated => "too many replicas",
            MoveReason::Merge => "merge",
            MoveReason::Readers => "read replicas",
            MoveReason::Zones => "zones",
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
/// Repairs come first, starting with the shards closest to losing their majority. Then replicas are
/// spread across zones, nodes far from their share of replicas, bytes or load are rebalanced with
/// few moves, and finally leaders are balanced.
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
    let balances = moves_per_node > 0;
    builder.spread(balances);
    builder.repair_readers();
    if balances {
        builder.balance(moves_per_node);
        builder.balance_readers();
        builder.balance_leaders();
    }
    builder.plan
}

/// Chooses the nodes of each shard that has no voters, with the preferred leader first.
pub(crate) fn first_voters(cluster: &ClusterModel) -> BTreeMap<u64, Vec<u64>> {
    PlanBuilder::new(cluster, 0).place_new_shards()
}
