//! The requests that each node serves, and its fair share of them. Nodes and shards are indexes
//! into the input.

use std::collections::BTreeMap;

use super::pool::PoolState;
use super::{ClusterModel, Liveness};
use crate::load::BUSY_RATE;

/// No share is below this rate, whose measurement is mostly noise.
const SHARE_RATE_MIN: f64 = 6.0;
/// No share is below this fraction of the mean, because such a node limits nothing.
const SHARE_OF_MEAN_MIN: f64 = 0.5;
/// Clients are taken to prefer a node if its local reads reach this fraction of the mean.
const PREFERRED_FRACTION: f64 = 0.1;

/// The rates of all nodes and shards. They are zero while the cluster is not busy.
pub struct Requests {
    /// The requests that each node serves.
    pub served: Vec<f64>,
    /// The mean of `served` over the nodes that can serve.
    pub mean: f64,
    /// What each node would serve if the load could be divided freely within the placements.
    pub shares: Vec<f64>,
    /// Whether each node may be given more to serve.
    pub is_able: Vec<bool>,
    /// The requests that go to each shard's leader.
    pub of_leader: Vec<f64>,
    /// The requests that go to each voter of each shard.
    pub of_voter: Vec<f64>,
    /// The reads that clients send to particular nodes, by shard and node.
    pub local: BTreeMap<(usize, usize), f64>,
    /// Equal for nodes between which those reads follow a replica: the nodes of one zone that
    /// clients prefer. Any other node keeps them, because its clients know no other address.
    read_group: Vec<usize>,
}

impl Requests {
    /// `index` has the position of each node id.
    pub fn new(
        cluster: &ClusterModel,
        pools: &[PoolState],
        voters: &[Vec<usize>],
        index: &BTreeMap<u64, usize>,
    ) -> Self {
        let ClusterModel { nodes, shards, .. } = cluster;
        let is_able =
            Vec::from_iter(nodes.iter().map(|it| it.state == Liveness::Live && it.capacity > 0));
        let total: f64 = shards.iter().map(|shard| shard.load.total).sum();
        let scale = f64::from(total >= BUSY_RATE);
        let mut requests = Self {
            served: vec![0.0; nodes.len()],
            mean: total * scale / is_able.iter().filter(|it| **it).count().max(1) as f64,
            shares: Vec::new(),
            is_able,
            of_leader: shards.iter().map(|it| it.load.of_leader() * scale).collect(),
            of_voter: shards.iter().map(|it| it.load.voter_reads * scale).collect(),
            local: BTreeMap::new(),
            read_group: Vec::new(),
        };
        for (shard, model) in shards.iter().enumerate() {
            for (id, reads) in &model.load.local_reads {
                requests.local.insert((shard, index[id]), reads * scale);
                requests.served[index[id]] += reads * scale;
            }
        }
        requests.group_readers(cluster);
        requests.divide(cluster, pools, voters);
        voters.iter().enumerate().for_each(|(shard, voters)| requests.add(shard, voters, 1.0));
        requests
    }

    /// Sets `read_group`, while `served` has only the local reads.
    fn group_readers(&mut self, cluster: &ClusterModel) {
        let mut first_in_zone = BTreeMap::new();
        let groups = cluster.nodes.iter().enumerate().map(|(node, model)| match &model.zone {
            Some(zone) if self.served[node] > self.mean * PREFERRED_FRACTION => {
                *first_in_zone.entry(zone).or_insert(node)
            }
            _ => node,
        });
        self.read_group = groups.collect();
    }

    /// Sets `shares`, while `served` has only the local reads.
    fn divide(&mut self, cluster: &ClusterModel, pools: &[PoolState], voters: &[Vec<usize>]) {
        let nodes = || 0..cluster.nodes.len();
        let mut groups = vec![(0.0, 0.0); nodes().len()];
        for (group, reads) in self.read_group.iter().zip(&self.served) {
            groups[*group] = (groups[*group].0 + reads, groups[*group].1 + 1.0);
        }
        let mut shares =
            Vec::from_iter(self.read_group.iter().map(|it| groups[*it].0 / groups[*it].1));
        let mut totals = vec![(0.0, 0.0); pools.len()];
        for (shard, model) in cluster.shards.iter().enumerate() {
            totals[model.pool].0 += self.of_leader[shard];
            totals[model.pool].1 += self.of_voter[shard] * voters[shard].len() as f64;
        }
        let mut parts = Vec::new();
        for (pool, (of_leaders, of_voters)) in pools.iter().zip(totals) {
            let holders = || nodes().filter(|&node| self.is_able[node] && pool.has_share[node]);
            let leaders = Vec::from_iter(holders().filter(|&node| pool.suits_leader(node)));
            parts
                .push((if leaders.is_empty() { holders().collect() } else { leaders }, of_leaders));
            parts.push((holders().collect(), of_voters));
        }
        // Loads with few nodes to choose from go first, and the others make room for them.
        parts.sort_by_key(|(nodes, _)| nodes.len());
        parts.into_iter().for_each(|(nodes, load)| level(&mut shares, nodes, load));
        let least = SHARE_RATE_MIN.max(self.mean * SHARE_OF_MEAN_MIN);
        self.shares = shares.into_iter().map(|share| share.max(least)).collect();
    }

    /// Adds a shard's requests to the nodes of its voters, or removes them if `sign` is -1.
    pub fn add(&mut self, shard: usize, voters: &[usize], sign: f64) {
        voters.iter().for_each(|&node| self.served[node] += self.of_voter[shard] * sign);
        voters.iter().take(1).for_each(|&node| self.served[node] += self.of_leader[shard] * sign);
    }

    /// Returns the local reads that would follow a replica from one node to another.
    pub fn following(&self, shard: usize, from: usize, to: usize) -> f64 {
        match self.read_group[from] == self.read_group[to] {
            true => self.local.get(&(shard, from)).copied().unwrap_or(0.0),
            false => 0.0,
        }
    }

    /// Moves those reads.
    pub fn follow(&mut self, shard: usize, from: usize, to: usize) {
        let reads = self.following(shard, from, to);
        self.served[from] -= reads;
        self.served[to] += reads;
    }

    /// Returns the node's requests as a multiple of its share, after a change of this rate.
    pub fn ratio(&self, node: usize, change: f64) -> f64 {
        (self.served[node] + change) / self.shares[node]
    }
}

/// Adds `load` to the lowest of the `nodes`, so that those end up equal.
fn level(values: &mut [f64], mut nodes: Vec<usize>, load: f64) {
    nodes.sort_by(|a, b| values[*a].total_cmp(&values[*b]));
    let sums = nodes.iter().scan(load, |sum, node| {
        *sum += values[*node];
        Some(*sum)
    });
    let level = sums.zip(1..).map(|(sum, count)| sum / f64::from(count)).fold(f64::MAX, f64::min);
    nodes.into_iter().for_each(|node| values[node] = values[node].max(level));
}
