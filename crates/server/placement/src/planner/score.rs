//! Scores how far each node is from its fair share of replicas or leaders.

use super::{Liveness, NodeModel};

/// Count, bytes and load, each in units of the average replica.
pub type Weight = [f64; 3];

/// How far a node may deviate from its share before it is rebalanced.
struct Slack {
    /// The allowed deviation, as fractions of the share. Load varies most.
    parts: Weight,
    /// The minimum allowed deviation, in replicas or leaders.
    least: f64,
    /// For small shares, the minimum is reduced to this fraction of the share, but not below one.
    small_share_fraction: f64,
}

const REPLICA_SLACK: Slack =
    Slack { parts: [0.05, 0.05, 0.2], least: 2.0, small_share_fraction: 0.75 };
const LEADER_SLACK: Slack = Slack { parts: [0.2; 3], least: 2.5, small_share_fraction: f64::MAX };
/// A node's share is limited to this fraction of its usable space.
const SPACE_FRACTION_MAX: f64 = 0.9;
/// Rebalancing continues until a node is within this fraction of its slack, to avoid flapping.
const HYSTERESIS: f64 = 0.9;
/// The smallest gain that justifies a move. Going from the edge of the slack to the share gains 1.
pub const GAIN_MIN: f64 = 0.001;

/// Each node's actual and allowed deviation from its share.
pub struct BalanceScore {
    excess: Vec<Weight>,
    slack: Vec<Weight>,
}

impl BalanceScore {
    /// Creates the score for replicas. Shares are equal, except where a disk is too small.
    pub fn new(
        nodes: &[NodeModel],
        stored: u64,
        voters: &[Vec<usize>],
        weights: &[Weight],
    ) -> Self {
        let mut all = [0.0; 3];
        for (voters, weight) in voters.iter().zip(weights) {
            add(&mut all, *weight, voters.len() as f64);
        }
        let parts = relative_shares(nodes, stored);
        let sum: f64 = parts.iter().sum();
        let share = |part: &f64| all.map(|all| all * part / sum.max(f64::MIN_POSITIVE));
        Self::of_shares(parts.iter().map(share).collect(), &REPLICA_SLACK)
    }

    /// Creates the score for leaders. Each shard's weight is divided evenly among its nodes.
    pub fn of_leaders(nodes: usize, voters: &[Vec<usize>], weights: &[Weight]) -> Self {
        let mut shares = vec![[0.0; 3]; nodes];
        for (voters, weight) in voters.iter().zip(weights) {
            for &node in voters {
                add(&mut shares[node], *weight, 1.0 / voters.len() as f64);
            }
        }
        let mut score = Self::of_shares(shares, &LEADER_SLACK);
        for (voters, weight) in voters.iter().zip(weights) {
            if let Some(&leader) = voters.first() {
                score.add(leader, *weight);
            }
        }
        score
    }

    /// Creates the score of nodes that hold nothing yet.
    fn of_shares(shares: Vec<Weight>, slack: &Slack) -> Self {
        let slack = |share: &Weight| {
            // An empty node must be outside its slack even if its share is small.
            let least = (share[0] * slack.small_share_fraction).clamp(1.0, slack.least);
            [0, 1, 2].map(|part| (slack.parts[part] * share[part]).max(least))
        };
        Self {
            slack: shares.iter().map(slack).collect(),
            excess: shares.into_iter().map(|share| share.map(|part| -part)).collect(),
        }
    }

    pub fn add(&mut self, node: usize, weight: Weight) {
        add(&mut self.excess[node], weight, 1.0);
    }

    pub fn remove(&mut self, node: usize, weight: Weight) {
        add(&mut self.excess[node], weight, -1.0);
    }

    /// Returns the nodes that are outside their slack, worst first.
    pub fn imbalanced(&self) -> Vec<usize> {
        let all = 0..self.excess.len();
        let mut far: Vec<usize> = all.filter(|&node| self.max_deviation(node) > 1.0).collect();
        far.sort_by(|a, b| self.max_deviation(*b).total_cmp(&self.max_deviation(*a)));
        far
    }

    /// Returns whether a node is close enough to its share to stop rebalancing it.
    pub fn is_balanced(&self, node: usize) -> bool {
        self.max_deviation(node) <= HYSTERESIS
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
    pub fn gain(&self, from: usize, to: usize) -> impl Fn(Weight) -> f64 + use<> {
        let factors = [0, 1, 2].map(|part| {
            let [left, came] = [from, to].map(|node| self.slack[node][part].powi(-2));
            let slope = 2.0 * (self.excess[from][part] * left - self.excess[to][part] * came);
            (slope, left + came)
        });
        move |weight| {
            let parts = weight.iter().zip(factors);
            parts.map(|(moved, (slope, curvature))| moved * (slope - moved * curvature)).sum()
        }
    }

    /// Returns a sort key that grows with the node's excess.
    pub fn fullness(&self, node: usize) -> i64 {
        (self.deviations(node).sum::<f64>() * 1_000.0) as i64
    }
}

fn add(sum: &mut Weight, weight: Weight, times: f64) {
    for (sum, weight) in sum.iter_mut().zip(weight) {
        *sum += weight * times;
    }
}

/// Returns each node's relative share: 1, or less if the node lacks the space.
fn relative_shares(nodes: &[NodeModel], stored: u64) -> Vec<f64> {
    let space = |node: &NodeModel| match node.state {
        Liveness::Live | Liveness::Unreachable => node.usable_bytes() as f64 * SPACE_FRACTION_MAX,
        Liveness::Draining | Liveness::Lost => 0.0,
    };
    let mut spaces: Vec<f64> = nodes.iter().map(space).filter(|space| *space > 0.0).collect();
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
    nodes.iter().map(|node| (space(node) / level).min(1.0)).collect()
}
