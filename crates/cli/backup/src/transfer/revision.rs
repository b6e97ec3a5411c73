//! The choice of a `min_revision` above every revision that the source has issued.
//!
//! A shard appends less than one log entry per microsecond, so the clock bounds the revisions that
//! the source issued after it was last seen.

use std::time::{SystemTime, UNIX_EPOCH};

/// The distance from the source's revisions. It also covers 71 minutes of clock error.
const MARGIN: u64 = 1 << 32;

/// Returns the `min_revision` for a restore of a backup with this greatest revision and cut.
#[must_use]
pub fn restore_min_revision(max_revision: u64, cut_time: u64, now: SystemTime) -> u64 {
    let since_cut = unix_micros(now).saturating_sub((cut_time >> 16) * 1_000);
    above(max_revision.saturating_add(since_cut), now)
}

/// Returns a new `min_revision` for a standby, once the source has used half of the margin.
#[must_use]
pub fn mirror_min_revision(current: u64, source_max_revision: u64, now: SystemTime) -> Option<u64> {
    (current < source_max_revision.saturating_add(MARGIN / 2))
        .then(|| above(source_max_revision, now))
}

fn above(revision: u64, now: SystemTime) -> u64 {
    unix_micros(now).max(revision.saturating_add(MARGIN))
}

fn unix_micros(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: u64 = 1_800_000_000_000_000;

    fn at(micros: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_micros(micros)
    }

    #[test]
    fn a_later_restore_of_the_same_backup_starts_higher() {
        let cut = (NOW / 1_000) << 16;
        for revision in [7, 2 * NOW] {
            let first = restore_min_revision(revision, cut, at(NOW));
            assert!(first >= NOW && first >= revision + MARGIN);
            assert_eq!(restore_min_revision(revision, cut, at(NOW + 500)), first + 500);
            assert_eq!(restore_min_revision(revision, cut, at(0)), revision + MARGIN);
        }
        assert_eq!(restore_min_revision(u64::MAX, u64::MAX, at(NOW)), u64::MAX);
    }

    #[test]
    fn a_standby_is_raised_only_when_the_source_comes_close() {
        assert_eq!(mirror_min_revision(0, 7, at(NOW)), Some(NOW));
        assert_eq!(mirror_min_revision(NOW, NOW - MARGIN / 2, at(NOW + 9)), None);
        assert_eq!(mirror_min_revision(NOW, NOW - 1, at(NOW)), Some(NOW - 1 + MARGIN));
    }
}
