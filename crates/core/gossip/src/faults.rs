//! Gray failures: cut links and slow disks of nodes that are alive.

mod tracker;

use std::collections::BTreeSet;

pub use tracker::{FaultTracker, SLOW_SYNC_MS};

/// A fault that leaves its nodes running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The link between two nodes fails in at least one direction. The lower id is first.
    CutLink(u64, u64),
    /// A node's syncs take much longer than those of most others.
    SlowDisk(u64),
}

impl Fault {
    /// The cut link between two nodes, in either order.
    #[must_use]
    pub fn link(a: u64, b: u64) -> Self {
        Self::CutLink(a.min(b), a.max(b))
    }

    /// Returns whether `node` has this disk, or is at an end of this link.
    #[must_use]
    pub fn affects(self, node: u64) -> bool {
        match self {
            Self::CutLink(low, high) => node == low || node == high,
            Self::SlowDisk(slow) => node == slow,
        }
    }
}

/// One node's view of the gray failures in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The peers that this node has no working link to now, whether they are alive or not.
    pub unreachable: BTreeSet<u64>,
    /// The faults that have lasted long enough to act on.
    pub active: BTreeSet<Fault>,
    /// The faults that have ended too recently for leaders to return.
    pub recent: BTreeSet<Fault>,
}

impl Faults {
    /// Returns whether `node` has an active fault, and should give up its leaderships.
    #[must_use]
    pub fn affects(&self, node: u64) -> bool {
        self.active.iter().any(|fault| fault.affects(node))
    }

    /// Returns whether `node` has an active or recent fault, and should receive no leaderships.
    #[must_use]
    pub fn avoids(&self, node: u64) -> bool {
        self.active.iter().chain(&self.recent).any(|fault| fault.affects(node))
    }
}
