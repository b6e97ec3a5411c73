//! Counters for progress reports.

use parking_lot::Mutex;

/// The amount that has been copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The rows of scans.
    pub rows: u64,
    /// The events of windows.
    pub changes: u64,
    /// The size of their keys and values.
    pub bytes: u64,
}

/// Counts that several tasks share.
#[derive(Debug, Default)]
pub struct Progress(Mutex<Counts>);

impl Progress {
    /// Returns the totals.
    pub fn get(&self) -> Counts {
        *self.0.lock()
    }

    /// Adds to the totals.
    pub fn add(&self, counts: Counts) {
        let mut total = self.0.lock();
        total.rows += counts.rows;
        total.changes += counts.changes;
        total.bytes += counts.bytes;
    }
}
