//! Detects and logs wall clock skew between nodes.

use std::collections::BTreeMap;

use quorate_raft::NodeId;
use quorate_state_machine::{CLOCK_SKEW_MAX_MS, median};
use tracing::{info, warn};

/// Consecutive checks, one per second, before skew is reported. A delayed message briefly makes any
/// clock look slow.
const CHECKS: u32 = 3;

/// Checks between repeated warnings: five minutes.
const CHECKS_AGAIN: u32 = 300;

/// An event to log.
#[derive(Debug, PartialEq, Eq)]
pub enum ClockEvent {
    /// The node, its offset from the median in milliseconds, and the number of clocks compared.
    Skewed(NodeId, i64, usize),
    /// The node's clock is no longer skewed.
    Corrected(NodeId),
}

impl ClockEvent {
    /// Logs the event.
    pub fn log(&self) {
        match self {
            // With two clocks, either may be the wrong one.
            ClockEvent::Skewed(node, ahead_ms, 2) => warn!(
                node = node.0,
                ahead_ms,
                "clock: ahead of the only other known one; one of the two is wrong, and keys can \
                 expire late. Correct the wrong one"
            ),
            ClockEvent::Skewed(node, ahead_ms, clocks) => warn!(
                node = node.0,
                ahead_ms,
                clocks,
                "clock: off from the median of the nodes' clocks; log time and sessions follow the \
                 median, so nothing stops, but a second wrong clock could move it. Correct it"
            ),
            ClockEvent::Corrected(node) => info!(node = node.0, "clock: correct again"),
        }
    }
}

/// Tracks skewed clocks across checks.
#[derive(Debug, Default)]
pub struct ClockWatch {
    off: BTreeMap<NodeId, Skewed>,
}

/// The state of a skewed clock.
#[derive(Debug, Default)]
struct Skewed {
    /// Milliseconds ahead of the median at the first of `checks`.
    ahead_ms: i64,
    /// Consecutive checks with a similar offset.
    checks: u32,
    /// Whether it was logged.
    logged: bool,
}

impl Skewed {
    /// Returns whether the offset changed by more than half, as when the clock is set wrongly
    /// again.
    fn has_moved(&self, ahead_ms: i64) -> bool {
        ahead_ms.abs_diff(self.ahead_ms) > self.ahead_ms.unsigned_abs() / 2
    }
}

impl ClockWatch {
    /// Checks for skew. `ahead_ms` holds each recently heard peer's offset from the clock of `me`.
    pub fn check(&mut self, me: NodeId, mut ahead_ms: BTreeMap<NodeId, i64>) -> Vec<ClockEvent> {
        ahead_ms.insert(me, 0);
        let mut all: Vec<i64> = ahead_ms.values().copied().collect();
        let middle = median(&mut all).unwrap_or_default();
        self.off.retain(|node, _| ahead_ms.contains_key(node));
        let mut findings = Vec::new();
        for (node, ahead) in ahead_ms {
            let ahead = ahead.saturating_sub(middle);
            if ahead.unsigned_abs() <= CLOCK_SKEW_MAX_MS {
                if self.off.remove(&node).is_some_and(|off| off.logged) {
                    findings.push(ClockEvent::Corrected(node));
                }
                continue;
            }
            let off = self.off.entry(node).or_default();
            if off.has_moved(ahead) {
                (off.ahead_ms, off.checks) = (ahead, 0);
            }
            off.checks = off.checks.saturating_add(1);
            if off.checks.checked_sub(CHECKS).is_some_and(|since| since % CHECKS_AGAIN == 0) {
                off.logged = true;
                findings.push(ClockEvent::Skewed(node, ahead, all.len()));
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    fn others(ahead_ms: &[(u64, i64)]) -> BTreeMap<NodeId, i64> {
        ahead_ms.iter().map(|(node, ahead)| (NodeId(*node), *ahead)).collect()
    }

    /// The findings of `times` checks of the same clocks.
    fn check(watch: &mut ClockWatch, times: u32, ahead_ms: &[(u64, i64)]) -> Vec<ClockEvent> {
        (0..times).flat_map(|_| watch.check(ME, others(ahead_ms))).collect()
    }

    #[test]
    fn a_clock_that_is_off_is_logged_once_and_again_after_five_minutes() {
        let mut watch = ClockWatch::default();
        let off = [(2, 3_000), (3, 40)];
        assert_eq!(check(&mut watch, 2, &off), []);
        assert_eq!(check(&mut watch, 1, &off), [ClockEvent::Skewed(NodeId(2), 2_960, 3)]);
        assert_eq!(check(&mut watch, 299, &off), []);
        assert_eq!(check(&mut watch, 1, &off), [ClockEvent::Skewed(NodeId(2), 2_960, 3)]);
        let right = [(2, 30), (3, 40)];
        assert_eq!(check(&mut watch, 5, &right), [ClockEvent::Corrected(NodeId(2))]);
    }

    #[test]
    fn a_clock_that_is_set_and_wrong_again_is_logged_again() {
        let mut watch = ClockWatch::default();
        assert_eq!(check(&mut watch, 9, &[(2, -3_000), (3, 0)]).len(), 1);
        assert_eq!(
            check(&mut watch, 9, &[(2, -3_900), (3, 0)]),
            [],
            "near the offset that was logged"
        );
        let set = check(&mut watch, 9, &[(2, 3_000), (3, 0)]);
        assert_eq!(set, [ClockEvent::Skewed(NodeId(2), 3_000, 3)]);
        assert_eq!(check(&mut watch, 9, &[(2, 90_000), (3, 0)]).len(), 1);
        assert_eq!(check(&mut watch, 1, &[(2, 0), (3, 0)]), [ClockEvent::Corrected(NodeId(2))]);
    }

    #[test]
    fn the_own_clock_is_logged_like_any_other() {
        let mut watch = ClockWatch::default();
        let found = check(&mut watch, 3, &[(2, -3_600_000), (3, -3_600_020)]);
        assert_eq!(found, [ClockEvent::Skewed(ME, 3_600_000, 3)]);
    }

    #[test]
    fn a_small_or_short_offset_is_not_logged() {
        let mut watch = ClockWatch::default();
        assert_eq!(check(&mut watch, 400, &[(2, 500), (3, 0)]), []);
        for _ in 0..10 {
            assert_eq!(check(&mut watch, 2, &[(2, -9_000), (3, 0)]), []);
            assert_eq!(check(&mut watch, 1, &[(2, 0), (3, 0)]), []);
        }
        // A node that does not report has no clock, and its count restarts.
        assert_eq!(check(&mut watch, 2, &[(2, 9_000), (3, 0)]), []);
        assert_eq!(check(&mut watch, 1, &[(3, 0)]), []);
        assert_eq!(check(&mut watch, 2, &[(2, 9_000), (3, 0)]), []);
    }

    #[test]
    fn of_two_clocks_the_faster_is_logged_and_a_single_one_is_right() {
        let mut watch = ClockWatch::default();
        let found = check(&mut watch, 3, &[(2, -600_000)]);
        assert_eq!(found, [ClockEvent::Skewed(ME, 600_000, 2)]);
        assert_eq!(check(&mut ClockWatch::default(), 10, &[]), []);
    }
}
