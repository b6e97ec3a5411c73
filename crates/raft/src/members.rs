//! The membership in force, and the earlier ones that a truncation would bring back.

use std::collections::VecDeque;

use crate::membership::Membership;
use crate::types::{Index, Replica, ReplicaId};

/// Memberships by the index of their entry, ascending. A membership is in force as soon as its
/// entry is in the log, committed or not (Raft paper §6), so the last one is in force. The first is
/// of some index at or before `applied`, which is never truncated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Members {
    history: VecDeque<(Index, Membership)>,
    current: Membership,
}

impl Members {
    pub(crate) fn new(index: Index, membership: Membership) -> Self {
        Self { history: VecDeque::new(), current: membership.clone() }.with(index, membership)
    }

    fn with(mut self, index: Index, membership: Membership) -> Self {
        self.push(index, membership);
        self
    }

    pub(crate) fn current(&self) -> &Membership {
        &self.current
    }

    /// The index of the entry that holds the membership in force; for the first one the position
    /// that it is known from.
    pub(crate) fn index(&self) -> Index {
        self.history.back().map_or(Index(0), |known| known.0)
    }

    /// Replicas that the membership in force has removed, as far as a truncation could bring them
    /// back or their removal is not applied yet.
    pub(crate) fn removed(&self) -> impl Iterator<Item = Replica> + '_ {
        let earlier = self.history.iter().flat_map(|known| known.1.replicas());
        earlier.filter(|replica| !self.current.contains(replica.id))
    }

    /// Whether this replica votes, or did before a change that is not committed. It may be the only
    /// one that can complete the change, so it stands for election even if the change removes it
    /// (thesis §4.2.2).
    pub(crate) fn may_lead(&self, replica: ReplicaId, commit: Index) -> bool {
        let ended = |at: usize| self.history.get(at + 1).is_some_and(|next| next.0 <= commit);
        let mut known = self.history.iter().enumerate().filter(|(at, _)| !ended(*at));
        known.any(|(_, (_, members))| members.is_voter(replica))
    }

    /// Adds the membership of an appended entry.
    pub(crate) fn push(&mut self, index: Index, membership: Membership) {
        self.current = membership.clone();
        self.history.push_back((index, membership));
    }

    /// Drops the memberships of truncated entries, those at or after `from`. Returns the index of
    /// the membership that is in force again, if it changed.
    pub(crate) fn truncate_from(&mut self, from: Index) -> Option<Index> {
        let before = self.history.len();
        while self.history.len() > 1 && self.history.back().is_some_and(|known| known.0 >= from) {
            self.history.pop_back();
        }
        if self.history.len() == before {
            return None;
        }
        let (index, membership) = self.history.back()?;
        self.current = membership.clone();
        Some(*index)
    }

    /// Drops the memberships that no truncation can bring back: nothing through `applied` is
    /// truncated.
    pub(crate) fn prune(&mut self, applied: Index) {
        while self.history.get(1).is_some_and(|known| known.0 <= applied) {
            self.history.pop_front();
        }
    }

    /// Asserts the invariants of the type.
    pub(crate) fn check(&self, applied: Index) {
        let indexes: Vec<_> = self.history.iter().map(|known| known.0).collect();
        assert!(indexes.is_sorted(), "memberships out of order: {indexes:?}");
        assert!(indexes[0] <= applied, "the oldest membership {indexes:?} is above {applied}");
        assert_eq!(self.history.back().map(|known| &known.1), Some(&self.current));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn of(ids: &[u64]) -> Membership {
        Membership::of_voters(ids.iter().map(|&id| Replica::new(ReplicaId(id), NodeId(id))))
    }

    #[test]
    fn truncation_brings_the_membership_before_back() {
        let mut members = Members::new(Index(3), of(&[1]));
        members.push(Index(5), of(&[1, 2]));
        members.push(Index(8), of(&[1, 2, 3]));
        assert_eq!(members.truncate_from(Index(9)), None);
        assert_eq!(members.truncate_from(Index(8)), Some(Index(5)));
        assert_eq!(members.current(), &of(&[1, 2]));
        members.prune(Index(5));
        assert_eq!(members.truncate_from(Index(6)), None);
        assert_eq!(members.current(), &of(&[1, 2]));
        members.check(Index(5));
    }

    #[test]
    #[should_panic(expected = "the oldest membership")]
    fn the_check_finds_that_the_applied_membership_is_missing() {
        Members::new(Index(3), of(&[1])).check(Index(2));
    }

    #[test]
    fn a_removed_voter_may_lead_until_its_removal_is_committed() {
        let mut members = Members::new(Index(3), of(&[1, 2]));
        members.push(Index(5), of(&[2, 3]));
        members.push(Index(8), of(&[3]));
        let may_lead = |commit| [1, 2, 3].map(|id| members.may_lead(ReplicaId(id), Index(commit)));
        assert_eq!(may_lead(4), [true, true, true]);
        assert_eq!(may_lead(5), [false, true, true]);
        assert_eq!(may_lead(8), [false, false, true]);
        let removed: Vec<_> = members.removed().map(|replica| replica.id.0).collect();
        assert_eq!(removed, [1, 2, 2]);
    }
}
