//! Plans the read replicas. They take the nodes that the voters leave free.

use super::PlanBuilder;
use crate::matching::Matching;
use crate::planner::{BlockedReason, Liveness, MoveReason};

impl PlanBuilder<'_> {
    /// Adds missing read replicas, and replaces or removes those on unsuitable nodes.
    pub fn repair_readers(&mut self) {
        for shard in 0..self.readers.len() {
            if self.has_step[shard] {
                continue;
            }
            let mut readers = self.readers[shard].clone();
            readers.sort_by_key(|&node| self.state(node) != Liveness::Live);
            let kept = Matching::of(&self.pool(shard).reader_slots, readers.iter().copied());
            let from = readers.into_iter().find(|&node| !kept.contains(node));
            let is_short = kept.unfilled() > 0;
            let to = is_short.then(|| self.reader_target(shard, from, &kept)).flatten();
            if is_short && to.is_none() {
                let id = self.cluster.shards[shard].id;
                self.plan.blocked.push((id, BlockedReason::NoReaderNode));
            }
            self.reader_step(shard, from, to, MoveReason::Readers);
        }
    }

    /// Spreads read replicas across failure domains, and evenly over their nodes.
    pub fn balance_readers(&mut self) {
        for shard in 0..self.readers.len() {
            let readers = || self.readers[shard].iter().copied();
            let improve = |from| {
                let others = readers().filter(|&node| node != from);
                let kept = Matching::of(&self.pool(shard).reader_slots, others);
                let to = self.reader_target(shard, Some(from), &kept)?;
                let cost = |node| self.reader_cost(shard, node, Some(from));
                (self.has_ample_room(shard, to) && cost(to) < cost(from)).then_some((from, to))
            };
            if !self.has_step[shard]
                && let Some((from, to)) = readers().find_map(improve)
            {
                self.reader_step(shard, Some(from), Some(to), MoveReason::Balance);
            }
        }
    }

    /// Chooses the best node for a read replica in addition to those that are `kept`.
    pub(super) fn reader_target(
        &self,
        shard: usize,
        instead_of: Option<usize>,
        kept: &Matching<'_, usize>,
    ) -> Option<usize> {
        let candidates = self.pool(shard).reader_nodes.iter().copied().filter(|&node| {
            self.state(node) == Liveness::Live
                && !self.readers[shard].contains(&node)
                && self.may_take(shard, node)
                && kept.accepts(node)
        });
        candidates.min_by_key(|&node| self.reader_cost(shard, node, instead_of))
    }

    /// Counts the other read replicas: the shard's in the node's failure domain, the pool's on the
    /// node, and all on the node.
    fn reader_cost(&self, shard: usize, node: usize, instead_of: Option<usize>) -> [usize; 3] {
        let (pool, own) = (self.pool(shard), usize::from(instead_of == Some(node)));
        let others = self.readers[shard].iter().copied().filter(|&it| Some(it) != instead_of);
        [pool.crowding(node, others), pool.readers_held[node] - own, self.readers_held[node] - own]
    }

    /// Adds a step for a read replica and applies it to the simulated state.
    pub(super) fn reader_step(
        &mut self,
        shard: usize,
        from: Option<usize>,
        to: Option<usize>,
        reason: MoveReason,
    ) {
        let Some(step) = self.push_move(shard, from, to, reason) else { return };
        step.reader = true;
        if let Some(from) = from {
            let model = &self.cluster.shards[shard];
            self.readers[shard].retain(|node| *node != from);
            self.readers_held[from] -= 1;
            self.pools[model.pool].readers_held[from] -= 1;
            self.stored[from].0 -= model.bytes;
        }
        if let Some(to) = to {
            self.add_reader(shard, to);
        }
    }

    pub(super) fn add_reader(&mut self, shard: usize, node: usize) {
        let model = &self.cluster.shards[shard];
        self.readers[shard].push(node);
        self.readers_held[node] += 1;
        self.pools[model.pool].readers_held[node] += 1;
        self.stored[node].0 += model.bytes;
    }
}
