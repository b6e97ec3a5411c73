//! Works out how much change history this node's disk has room for. The leaders decide whether a
//! majority depends on it.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_proto::raft::v1::DiskShortage;
use quorate_proto::v1 as wire;
use quorate_router::node_context::NodeContext;
use quorate_storage::{Disk, DiskLevel};
use tokio::time::Instant;

/// How long space must stay taken by anything but the history before it counts as gone. This also
/// gives a trim the time to free its space.
const WINDOW: Duration = Duration::from_secs(10);

/// With this many reserves free, the history is not measured.
const AMPLE_RESERVES: u64 = 4;

struct Sample {
    at: Instant,
    /// The free bytes of the file system.
    free: u64,
    /// The free and reusable bytes that there would be without any history.
    available: u64,
}

/// Remembers the disk's space over the last [`WINDOW`].
pub(super) struct ShortageMeter {
    samples: VecDeque<Sample>,
}

impl ShortageMeter {
    /// Assumes ample space at first, because a starting node does not know its reusable bytes.
    pub fn new(at: Instant) -> Self {
        Self { samples: [Sample { at, free: u64::MAX, available: u64::MAX }].into() }
    }

    /// Returns the shortage, if the disk is close to its reserve.
    pub fn measure(&mut self, node_ctx: &NodeContext) -> Option<DiskShortage> {
        if node_ctx.disk.space().is_none_or(|it| it.free >= AMPLE_RESERVES * it.reserve()) {
            *self = Self::new(Instant::now());
            return None;
        }
        let shards = node_ctx.engine.shards().all();
        let sizes = shards.values().map(|shard| shard.reader.status().counts.history_bytes);
        self.observe(&node_ctx.disk, sizes.collect(), Instant::now())
    }

    /// `sizes` has the bytes of each replica's history.
    fn observe(&mut self, disk: &Disk, mut sizes: Vec<u64>, at: Instant) -> Option<DiskShortage> {
        let (space, level, history) = (disk.space()?, disk.level(), sizes.iter().sum::<u64>());
        let available = space.free + disk.reusable_bytes() + history;
        self.samples.push_back(Sample { at, free: space.free, available });
        // A sample lasts until the next one, so a pause of this process does not shorten the wait.
        while self.samples.get(1).is_some_and(|next| at - next.at >= WINDOW) {
            self.samples.pop_front();
        }
        if level == DiskLevel::Ok && disk.scarce_bytes().is_none() {
            return None;
        }
        let free = self.samples.iter().map(|it| it.free).max()?;
        let available = self.samples.iter().map(|it| it.available).max()?;
        // A node accepts values again once it has the reserve and this margin.
        let (reserve, margin) = (space.reserve(), space.reserve() / 8);
        let room = available.saturating_sub(reserve);
        sizes.sort_unstable();

        let mut shortage = DiskShortage::default();
        shortage.set_level(match level {
            DiskLevel::Ok => wire::DiskLevel::Ok,
            DiskLevel::Low => wire::DiskLevel::Low,
            DiskLevel::Critical => wire::DiskLevel::Critical,
        });
        if room >= margin && history >= margin {
            let budget = (room / 2).max(room.saturating_sub(reserve));
            shortage.soft_history_limit = limit_per_replica(&sizes, budget);
        }
        let lacks_reserve = room < history + margin;
        if level != DiskLevel::Ok && (lacks_reserve || free < reserve / 4) {
            shortage.hard_history_limit = if lacks_reserve && room >= margin {
                limit_per_replica(&sizes, room.saturating_sub(2 * margin))
            } else {
                // Deletes still add to the history, which must not make the replicas stop.
                (free < reserve / 4 + margin && history >= margin).then_some(0)
            };
            shortage.full_without_history = shortage.hard_history_limit.is_none();
        }
        Some(shortage)
    }
}

/// Returns a limit that fits the ascending `sizes` into `budget` by cutting only the largest, or
/// `None` if they fit already.
fn limit_per_replica(sizes: &[u64], mut budget: u64) -> Option<u64> {
    for (index, size) in sizes.iter().enumerate() {
        let share = budget / (sizes.len() - index) as u64;
        if *size > share {
            // Rounded to five bits, because every change is gossiped.
            let shift = share.max(1).ilog2().saturating_sub(4);
            return Some(share >> shift << shift);
        }
        budget -= size;
    }
    None
}

#[cfg(test)]
mod tests {
    use quorate_storage::Space;

    use super::*;

    /// Runs phases of (seconds, free MiB, MiB of history) on a disk whose reserve is 256 MiB.
    /// Returns the last soft and hard limits in MiB, and whether it is full without history.
    fn after(phases: &[(u64, u64, u64)]) -> (Option<u64>, Option<u64>, bool) {
        let (mut now, disk) = (Instant::now(), Disk::default());
        let (mut meter, mut last) = (ShortageMeter::new(now), DiskShortage::default());
        for &(seconds, free, history) in phases {
            disk.update(Space { total: 2 << 30, free: free << 20 }, 0);
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                last = meter.observe(&disk, vec![history << 20, 0], now).unwrap_or_default();
            }
        }
        let mib = |limit: Option<u64>| limit.map(|bytes| bytes >> 20);
        (mib(last.soft_history_limit), mib(last.hard_history_limit), last.full_without_history)
    }

    #[test]
    fn only_a_lasting_shortage_limits_the_history() {
        assert_eq!(after(&[(20, 600, 184), (9, 200, 184)]), (None, None, false));
        assert_eq!(after(&[(20, 600, 184), (9, 0, 184)]), (None, None, false));
        assert_eq!(after(&[(9, 200, 184)]), (None, None, false), "just started");
        assert_eq!(after(&[(20, 600, 184), (11, 200, 184)]), (Some(64), Some(64), false));
    }

    #[test]
    fn a_history_that_fills_the_disk_is_limited_at_once() {
        assert_eq!(after(&[(20, 512, 0), (1, 400, 112)]), (None, None, false));
        assert_eq!(after(&[(20, 512, 0), (1, 350, 162)]), (Some(128), None, false));
        assert_eq!(after(&[(20, 512, 0), (1, 250, 262)]), (Some(128), Some(192), false));
    }

    #[test]
    fn a_trim_gets_time_to_free_its_space() {
        assert_eq!(after(&[(20, 200, 184), (9, 200, 60)]), (None, None, false));
    }

    #[test]
    fn a_history_is_limited_only_if_that_helps() {
        assert_eq!(after(&[(20, 257, 5)]), (None, None, false));
        assert_eq!(after(&[(20, 200, 50)]), (None, None, true));
        assert_eq!(after(&[(20, 80, 5)]), (None, None, true));
        assert_eq!(after(&[(20, 80, 50)]), (None, Some(0), false), "the replicas would stop");
    }

    #[test]
    fn the_largest_histories_are_cut_first() {
        let limits = [3, 13, 30, 41].map(|budget| limit_per_replica(&[1, 10, 30], budget));
        assert_eq!(limits, [Some(1), Some(6), Some(19), None]);
    }
}
