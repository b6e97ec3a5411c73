//! Leaderships that an operator placed on this node. Leader balancing leaves them alone.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_admission::Budget;
use quorate_raft::{GroupId, Term};

/// The limit on transfers being prepared at once. Each one polls the engine's status.
const TRANSFERS_MAX: u64 = 16;

/// The state of operator-requested leader transfers.
#[derive(Debug)]
pub struct PinnedLeaders {
    /// Limits the transfers that this node prepares as leader.
    pub permits: Budget,
    /// The term for which each leadership is pinned.
    pinned: Mutex<BTreeMap<GroupId, Term>>,
}

impl Default for PinnedLeaders {
    fn default() -> Self {
        Self { permits: Budget::new(TRANSFERS_MAX), pinned: Mutex::default() }
    }
}

impl PinnedLeaders {
    /// Pins the group's leadership to this node. The pin ends with the term, so it is not
    /// persisted.
    pub fn pin(&self, group: GroupId, term: Term) {
        self.pinned.lock().insert(group, term);
    }

    /// Ends all pins, when a fault begins that the operator could not have known of.
    pub fn clear(&self) {
        self.pinned.lock().clear();
    }

    /// Whether the group's leadership is pinned to this node in this term.
    #[must_use]
    pub fn is_pinned(&self, group: GroupId, term: Term) -> bool {
        self.pinned.lock().get(&group) == Some(&term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_ends_with_its_term() {
        let transfers = PinnedLeaders::default();
        let (group, term) = (GroupId(2), Term(5));
        transfers.pin(group, term);
        assert!(transfers.is_pinned(group, term));
        assert!(!transfers.is_pinned(group, Term(6)) && !transfers.is_pinned(GroupId(1), term));
        transfers.pin(group, Term(6));
        assert!(!transfers.is_pinned(group, term));
    }
}
