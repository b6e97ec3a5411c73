//! The choice of a `min_revision` above every revision that the source has issued.
//!
//! A shard appends less than one log entry per microsecond, so the clock bounds the revisions that
//! the source issued after it was last seen. An etcd keyspace is assumed to be ten times slower,
//! which keeps its revisions at 14 digits.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_client::api::{CutKeyspacesResponse, MapKeyspace};
use quorate_proto::etcd::{EXACT_REVISIONS, revision_at_time, revisions_in};

/// The distance from the source's revisions. It also covers 71 minutes of clock error.
const MARGIN: u64 = 1 << 32;
/// The same time on the scale of etcd keyspaces.
const ETCD_MARGIN: u64 = revisions_in(MARGIN);

/// Returns the `min_revision` for a restore of a backup with this greatest revision and cut.
#[must_use]
pub fn restore_min_revision(max_revision: u64, cut_time: u64, now: SystemTime) -> u64 {
    let since_cut = unix_micros(now).saturating_sub((cut_time >> 16) * 1_000);
    unix_micros(now).max(max_revision.saturating_add(since_cut).saturating_add(MARGIN))
}

/// Like [`restore_min_revision`], for an etcd keyspace. The result grows with `now` even if that
/// clock is wrong, so that two restores of one backup differ.
pub(crate) fn etcd_restore_min_revision(max_revision: u64, cut_time: u64, now: SystemTime) -> u64 {
    let (cut, micros) = ((cut_time >> 16).saturating_mul(1_000), unix_micros(now));
    let behind = revisions_in(cut.saturating_sub(micros));
    if behind > ETCD_MARGIN / 2 {
        // The time since the cut is unknown, so this exceeds what any correct clock has chosen.
        return max_revision.max(cut).saturating_add(micros).saturating_add(MARGIN);
    }
    if max_revision >= EXACT_REVISIONS {
        return restore_min_revision(max_revision, cut_time, now);
    }
    let since_cut = revisions_in(micros.saturating_sub(cut));
    revision_at_time(micros).max(max_revision + since_cut + ETCD_MARGIN - behind)
}

/// Returns a new `min_revision` for a standby, once the source has used half of the margin.
pub(crate) fn mirror_min_revision(
    standby: &MapKeyspace,
    source_max_revision: u64,
    now: SystemTime,
) -> Option<u64> {
    let (clock, margin) = match standby.etcd && source_max_revision < EXACT_REVISIONS {
        true => (revision_at_time(unix_micros(now)), ETCD_MARGIN),
        false => (unix_micros(now), MARGIN),
    };
    (standby.min_revision < source_max_revision.saturating_add(margin / 2))
        .then(|| clock.max(source_max_revision.saturating_add(margin)))
}

/// Returns an upper bound on the revisions of a keyspace at a cut.
pub(crate) fn max_revision_of(cut: &CutKeyspacesResponse, keyspace: &MapKeyspace) -> u64 {
    cut.etcd_revisions.get(&keyspace.name).copied().unwrap_or(cut.max_revision)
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
        for (etcd, first, margin) in [(false, NOW, MARGIN), (true, 6_431_040_000_000, ETCD_MARGIN)]
        {
            let raised = |min_revision, source| {
                let standby = MapKeyspace { etcd, min_revision, ..MapKeyspace::default() };
                mirror_min_revision(&standby, source, at(NOW))
            };
            assert_eq!(raised(0, 7), Some(first));
            assert_eq!(raised(first, first - margin / 2), None);
            assert_eq!(raised(first, first - 1), Some(first - 1 + margin));
            assert_eq!(raised(0, EXACT_REVISIONS), Some(NOW));
        }
    }

    #[test]
    fn an_etcd_keyspace_keeps_14_digits_unless_a_revision_could_repeat() {
        const HOUR: u64 = 3_600_000_000;
        let cut = (NOW / 1_000) << 16;
        let restored = |revision, micros| etcd_restore_min_revision(revision, cut, at(micros));
        // A new keyspace, and one that is ahead of the clock.
        for revision in [7, EXACT_REVISIONS / 10] {
            for now in [NOW - HOUR / 2, NOW, NOW + 25 * 8_766 * HOUR] {
                let first = restored(revision, now);
                assert!((revision + ETCD_MARGIN / 2..EXACT_REVISIONS).contains(&first), "{first}");
                assert_eq!(restored(revision, now + 1_000_000), first + 100_000);
            }
            for wrong in [0, NOW - HOUR] {
                assert!(restored(revision, wrong) > NOW);
                assert!(restored(revision, wrong + 1) > restored(revision, wrong));
            }
        }
        assert_eq!(restored(EXACT_REVISIONS, NOW), NOW);
        assert_eq!(restored(u64::MAX, NOW), u64::MAX);
    }
}
