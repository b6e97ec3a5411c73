//! The current membership and the earlier ones that a log truncation could restore.

use std::collections::VecDeque;

use crate::membership::Membership;
use crate::types::{Index, Replica, ReplicaId};

/// Memberships in log order. The last one is in effect, committed or not (Raft paper §6). The first
/// is at or before the applied index, so it is never truncated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MembershipHistory {
    history: VecDeque<(Index, Membership)>,
    current: Membership,
}

impl MembershipHistory {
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

    /// The index of the current membership's entry, or of the checkpoint that it was restored from.
    pub(crate) fn index(&self) -> Index {
        self.history.back().map_or(Index(0), |known| known.0)
    }

    /// Replicas whose removal has not been applied yet.
    pub(crate) fn removed(&self) -> impl Iterator<Item = Replica> + '_ {
        let earlier = self.history.iter().flat_map(|known| known.1.replicas());
        earlier.filter(|replica| !self.current.contains(replica.id))
    }

    /// Whether the replica may campaign: it is a voter, or was one before an uncommitted change. A
    /// removed voter may be the only replica that can complete the change (thesis §4.2.2).
    pub(crate) fn is_promotable(&self, replica: ReplicaId, commit: Index) -> bool {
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
    /// the membership that is in effect again, if it changed.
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

    /// Drops the memberships superseded at or before `applied`, which no truncation can restore.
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
        let mut members = MembershipHistory::new(Index(3), of(&[1]));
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
        MembershipHistory::new(Index(3), of(&[1])).check(Index(2));
    }

    #[test]
    fn a_removed_voter_may_lead_until_its_removal_is_committed() {
        let mut members = MembershipHistory::new(Index(3), of(&[1, 2]));
        members.push(Index(5), of(&[2, 3]));
        members.push(Index(8), of(&[3]));
        let is_promotable =
            |commit| [1, 2, 3].map(|id| members.is_promotable(ReplicaId(id), Index(commit)));
        assert_eq!(is_promotable(4), [true, true, true]);
        assert_eq!(is_promotable(5), [false, true, true]);
        assert_eq!(is_promotable(8), [false, false, true]);
        let removed: Vec<_> = members.removed().map(|replica| replica.id.0).collect();
        assert_eq!(removed, [1, 2, 2]);
    }
}
