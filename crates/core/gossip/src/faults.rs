//! Gray failures: faulty links between nodes that are alive, and slow nodes.

mod meter;
mod symptoms;
#[cfg(test)]
mod tests;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::SlowCause;

pub use meter::{DelayMeter, LinkSample, SAMPLE_INTERVAL, Sample};
pub use symptoms::SLOW_SYNC_MS;
pub use tracker::FaultTracker;

/// A fault that makes leaders avoid some nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The link between two nodes is slow, or fails in a direction. The lower id is first.
    Link(u64, u64),
    /// A node's work or messages take much longer than those of most others, or it has crashed.
    SlowNode(u64),
}

impl Fault {
    /// The faulty link between two nodes, in either order.
    #[must_use]
    pub fn link(a: u64, b: u64) -> Self {
        Self::Link(a.min(b), a.max(b))
    }

    /// Returns whether `node` is the slow one, or is at an end of this link.
    #[must_use]
    pub fn affects(self, node: u64) -> bool {
        match self {
            Self::Link(low, high) => node == low || node == high,
            Self::SlowNode(slow) => node == slow,
        }
    }
}

/// What is known about a slow node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slowness {
    /// The most specific finding.
    pub cause: SlowCause,
    /// Whether its messages are late, so that it cannot even forward requests in time.
    pub is_unresponsive: bool,
    /// Whether it stalls with almost no CPU time. It finds this by itself, whereas its peers'
    /// reports of late messages may reach it much later.
    pub is_starved: bool,
    /// Whether a shard that it leads could barely serve.
    pub is_outage: bool,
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
    /// The details of each active [`Fault::SlowNode`].
    pub slow: BTreeMap<u64, Slowness>,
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

    /// Returns whether `node` is slow now.
    #[must_use]
    pub fn is_slow(&self, node: u64) -> bool {
        self.active.contains(&Fault::SlowNode(node))
    }

    /// Returns whether `node` is slow, or recently was and may be again at any time.
    #[must_use]
    pub fn was_slow(&self, node: u64) -> bool {
        self.is_slow(node) || self.recent.contains(&Fault::SlowNode(node))
    }

    /// Returns the other ends of the faulty links of `node`.
    pub fn faulty_links(&self, node: u64) -> impl Iterator<Item = u64> + '_ {
        self.active.iter().filter_map(move |fault| match *fault {
            Fault::Link(low, high) if fault.affects(node) => {
                Some(if low == node { high } else { low })
            }
            Fault::Link(..) | Fault::SlowNode(_) => None,
        })
    }
}
