//! Chooses the first voters of new shards. These are empty, so they are placed by count.

use std::collections::BTreeMap;

use super::PlanBuilder;
use crate::planner::Liveness;

/// The number of replicas or leaders on each node.
#[derive(Default)]
struct Counts {
    by_pool: BTreeMap<(usize, usize), usize>,
    total: BTreeMap<usize, usize>,
}

impl Counts {
    fn add(&mut self, pool: usize, node: usize) {
        *self.by_pool.entry((pool, node)).or_default() += 1;
        *self.total.entry(node).or_default() += 1;
    }

    fn remove(&mut self, pool: usize, node: usize) {
        self.by_pool.entry((pool, node)).and_modify(|count| *count -= 1);
        self.total.entry(node).and_modify(|count| *count -= 1);
    }

    /// Returns a sort key: the count within the pool, then in all pools.
    fn rank(&self, pool: usize, node: usize) -> [usize; 2] {
        [self.by_pool.get(&(pool, node)), self.total.get(&node)].map(|it| it.copied().unwrap_or(0))
    }
}

impl PlanBuilder<'_> {
    /// Returns the node ids for each shard without voters, with the preferred leader first.
    pub fn place_new_shards(mut self) -> BTreeMap<u64, Vec<u64>> {
        let (mut held, mut led) = (Counts::default(), Counts::default());
        for (model, voters) in self.cluster.shards.iter().zip(&self.voters) {
            voters.iter().for_each(|&node| held.add(model.pool, node));
            voters.iter().take(1).for_each(|&node| led.add(model.pool, node));
        }
        let shards = self.cluster.shards.iter().enumerate();
        let new = shards.filter(|(_, model)| model.voters.is_empty());
        for (shard, model) in new.clone() {
            while self.voters[shard].len() < self.pool(shard).replicas
                && let Some(node) = self.next_voter(shard, &held)
            {
                self.voters[shard].push(node);
                held.add(model.pool, node);
            }
            self.choose_leader(shard, &mut led);
        }
        // The last shards had little choice of leader, so let the earlier ones choose again.
        for (shard, model) in new.clone() {
            self.voters[shard].iter().take(1).for_each(|&node| led.remove(model.pool, node));
            self.choose_leader(shard, &mut led);
        }
        let ids = |shard: usize| self.voters[shard].iter().map(|&node| self.cluster.nodes[node].id);
        new.map(|(shard, model)| (model.id, ids(shard).collect())).collect()
    }

    /// Moves the best leader to the front of the shard's voters.
    fn choose_leader(&mut self, shard: usize, led: &mut Counts) {
        let pool = self.cluster.shards[shard].pool;
        let best = self.voters[shard].iter().copied().min_by_key(|&node| {
            let is_down = self.state(node) != Liveness::Live;
            (is_down, !self.pools[pool].may_lead(node), led.rank(pool, node))
        });
        if let Some(leader) = best {
            self.voters[shard].sort_by_key(|node| *node != leader);
            led.add(pool, leader);
        }
    }

    /// Chooses an allowed node. One that is down or full is the last resort.
    fn next_voter(&self, shard: usize, held: &Counts) -> Option<usize> {
        let is_free =
            |node: &usize| self.pool(shard).allowed[*node] && !self.voters[shard].contains(node);
        (0..self.cluster.nodes.len()).filter(is_free).min_by_key(|&node| {
            let (is_down, (stored, most)) = (self.state(node) != Liveness::Live, self.stored[node]);
            let rank = held.rank(self.cluster.shards[shard].pool, node);
            (is_down, stored >= most, self.penalty(shard, node, None), rank)
        })
    }
}
