//! What deleted rows cost readers, and when that justifies a checkpoint.
//!
//! A scan or a count must *skip* each deleted row in its range, until a checkpoint rewrites the
//! row's partition. The limits on memory and garbage bound the space of such rows, but not their
//! number in one place, such as the head of a queue.
//!
//! Readers therefore count their skips in the layer or the partition that causes them. The rows are
//! removed once the skips have cost as much as the removal will, so it at most doubles the work.
//! All costs are in skips. The counts are only in memory, and never affect a result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::database::Database;

/// Fewer skips cost less than a page of a scan, and are not counted.
pub(super) const SKIPS_MIN: u64 = 32;
/// The cost of a checkpoint's syncs and manifest.
const CHECKPOINT_COST: u64 = 1 << 16;
/// The cost of each row that a checkpoint writes.
const ROW_COST: u64 = 2;
/// The cost of rewriting a partition, apart from its rows.
const REWRITE_COST: u64 = 1 << 14;
/// The bytes that a rewrite copies in the time of one skip.
const BYTES_PER_SKIP: u64 = 16;
/// The fewest deleted keys that justify a checkpoint before any reader has skipped them.
pub(super) const DELETED_KEYS_MIN: u64 = 4_096;

/// The skips that a layer or a partition has caused. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(super) struct SkipCount(Arc<AtomicU64>);

impl SkipCount {
    /// Counts the skips of one step of a read, unless they are few.
    pub(super) fn add(&self, database: &Database, skips: u64) {
        if skips >= SKIPS_MIN {
            self.0.fetch_add(skips, Ordering::Relaxed);
            database.add_skipped_rows(skips);
        }
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Returns the cost of rewriting a partition in a checkpoint that is written anyway.
pub(super) fn rewrite_cost(live_bytes: u64) -> u64 {
    REWRITE_COST + live_bytes / BYTES_PER_SKIP
}

/// Returns the cost of a checkpoint that writes `rows`.
pub(super) fn checkpoint_cost(rows: u64) -> u64 {
    CHECKPOINT_COST + ROW_COST * rows
}
