//! The scale on which restores, standbys and recoveries raise the revisions of an etcd keyspace.
//!
//! Other keyspaces follow the Unix time in microseconds, which has 16 digits.

/// From here on, JSON libraries that write 14 digits, such as Lua's, round a revision.
pub const EXACT_REVISIONS: u64 = 100_000_000_000_000;

/// The start of 2025, in Unix microseconds.
const EPOCH_MICROS: u64 = 1_735_689_600_000_000;

/// How far a log time may be ahead of a clock that still counts as correct.
const LOG_TIME_LEAD_MICROS: u64 = 10_000_000;

/// Returns the most revisions that a keyspace is assumed to use in a period: 100,000 per second.
#[must_use]
pub const fn revisions_in(micros: u64) -> u64 {
    micros / 10
}

/// Returns the revision that stands for a time. It reaches [`EXACT_REVISIONS`] in 2056.
#[must_use]
pub const fn revision_at_time(unix_micros: u64) -> u64 {
    revisions_in(unix_micros.saturating_sub(EPOCH_MICROS))
}

/// Returns the revision that stands for the time `now` in a keyspace that had reached `known` at
/// the time `seen`. Both times are in Unix microseconds.
///
/// Clusters that cannot reach each other share only the clock. If each continues at exactly this
/// revision, without a margin, the later one starts above all that the earlier one has issued.
/// `None` means that the keyspace is ahead of the clock, or that the clock is evidently slow.
#[must_use]
pub fn revision_by_clock(etcd: bool, known: u64, seen: u64, now: u64) -> Option<u64> {
    let at = |time| if etcd && known < EXACT_REVISIONS { revision_at_time(time) } else { time };
    let is_plausible = now > EPOCH_MICROS && seen <= now.saturating_add(LOG_TIME_LEAD_MICROS);
    (is_plausible && known < at(seen.min(now))).then(|| at(now))
}
