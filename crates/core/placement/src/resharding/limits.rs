//! Limits how many splits and merges a node copies at once.

use std::collections::BTreeMap;

use quorate_proto::v1::{ClusterMap, MapResharding};

use super::{RESHARDINGS_MAX, SMALL_SHARD_BYTES, nodes};
use crate::reports::NodeReports;

/// The concurrent copies of any size per node.
const COPIES_PER_NODE: usize = 2;

/// A node has more copies only while their cost totals at most this.
const SMALL_BYTES_PER_NODE: u64 = 32 << 20;

/// The least cost of a copy that is not nearly empty. A node starts new shards one at a time, while
/// the requests of all sealed ones wait.
const COST_MIN: u64 = 4 << 20;

/// The copies of one node.
#[derive(Clone, Copy, Default)]
struct NodeCopies {
    count: usize,
    cost: u64,
    bytes: u64,
}

/// The running copies of a cluster.
pub(super) struct CopyLimits<'a> {
    reports: &'a NodeReports,
    by_node: BTreeMap<u64, NodeCopies>,
}

impl<'a> CopyLimits<'a> {
    /// Counts the splits and merges that `counts` selects.
    pub fn new(
        map: &ClusterMap,
        reports: &'a NodeReports,
        counts: impl Fn(&MapResharding) -> bool,
    ) -> Self {
        let mut limits = Self { reports, by_node: BTreeMap::new() };
        let copying = map.reshardings.iter().filter(|op| counts(op) && !op.has_switched());
        copying.for_each(|op| limits.add(map, &op.parents));
        limits
    }

    /// Returns whether the nodes of the first parent have the time and space for another copy.
    pub fn allows(&self, map: &ClusterMap, parents: &[u64]) -> bool {
        let bytes = self.bytes(map, parents);
        nodes(map, parents[0]).iter().all(|node| {
            let Some(copies) = self.by_node.get(node) else { return true };
            let free = self.reports.by_node.get(node).map_or(0, |report| report.free_bytes);
            (copies.count < COPIES_PER_NODE || copies.cost + cost(bytes) <= SMALL_BYTES_PER_NODE)
                && space_for(copies.bytes + bytes) < free
        })
    }

    /// Counts a new automatic split or merge if it may start, and returns whether it may.
    pub fn admit(&mut self, map: &ClusterMap, parents: &[u64]) -> bool {
        let is_admitted = map.reshardings.len() < RESHARDINGS_MAX && self.allows(map, parents);
        if is_admitted {
            self.add(map, parents);
        }
        is_admitted
    }

    fn add(&mut self, map: &ClusterMap, parents: &[u64]) {
        let bytes = self.bytes(map, parents);
        for node in nodes(map, parents[0]) {
            let copies = self.by_node.entry(node).or_default();
            copies.count += 1;
            copies.cost += cost(bytes);
            copies.bytes += bytes;
        }
    }

    fn bytes(&self, map: &ClusterMap, parents: &[u64]) -> u64 {
        parents.iter().map(|id| self.reports.bytes(*id, map.replicas_of(*id))).sum()
    }
}

/// Returns the free space that copies need, with a margin for the writes that arrive meanwhile.
pub(super) fn space_for(bytes: u64) -> u64 {
    bytes / 4 * 5
}

fn cost(bytes: u64) -> u64 {
    if bytes <= SMALL_SHARD_BYTES { SMALL_SHARD_BYTES } else { bytes.max(COST_MIN) }
}
