//! A pool's constraints and replicas during planning. Nodes and shards are indexes into the input.

use std::collections::BTreeSet;

use super::{NodeModel, PoolModel};
use crate::matching::Matching;

/// How badly a node suits a voter. The fields are in order of decreasing importance.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Penalty {
    /// No voter would be on a node with the leader labels.
    pub lacks_leader: bool,
    /// The number of read replicas for which no node would be left.
    pub unplaced_readers: usize,
    /// The number of other voters in the node's failure domain.
    pub crowding: usize,
    /// A read replica must leave the node first.
    pub evicts_reader: bool,
}

impl Penalty {
    /// Returns the part that violates the keyspace's placement.
    pub fn violations(self) -> (bool, usize) {
        (self.lacks_leader, self.unplaced_readers)
    }
}

pub struct PoolState {
    /// The desired number of voters.
    pub replicas: usize,
    /// Whether each node may hold a voter.
    pub allowed: Vec<bool>,
    /// Whether each node gets a share of the voters: it is allowed, and no read replica needs it.
    pub has_share: Vec<bool>,
    /// The usable nodes with the leader labels. If there are none, any node may lead.
    leaders: BTreeSet<usize>,
    /// Whether each node should not lead although it may.
    is_follower: Vec<bool>,
    /// The usable nodes for each read replica.
    pub reader_slots: Vec<BTreeSet<usize>>,
    /// The union of `reader_slots`.
    pub reader_nodes: BTreeSet<usize>,
    /// The failure domain of each node; 0 stands for all nodes without the label.
    pub domain_of: Vec<usize>,
    /// The live, allowed nodes of each failure domain, emptiest first.
    pub domains: Vec<BTreeSet<(i64, usize)>>,
    /// The shards that have a voter on each node.
    pub held: Vec<Vec<usize>>,
    /// The number of read replicas on each node.
    pub readers_held: Vec<usize>,
}

impl PoolState {
    /// Creates the state of a pool without replicas, and with empty `domains`.
    pub fn new(model: &PoolModel, nodes: &[NodeModel]) -> Self {
        let all = || 0..nodes.len();
        let usable = |ids: &BTreeSet<u64>| -> BTreeSet<usize> {
            all()
                .filter(|&at| nodes[at].state.keeps_replicas() && ids.contains(&nodes[at].id))
                .collect()
        };
        let label = |at: usize| match &model.domains {
            Some(domains) => domains.get(&nodes[at].id),
            None => nodes[at].zone.as_ref(),
        };
        let labels: BTreeSet<&String> = all().filter_map(label).collect();
        let domain =
            |at| labels.iter().position(|it| Some(*it) == label(at)).map_or(0, |it| it + 1);
        let reader_slots: Vec<_> = model.readers.iter().map(usable).collect();
        let mut pool = Self {
            replicas: model.replicas,
            allowed: nodes.iter().map(|node| !model.excluded.contains(&node.id)).collect(),
            has_share: Vec::new(),
            leaders: usable(&(&model.leaders - &model.excluded)),
            is_follower: nodes.iter().map(|node| model.followers.contains(&node.id)).collect(),
            reader_nodes: reader_slots.iter().flatten().copied().collect(),
            reader_slots,
            domain_of: all().map(domain).collect(),
            domains: vec![BTreeSet::new(); labels.len() + 1],
            held: vec![Vec::new(); nodes.len()],
            readers_held: vec![0; nodes.len()],
        };
        let unavoidable = pool.unplaced_readers(|_| false);
        let is_spare = |node| pool.unplaced_readers(|other| other == node) == unavoidable;
        pool.has_share = all().map(|node| pool.allowed[node] && is_spare(node)).collect();
        pool
    }

    pub fn may_lead(&self, node: usize) -> bool {
        self.leaders.is_empty() || self.leaders.contains(&node)
    }

    /// Returns whether balancing may make the node a leader.
    pub fn suits_leader(&self, node: usize) -> bool {
        self.may_lead(node) && !self.is_follower[node]
    }

    /// Counts the read replicas that find no node beside the voters.
    pub fn unplaced_readers(&self, has_voter: impl Fn(usize) -> bool) -> usize {
        let free = self.reader_nodes.iter().copied().filter(|&node| !has_voter(node));
        Matching::of(&self.reader_slots, free).unfilled()
    }

    /// Counts the nodes among `others` that share the failure domain of `node`.
    pub fn crowding(&self, node: usize, others: impl Iterator<Item = usize>) -> usize {
        let domain = self.domain_of[node];
        others.filter(|&other| domain != 0 && self.domain_of[other] == domain).count()
    }

    /// Returns whether nodes of one failure domain can have different penalties.
    pub fn distinguishes_nodes(&self) -> bool {
        !self.leaders.is_empty() || !self.reader_slots.is_empty()
    }
}
