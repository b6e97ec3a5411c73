//! The scale on which restores, standbys and recoveries raise the revisions of an etcd keyspace.
//!
//! Other keyspaces follow the Unix time in microseconds, which has 16 digits.

/// From here on, JSON libraries that write 14 digits, such as Lua's, round a revision.
pub const EXACT_REVISIONS: u64 = 100_000_000_000_000;

/// The start of 2025, in Unix microseconds.
const EPOCH_MICROS: u64 = 1_735_689_600_000_000;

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
