//! Limits how many moves run at once.
//!
//! A move takes several rounds of the scheduler and two changes of the map, however little it
//! copies. Small moves therefore share these, up to a budget of bytes that keeps the queue of
//! snapshots short. Sizes come from the latest reports, so a replica that grows during its move
//! keeps further ones from starting.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::ClusterMap;
use quorate_proto::version::SMALL_MOVES_LEVEL;

use crate::reports::{NodeReports, total_bytes};

/// The concurrent moves of any size per node, as the receiver or as the sending leader.
pub const MOVES_PER_NODE: usize = 2;

/// A node takes part in more moves only while the cluster has fewer than this. That bounds the
/// requests of a round and the size of a map change.
pub const SMALL_MOVES_MAX: usize = 128;

/// The bytes that those moves of a node may copy together: 2 s at the default `--move-rate`.
const SMALL_BYTES_PER_NODE: u64 = 32 << 20;

/// The moves in which a node takes part.
#[derive(Clone, Copy, Default)]
struct NodeLoad {
    moves: usize,
    bytes: u64,
}

/// The running moves of a cluster.
pub(super) struct MoveLimits<'a> {
    reports: &'a NodeReports,
    by_node: BTreeMap<u64, NodeLoad>,
    /// How many more small moves the cluster may start.
    spare: usize,
}

impl<'a> MoveLimits<'a> {
    pub fn new(map: &ClusterMap, reports: &'a NodeReports) -> Self {
        let spare = if map.cluster_version >= SMALL_MOVES_LEVEL { SMALL_MOVES_MAX } else { 0 };
        let mut limits = Self { reports, by_node: BTreeMap::new(), spare };
        for movement in &map.moves {
            let (shard, learner) = (movement.shard, movement.add_replica_id);
            let leader = reports.leader(map, shard).map_or(0, |(_, node)| node);
            let to = map.replica(shard, learner).map_or(0, |replica| replica.node_id);
            let bytes = limits.bytes(map, shard, learner);
            limits.add(participants(leader, to), bytes);
        }
        limits
    }

    /// Returns how many balancing moves to plan for each node. Each costs a search, and a full plan
    /// takes 3,000 when a node joins three others with 4,096 shards.
    pub fn moves_to_plan(&self) -> usize {
        let reported = || self.reports.by_node.values().flat_map(|report| &report.replicas);
        let bytes = reported().map(total_bytes).fold(0, u64::saturating_add);
        let mean = bytes / reported().count().max(1) as u64;
        let fitting = (SMALL_BYTES_PER_NODE / mean.max(1)) as usize;
        fitting.min(self.spare).max(8 * MOVES_PER_NODE)
    }

    /// Counts a move of `shard` to the node `to` (0 for none) if it may start, and returns whether
    /// it may. The most urgent moves must be offered first.
    pub fn admit(&mut self, map: &ClusterMap, shard: u64, to: u64) -> bool {
        let Some((_, leader)) = self.reports.leader(map, shard) else { return false };
        let (nodes, bytes) = (participants(leader, to), self.bytes(map, shard, 0));
        let mut is_admitted = true;
        for node in &nodes {
            let load = self.by_node.entry(*node).or_default();
            let fits = self.spare > 0 && load.bytes.saturating_add(bytes) <= SMALL_BYTES_PER_NODE;
            if load.moves >= MOVES_PER_NODE && !fits {
                // Smaller moves that are less urgent must not keep this one waiting.
                load.bytes = u64::MAX;
                is_admitted = false;
            }
        }
        if is_admitted {
            self.add(nodes, bytes);
        }
        is_admitted
    }

    fn add(&mut self, nodes: BTreeSet<u64>, bytes: u64) {
        self.spare = self.spare.saturating_sub(1);
        for node in nodes {
            let load = self.by_node.entry(node).or_default();
            load.moves += 1;
            load.bytes = load.bytes.saturating_add(bytes);
        }
    }

    /// Returns the size of a shard, or the maximum if too few replicas have reported it.
    fn bytes(&self, map: &ClusterMap, shard: u64, learner: u64) -> u64 {
        let replicas = map.replicas_of(shard);
        let members = replicas.iter().filter(|replica| replica.replica_id != learner);
        let is_known = self.reports.has_majority(shard, members);
        if is_known { self.reports.bytes(shard, replicas) } else { u64::MAX }
    }
}

fn participants(leader: u64, to: u64) -> BTreeSet<u64> {
    [leader, to].into_iter().filter(|node| *node != 0).collect()
}
