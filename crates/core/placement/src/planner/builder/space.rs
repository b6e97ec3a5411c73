//! Moves replicas off disks that are nearly full, or too full for a split.

use super::PlanBuilder;
use crate::matching::Matching;
use crate::planner::{Liveness, MoveReason, ShardModel};

impl PlanBuilder<'_> {
    /// Moves replicas from each node that exceeds its usable space to nodes that have room.
    pub fn free_space(&mut self) {
        for shard in 0..self.voters.len() {
            let ShardModel { bytes, split_space, .. } = self.cluster.shards[shard];
            let is_short = |node: &usize| {
                self.state(*node) == Liveness::Live && self.free_bytes(*node) < split_space
            };
            if let Some(from) = self.voters[shard].iter().copied().find(is_short)
                && !self.has_step[shard]
                && let Some(to) = self.roomier_node(shard, from)
                && self.free_bytes(to) >= bytes + split_space
            {
                self.step(shard, Some(from), Some(to), MoveReason::DiskFull);
            }
        }
        for node in 0..self.stored.len() {
            if self.state(node) != Liveness::Live || !self.is_overfull(node) {
                continue;
            }
            let read = (0..self.readers.len()).filter(|&shard| self.readers[shard].contains(&node));
            let mut shards = Vec::from_iter(self.held_on(node).chain(read));
            // The smallest that is enough, or else the largest, copies the least.
            let excess = self.stored[node].0.saturating_sub(self.stored[node].1);
            shards.sort_by_key(|&shard| {
                let bytes = self.cluster.shards[shard].bytes;
                (bytes < excess, bytes.abs_diff(excess))
            });
            for shard in shards {
                let frees_space = self.cluster.shards[shard].bytes > 0 || self.stored[node].1 == 0;
                if frees_space && !self.has_step[shard] && self.is_overfull(node) {
                    self.evacuate(shard, node);
                }
            }
        }
    }

    /// A node at its reserve has no usable space, and cannot even serve an empty replica.
    fn is_overfull(&self, node: usize) -> bool {
        let (stored, most) = self.stored[node];
        stored > most || most == 0
    }

    fn evacuate(&mut self, shard: usize, from: usize) {
        if self.readers[shard].contains(&from) {
            let others = self.readers[shard].iter().copied().filter(|&node| node != from);
            let kept = Matching::of(&self.pool(shard).reader_slots, others);
            if let Some(to) = self.reader_target(shard, Some(from), &kept) {
                self.reader_step(shard, Some(from), Some(to), MoveReason::DiskFull);
            }
        } else if let Some(to) = self.roomier_node(shard, from) {
            self.step(shard, Some(from), Some(to), MoveReason::DiskFull);
        }
    }

    /// Chooses a node with room for a voter, where the shard is no worse placed.
    fn roomier_node(&self, shard: usize, from: usize) -> Option<usize> {
        let penalty = |node| self.penalty(shard, node, Some(from));
        self.choose_target(shard, Some(from)).filter(|&to| penalty(to) <= penalty(from))
    }

    fn free_bytes(&self, node: usize) -> u64 {
        self.cluster.nodes[node].capacity.saturating_sub(self.stored[node].0)
    }
}
