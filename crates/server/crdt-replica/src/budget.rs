//! The memory that all journals of a node share.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_crdt::replica::RETAINED_BYTES;

/// A leader with a smaller journal receives updates even if the node is full. Otherwise a shard
/// that cannot settle would keep all others from draining.
const LEADER_RESERVE_BYTES: u64 = 1 << 20;

/// Counts memory against `--journal-bytes`.
pub(crate) struct Budget {
    pub limit: u64,
    used: AtomicU64,
}

impl Budget {
    pub fn new(limit: u64) -> Self {
        Self { limit, used: AtomicU64::new(0) }
    }

    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub fn free(&self) -> u64 {
        self.limit.saturating_sub(self.used())
    }

    /// Changes what one journal is charged.
    pub fn recharge(&self, charged: &mut u64, bytes: u64) {
        self.used.fetch_add(bytes.wrapping_sub(*charged), Ordering::Relaxed);
        *charged = bytes;
    }

    /// Returns how much a leader whose journal has `bytes` may take from one message.
    pub fn leader_room(&self, bytes: u64) -> u64 {
        if bytes < LEADER_RESERVE_BYTES { u64::MAX } else { self.free() }
    }

    /// Returns how many bytes of settled updates a journal may keep for peers that lack them.
    pub fn retention(&self) -> u64 {
        if self.free() < self.limit / 2 { 0 } else { RETAINED_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_node_retains_nothing_and_still_lets_a_leader_drain_its_peers() {
        let (budget, mut charged) = (Budget::new(100), 0);
        budget.recharge(&mut charged, 120);
        assert_eq!((budget.free(), budget.retention()), (0, 0));
        assert_eq!([0, LEADER_RESERVE_BYTES].map(|bytes| budget.leader_room(bytes)), [u64::MAX, 0]);
        budget.recharge(&mut charged, 30);
        assert_eq!((budget.free(), budget.retention()), (70, RETAINED_BYTES));
    }
}
