//! Detects that this node's disk is slower than those of its peers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_raft::{GroupId, Index, RoleKind, Status};

/// Compares the local disk with the quorum's. An entry that is committed but not locally durable
/// shows that a majority is faster. The comparison is relative because transferring leadership does
/// not help when all disks are slow, as under overload.
#[derive(Default)]
pub(super) struct SlowDiskDetector {
    /// For each group that this node leads, an entry that was not locally durable at the last
    /// check.
    entries: BTreeMap<GroupId, PendingEntry>,
}

/// An entry that is not yet locally durable.
#[derive(Clone, Copy)]
struct PendingEntry {
    index: Index,
    /// When it was first seen.
    seen: Instant,
    /// Time from `seen` until it was committed, or `None` while it is uncommitted.
    committed: Option<Duration>,
}

/// Log positions of a group that this node leads.
struct LeaderProgress {
    group: GroupId,
    last: Index,
    commit: Index,
    durable: Index,
}

impl SlowDiskDetector {
    /// Returns whether persisting some entry is taking longer than three times the quorum's time
    /// plus `grace`.
    pub(super) fn is_slow(&mut self, groups: &[(GroupId, Status)], grace: Duration) -> bool {
        let led = groups.iter().filter(|(_, status)| status.role == RoleKind::Leader);
        let led = led.map(|(group, status)| LeaderProgress {
            group: *group,
            last: status.last.index,
            commit: status.commit,
            durable: status.persisted,
        });
        self.observe(led, Instant::now(), grace)
    }

    fn observe(
        &mut self,
        led: impl Iterator<Item = LeaderProgress>,
        now: Instant,
        grace: Duration,
    ) -> bool {
        let earlier = std::mem::take(&mut self.entries);
        for group in led.filter(|group| group.last > group.durable) {
            let still = earlier.get(&group.group).filter(|entry| entry.index > group.durable);
            let new = PendingEntry { index: group.last, seen: now, committed: None };
            let mut entry = still.copied().unwrap_or(new);
            if entry.committed.is_none() && group.commit >= entry.index {
                entry.committed = Some(now.duration_since(entry.seen));
            }
            self.entries.insert(group.group, entry);
        }
        self.entries.values().any(|entry| {
            let taken = now.duration_since(entry.seen);
            entry.committed.is_some_and(|others| taken > 3 * others + grace)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_loses_the_race_when_others_take_a_third_of_its_time() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut detector = SlowDiskDetector::default();
        let mut is_slow = |last: u64, commit: u64, durable: u64, seconds: u32| {
            let led = LeaderProgress {
                group: GroupId(1),
                last: Index(last),
                commit: Index(commit),
                durable: Index(durable),
            };
            detector.observe([led].into_iter(), start + seconds * second, second)
        };
        assert!(!is_slow(7, 7, 7, 0));
        // A disk that hangs: entry 9 is committed within a second, and not durable here.
        assert!(!is_slow(9, 7, 7, 1));
        assert!(!is_slow(12, 9, 7, 2));
        assert!(!is_slow(13, 13, 8, 5));
        assert!(is_slow(14, 14, 8, 6));
        // It follows, however far behind.
        assert!(!is_slow(15, 15, 9, 20));
        assert!(!is_slow(16, 16, 15, 30));
        // Where nothing is committed, the others are as slow.
        assert!(!is_slow(20, 16, 16, 40));
        assert!(!is_slow(20, 16, 16, 90));
        assert!(!is_slow(20, 20, 16, 100));
        assert!(!is_slow(20, 20, 16, 200));
    }
}
