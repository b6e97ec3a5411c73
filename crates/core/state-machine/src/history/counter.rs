//! The revisions of an etcd keyspace that was created at cluster version 7 or later.
//!
//! Each entry that changes a key takes the next revision. The counter never exceeds the log index,
//! so an index remains an upper bound on revisions, as recoveries and forced drops assume.

use crate::log_time::LogTime;

/// Numbers the changes of a shard without gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionCounter {
    /// The current revision.
    pub last: u64,
    /// The commit time of the last change; 0 if there was none.
    pub time: LogTime,
    /// Earlier revisions lack changes, although the state at the last of them may be readable.
    pub watchable: u64,
}

impl RevisionCounter {
    /// Skips to `revision`, unless the counter has reached it.
    pub(crate) fn raise(&mut self, revision: u64) {
        self.last = self.last.max(revision);
    }

    /// Records that the changes up to `revision` are not all in the history.
    pub(crate) fn forget(&mut self, revision: u64) {
        self.watchable = self.watchable.max(revision + 1);
    }
}
