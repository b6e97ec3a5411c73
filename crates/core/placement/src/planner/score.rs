//! Scores how far each node is from its fair share of replicas or leaders.

use super::ClusterModel;
use super::pool::PoolState;

/// Count, bytes and load, each in units of the average replica.
pub type Weight = [f64; 3];

/// The weight of a leadership, which is only counted.
pub const ONE: Weight = [1.0, 0.0, 0.0];

/// How far a node may deviate from its share before it is rebalanced.
#[derive(Clone, Copy)]
struct Slack {
    /// The allowed deviation, as fractions of the share. Load varies most.
    parts: Weight,
    /// The minimum allowed deviation, in replicas or leaders, for small and for large shares.
    least: (f64, f64),
    /// The minimum allowed deviation of the load.
    least_load: f64,
}

const REPLICA_SLACK: Slack = Slack { parts: [0.05, 0.05, 0.2], least: (1.0, 2.0), least_load: 1.0 };
/// A transfer copies nothing, so small numbers of leaders are made as equal as they can be.
const LEADER_SLACK: Slack = Slack { parts: [0.2; 3], least: (0.6, 0.6), least_load: 1.0 };
/// An empty node must be outside its slack even if its share is small.
const SMALL_SHARE_FRACTION: f64 = 0.75;
/// The load's slack covers this much of the busiest replica, which no move can divide.
const BUSIEST_FRACTION: f64 = 0.75;
/// The load's slack is this much wider while no load is being spread, so that noise starts no move.
const RESTING_LOAD_SLACK: f64 = 1.3;
/// A move for load counts only if the two nodes differ by this multiple of what it moves. Otherwise
/// noise would move replicas between nodes that differ by one of them.
const LOAD_DIFFERENCE_MIN: f64 = 1.25;
/// Rebalancing continues until a node is within this fraction of its slack, to avoid flapping.
const HYSTERESIS: f64 = 0.9;
/// The smallest gain that justifies a move. Going from the edge of the slack to the share gains 1.
pub const GAIN_MIN: f64 = 0.001;

/// The shards among which a node's share is measured.
#[derive(Clone, Copy)]
pub enum Scope {
    Cluster,
    Pool(usize),
}

/// The balance of the cluster by weight, and of each pool by count.
///
/// A move must improve their sum, so the two goals cannot undo each other's moves.
pub struct Scores {
    cluster: BalanceScore,
    /// Empty if there is only one pool, which `cluster` already covers.
    pools: Vec<BalanceScore>,
}

impl Scores {
    /// Creates the scores for voters. A pool's nodes have equal shares, unless a disk is too small.
    /// The slack of the load grows by `omitted_load`, the fraction of it that the weights lack.
    pub fn of_voters(
        cluster: &ClusterModel,
        pools: &[PoolState],
        voters: &[Vec<usize>],
        weights: &[Weight],
        omitted_load: f64,
    ) -> Self {
        let shards = || cluster.shards.iter().zip(voters).zip(weights);
        let (mut totals, mut stored) = (vec![[0.0; 3]; pools.len()], 0);
        for ((shard, voters), weight) in shards() {
            add(&mut totals[shard.pool], *weight, voters.len() as f64);
            stored += shard.bytes * voters.len() as u64;
        }
        let parts = relative_shares(cluster, stored);
        let shares = pools.iter().zip(totals).map(|(pool, total)| {
            let parts = parts.iter().zip(&pool.has_share).map(|(part, has)| part * f64::from(*has));
            let sum = parts.clone().sum::<f64>().max(f64::MIN_POSITIVE);
            parts.map(|part| total.map(|total| total * part / sum)).collect()
        });
        let busiest = weights.iter().map(|[.., load]| *load).fold(1.0, f64::max);
        let mut slack = Slack { least_load: busiest * BUSIEST_FRACTION, ..REPLICA_SLACK };
        let widening = if cluster.is_spreading { 1.0 } else { RESTING_LOAD_SLACK };
        slack.parts[2] *= widening * (1.0 + omitted_load);
        slack.least_load *= widening;
        let mut scores = Self::of_shares(shares.collect(), &slack);
        for ((shard, voters), weight) in shards() {
            voters.iter().for_each(|&node| scores.add(shard.pool, node, *weight, 1.0));
        }
        scores
    }

    /// Creates the scores for leaders. A shard is divided among its voters that should lead.
    pub fn of_leaders(cluster: &ClusterModel, pools: &[PoolState], voters: &[Vec<usize>]) -> Self {
        let shards = || cluster.shards.iter().zip(voters);
        let mut shares = vec![vec![[0.0; 3]; cluster.nodes.len()]; pools.len()];
        for (shard, voters) in shards() {
            let able = voters.iter().filter(|&&node| pools[shard.pool].suits_leader(node));
            let part = 1.0 / able.clone().count() as f64;
            able.for_each(|&node| add(&mut shares[shard.pool][node], ONE, part));
        }
        let mut scores = Self::of_shares(shares, &LEADER_SLACK);
        for (shard, voters) in shards() {
            voters.iter().take(1).for_each(|&leader| scores.add(shard.pool, leader, ONE, 1.0));
        }
        scores
    }

    /// Creates the scores of empty nodes from their shares, by pool and node.
    fn of_shares(shares: Vec<Vec<Weight>>, slack: &Slack) -> Self {
        let mut totals = vec![[0.0; 3]; shares.first().map_or(0, Vec::len)];
        for pool in &shares {
            totals.iter_mut().zip(pool).for_each(|(total, share)| add(total, *share, 1.0));
        }
        let of_pool = |shares: Vec<Weight>| {
            BalanceScore::of_shares(shares.into_iter().map(count_only).collect(), slack)
        };
        let pools =
            if shares.len() > 1 { shares.into_iter().map(of_pool).collect() } else { Vec::new() };
        Self { cluster: BalanceScore::of_shares(totals, slack), pools }
    }

    /// Adds a weight to a node, or removes it if `sign` is -1.
    pub fn add(&mut self, pool: usize, node: usize, weight: Weight, sign: f64) {
        add(&mut self.cluster.excess[node], weight, sign);
        if let Some(pool) = self.pools.get_mut(pool) {
            add(&mut pool.excess[node], count_only(weight), sign);
        }
    }

    /// Returns the nodes that are outside their slack: in the cluster, then in each pool.
    pub fn imbalanced(&self) -> Vec<(Scope, usize)> {
        let scopes = std::iter::once(Scope::Cluster).chain((0..self.pools.len()).map(Scope::Pool));
        let nodes = |scope| self.of(scope).imbalanced().into_iter().map(move |node| (scope, node));
        scopes.flat_map(nodes).collect()
    }

    /// Returns whether a node is close enough to its share to stop rebalancing it.
    pub fn is_balanced(&self, scope: Scope, node: usize) -> bool {
        self.of(scope).max_deviation(node) <= HYSTERESIS
    }

    /// Returns the dimension in which a node is furthest from its share, and whether it is above.
    pub fn worst(&self, scope: Scope, node: usize) -> (usize, bool) {
        let deviations = self.of(scope).deviations(node).enumerate();
        let (part, by) =
            deviations.max_by(|a, b| a.1.abs().total_cmp(&b.1.abs())).unwrap_or_default();
        (part, by > 0.0)
    }

    /// Returns a function that computes the gain of moving a shard of `pool`, given its weight.
    pub fn gain(&self, pool: usize, from: usize, to: usize) -> impl Fn(Weight) -> f64 + use<> {
        let in_pool = self.pools.get(pool).map_or(0.0, |pool| pool.gain(from, to)(ONE));
        let in_cluster = self.cluster.gain(from, to);
        move |weight| in_cluster(weight) + in_pool
    }

    /// Returns a sort key that grows with the node's excess in the cluster and in the pool.
    pub fn fullness(&self, pool: usize, node: usize) -> i64 {
        self.cluster.fullness(node) + self.pools.get(pool).map_or(0, |pool| pool.fullness(node))
    }

    fn of(&self, scope: Scope) -> &BalanceScore {
        match scope {
            Scope::Cluster => &self.cluster,
            Scope::Pool(pool) => &self.pools[pool],
        }
    }
}

/// Each node's actual and allowed deviation from its share.
struct BalanceScore {
    excess: Vec<Weight>,
    slack: Vec<Weight>,
}

impl BalanceScore {
    /// Creates the score of nodes that hold nothing yet.
    fn of_shares(shares: Vec<Weight>, slack: &Slack) -> Self {
        let slack = |share: &Weight| {
            let least = (share[0] * SMALL_SHARE_FRACTION).clamp(slack.least.0, slack.least.1);
            let least = [least, least, slack.least_load];
            [0, 1, 2].map(|part| (slack.parts[part] * share[part]).max(least[part]))
        };
        Self {
            slack: shares.iter().map(slack).collect(),
            excess: shares.into_iter().map(|share| share.map(|part| -part)).collect(),
        }
    }

    /// Returns the nodes that are outside their slack, worst first.
    fn imbalanced(&self) -> Vec<usize> {
        let all = 0..self.excess.len();
        let mut far: Vec<usize> = all.filter(|&node| self.max_deviation(node) > 1.0).collect();
        far.sort_by(|a, b| self.max_deviation(*b).total_cmp(&self.max_deviation(*a)));
        far
    }

    /// Returns the node's largest deviation in any dimension.
    fn max_deviation(&self, node: usize) -> f64 {
        self.deviations(node).map(f64::abs).fold(0.0, f64::max)
    }

    /// Returns the node's excess in each dimension, relative to its slack.
    fn deviations(&self, node: usize) -> impl Iterator<Item = f64> {
        self.excess[node].iter().zip(self.slack[node]).map(|(excess, slack)| excess / slack)
    }

    /// Returns a function that computes how much moving a weight reduces the two nodes' squared
    /// deviations. The divisions are done once for all the weights that a search tries.
    fn gain(&self, from: usize, to: usize) -> impl Fn(Weight) -> f64 + use<> {
        let factors = [0, 1, 2].map(|part| {
            let [left, came] = [from, to].map(|node| self.slack[node][part].powi(-2));
            let slope = 2.0 * (self.excess[from][part] * left - self.excess[to][part] * came);
            (slope, (left + came) * [1.0, 1.0, LOAD_DIFFERENCE_MIN][part])
        });
        move |weight| {
            let parts = weight.iter().zip(factors);
            parts.map(|(moved, (slope, curvature))| moved * (slope - moved * curvature)).sum()
        }
    }

    /// Returns a sort key that grows with the node's excess.
    fn fullness(&self, node: usize) -> i64 {
        (self.deviations(node).sum::<f64>() * 1_000.0) as i64
    }
}

fn count_only([count, ..]: Weight) -> Weight {
    [count, 0.0, 0.0]
}

fn add(sum: &mut Weight, weight: Weight, times: f64) {
    for (sum, weight) in sum.iter_mut().zip(weight) {
        *sum += weight * times;
    }
}

/// Returns each node's relative share: 1, or less if the node lacks the space.
fn relative_shares(cluster: &ClusterModel, stored: u64) -> Vec<f64> {
    let nodes = cluster.nodes.iter().zip(cluster.balanced_bytes());
    let all = Vec::from_iter(
        nodes.map(|(node, bytes)| bytes as f64 * f64::from(node.state.keeps_replicas())),
    );
    let mut spaces: Vec<f64> = all.iter().copied().filter(|space| *space > 0.0).collect();
    spaces.sort_by(f64::total_cmp);
    // Fill the smallest nodes, and divide the rest among the others.
    let (mut rest, mut others) = (stored as f64, spaces.len() as f64);
    for space in spaces {
        if space * others >= rest {
            break;
        }
        rest -= space;
        others -= 1.0;
    }
    // Without data every share is even.
    let level = (rest / others.max(1.0)).max(f64::MIN_POSITIVE);
    all.iter().map(|space| (space / level).min(1.0)).collect()
}
