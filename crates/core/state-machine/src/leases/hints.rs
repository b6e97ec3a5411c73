//! What apply tells the task that ends leases, so that it need not poll the rows.

use std::collections::BTreeSet;

/// The most ids to remember. On a follower, nothing takes them.
const ATTACHED_MAX: usize = 4_096;

/// The changes to leases since the hints were last taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseHints {
    /// The earliest deadline of a new lease in Unix milliseconds, or 0 if a lease was left ending.
    pub earliest_deadline_ms: Option<u64>,
    /// Leases that gained keys in this shard, and are not stored in it.
    pub attached: BTreeSet<u64>,
    /// Whether the other fields are incomplete, so that the rows must be read again.
    pub rescan: bool,
}

impl LeaseHints {
    /// Adds later hints, and returns whether a task that was told of the earlier ones must wake.
    pub fn merge(&mut self, later: Self) -> bool {
        let urgency = |it: &Self| (it.earliest_deadline_ms, it.attached.is_empty(), it.rescan);
        let before = urgency(self);
        self.rescan |= later.rescan;
        later.earliest_deadline_ms.into_iter().for_each(|deadline| self.note_deadline(deadline));
        later.attached.into_iter().for_each(|id| self.note_attached(id));
        urgency(self) != before
    }

    pub(crate) fn note_deadline(&mut self, deadline_ms: u64) {
        let earliest = self.earliest_deadline_ms.get_or_insert(deadline_ms);
        *earliest = deadline_ms.min(*earliest);
    }

    pub(crate) fn note_attached(&mut self, id: u64) {
        self.rescan |= self.attached.len() >= ATTACHED_MAX;
        if self.rescan {
            self.attached.clear();
        } else {
            self.attached.insert(id);
        }
    }
}
