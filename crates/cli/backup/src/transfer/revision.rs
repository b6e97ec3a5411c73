//! The choice of a `min_revision` above every revision that the source has issued.
//!
//! A shard appends less than one log entry per microsecond, so the clock bounds the revisions that
//! the source issued after it was last seen. An etcd keyspace is assumed to be ten times slower,
//! which keeps its revisions at 14 digits.
//!
//! The choice is the clock itself, because a margin would exceed what the next restore or promotion
//! chooses if it cannot see this one. A margin is added only if the clock is of no use.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_client::api::{CutKeyspacesResponse, MapKeyspace};
use quorate_proto::etcd::{EXACT_REVISIONS, revision_at_time, revision_by_clock, revisions_in};

/// The distance from revisions that the clock has not passed. It covers 71 minutes of clock error.
const MARGIN: u64 = 1 << 32;
/// The same time on the scale of etcd keyspaces.
const ETCD_MARGIN: u64 = revisions_in(MARGIN);

/// Returns the `min_revision` that a standby needs, if any, given its source's greatest revision.
pub(crate) type RevisionRule = fn(&MapKeyspace, u64, SystemTime) -> Option<u64>;

/// Returns the `min_revision` for a restore of a backup with this greatest revision and cut.
#[must_use]
pub fn restore_min_revision(max_revision: u64, cut_time: u64, now: SystemTime) -> u64 {
    let (cut, micros) = ((cut_time >> 16) * 1_000, unix_micros(now));
    let by_rate = max_revision.saturating_add(micros.saturating_sub(cut));
    revision_by_clock(false, max_revision, cut, micros)
        .unwrap_or_else(|| micros.max(by_rate.saturating_add(MARGIN)))
}

/// Like [`restore_min_revision`], for an etcd keyspace. The result grows with `now` even if that
/// clock is wrong, so that two restores of one backup differ.
pub(crate) fn etcd_restore_min_revision(max_revision: u64, cut_time: u64, now: SystemTime) -> u64 {
    let (cut, micros) = ((cut_time >> 16).saturating_mul(1_000), unix_micros(now));
    if let Some(clock) = revision_by_clock(true, max_revision, cut, micros) {
        return clock;
    }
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

/// The rule for a standby whose source was seen just now. It keeps the standby above the source,
/// and gives it a whole margin once the clock allows that.
pub(crate) fn mirror_min_revision(
    standby: &MapKeyspace,
    source_max_revision: u64,
    now: SystemTime,
) -> Option<u64> {
    let distant = with_margin(standby, source_max_revision, now)?;
    match clock_above(standby, source_max_revision, now) {
        Some(clock) if clock < distant => {
            (standby.min_revision <= source_max_revision).then_some(clock)
        }
        _ => Some(distant),
    }
}

/// The rule for a promotion. Since it was last seen, the source may have been restored or
/// recovered, which raises it to the clock.
pub(crate) fn promotion_min_revision(
    standby: &MapKeyspace,
    source_max_revision: u64,
    now: SystemTime,
) -> Option<u64> {
    clock_above(standby, source_max_revision, now)
        .filter(|clock| *clock > standby.min_revision)
        .or_else(|| with_margin(standby, source_max_revision, now))
}

/// The rule for a promotion whose source has only appended to its logs since it was last seen.
pub(crate) fn quick_promotion_min_revision(
    standby: &MapKeyspace,
    source_max_revision: u64,
    now: SystemTime,
) -> Option<u64> {
    with_margin(standby, source_max_revision, now)?;
    promotion_min_revision(standby, source_max_revision, now)
}

fn clock_above(standby: &MapKeyspace, source_max_revision: u64, now: SystemTime) -> Option<u64> {
    revision_by_clock(standby.etcd, source_max_revision, unix_micros(now), unix_micros(now))
}

/// Returns a `min_revision` with a whole margin, if the standby has less than half of one.
fn with_margin(standby: &MapKeyspace, source_max_revision: u64, now: SystemTime) -> Option<u64> {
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
    mod sequences;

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
            assert_eq!(raised(first - 9, first - 10), None, "the clock offers no margin yet");
            assert_eq!(raised(first - 9, first - 9), Some(first));
            assert_eq!(raised(first - margin + 1, first - margin), Some(first));
            assert_eq!(raised(first, first + 1), Some(first + 1 + margin), "the clock is slow");
            assert_eq!(raised(0, EXACT_REVISIONS), Some(NOW));
        }
    }

    #[test]
    fn only_a_quick_promotion_relies_on_the_margin() {
        let rules: [RevisionRule; 2] = [promotion_min_revision, quick_promotion_min_revision];
        let raised = |min_revision, source| {
            let standby = MapKeyspace { min_revision, ..MapKeyspace::default() };
            rules.map(|rule| rule(&standby, source, at(NOW)))
        };
        assert_eq!(raised(NOW - 9, 7), [Some(NOW), None]);
        assert_eq!(raised(NOW - 9, NOW - 10), [Some(NOW); 2]);
        assert_eq!(raised(NOW + 9, NOW + 8), [Some(NOW + 8 + MARGIN); 2]);
        assert_eq!(raised(NOW + MARGIN, NOW), [None; 2]);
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
