//! What apply tells the task that ends leases, so that it need not poll the rows.

use std::collections::BTreeSet;

/// The most leases to remember of each kind. On a follower, nothing takes them.
const HINTS_MAX: usize = 4_096;

/// The changes to leases since the hints were last taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseHints {
    /// The deadlines, in Unix milliseconds, and ids of new leases and of those left ending.
    pub deadlines: BTreeSet<(u64, u64)>,
    /// Leases that gained keys in this shard, and are not stored in it.
    pub attached: BTreeSet<u64>,
    /// Whether the other fields are incomplete, so that the rows must be read again.
    pub rescan: bool,
}

impl LeaseHints {
    /// Adds later hints, and returns whether a task that was told of the earlier ones must wake.
    pub fn merge(&mut self, later: Self) -> bool {
        let urgency = |it: &Self| (it.deadlines.is_empty(), it.attached.is_empty(), it.rescan);
        let before = urgency(self);
        self.rescan |= later.rescan;
        later.deadlines.into_iter().for_each(|(deadline, id)| self.note_deadline(deadline, id));
        later.attached.into_iter().for_each(|id| self.note_attached(id));
        urgency(self) != before
    }

    pub(crate) fn note_deadline(&mut self, deadline_ms: u64, id: u64) {
        self.deadlines.insert((deadline_ms, id));
        self.limit();
    }

    pub(crate) fn note_attached(&mut self, id: u64) {
        self.attached.insert(id);
        self.limit();
    }

    fn limit(&mut self) {
        if self.rescan || self.deadlines.len().max(self.attached.len()) > HINTS_MAX {
            *self = Self { rescan: true, ..Self::default() };
        }
    }
}
