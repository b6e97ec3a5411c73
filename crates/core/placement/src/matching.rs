//! Bipartite matching of nodes to replica slots.
//!
//! A node holds one replica of a shard, but its labels may fit several of the shard's slots, so
//! counting the nodes that fit each slot is not enough.

use std::collections::BTreeSet;

/// An assignment of distinct nodes to slots.
#[derive(Clone)]
pub(crate) struct Matching<'a, N> {
    /// The nodes that fit each slot.
    slots: &'a [BTreeSet<N>],
    assigned: Vec<Option<N>>,
}

impl<'a, N: Copy + Ord> Matching<'a, N> {
    /// Fills as many slots as possible with `nodes`, which must be distinct.
    pub fn of(slots: &'a [BTreeSet<N>], nodes: impl IntoIterator<Item = N>) -> Self {
        let mut matching = Self { slots, assigned: vec![None; slots.len()] };
        for node in nodes {
            if matching.unfilled() == 0 {
                break;
            }
            matching.insert(node);
        }
        matching
    }

    /// Returns the number of slots without a node.
    pub fn unfilled(&self) -> usize {
        self.assigned.iter().filter(|node| node.is_none()).count()
    }

    /// Returns whether `node` fills a slot.
    pub fn contains(&self, node: N) -> bool {
        self.assigned.contains(&Some(node))
    }

    /// Returns whether adding `node` would fill another slot.
    pub fn accepts(&self, node: N) -> bool {
        self.clone().insert(node)
    }

    fn insert(&mut self, node: N) -> bool {
        self.augment(node, &mut vec![false; self.slots.len()])
    }

    /// Searches for an augmenting path (Kuhn's algorithm).
    fn augment(&mut self, node: N, visited: &mut [bool]) -> bool {
        for slot in 0..self.slots.len() {
            if visited[slot] || !self.slots[slot].contains(&node) {
                continue;
            }
            visited[slot] = true;
            if self.assigned[slot].is_none_or(|other| self.augment(other, visited)) {
                self.assigned[slot] = Some(node);
                return true;
            }
        }
        false
    }
}
