//! Computes the configurations that a membership change goes through (Raft paper §6).

use std::collections::BTreeSet;

use thiserror::Error;

use super::Membership;
use crate::types::{NodeId, Replica, ReplicaId};

/// An atomic membership change. Parts that already hold are ignored, so it is safe to retry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MembershipChange {
    /// Replicas to add. They begin as learners, which receive the log and do not vote.
    pub add: Vec<Replica>,
    /// Learners to promote. They must have caught up with the log.
    pub promote: Vec<ReplicaId>,
    /// Voters to demote to learners.
    pub demote: Vec<ReplicaId>,
    /// Members to remove. Their ids are never used again.
    pub remove: Vec<ReplicaId>,
}

/// Why a change is invalid for the current membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error)]
pub enum InvalidConfChange {
    /// A replica id or node id is zero.
    #[error("replica and node ids must be positive, got {} on {}", .0.id, .0.node)]
    Zero(Replica),
    /// Two parts of the change name the same replica.
    #[error("{0} is named twice in one change")]
    Twice(ReplicaId),
    /// A replica to be promoted or demoted is not a member.
    #[error("{0} is not a member of the group")]
    Stranger(ReplicaId),
    /// The replica already exists on another node.
    #[error("{replica} is on {node}, and a replica never changes its node")]
    OtherNode {
        /// The replica.
        replica: ReplicaId,
        /// Its node.
        node: NodeId,
    },
    /// The change would remove all voters.
    #[error("no voter would remain")]
    NoVoter,
}

impl MembershipChange {
    fn named(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        let others = [&self.promote, &self.demote, &self.remove];
        let added = self.add.iter().map(|replica| replica.id);
        added.chain(others.into_iter().flatten().copied())
    }
}

impl Membership {
    /// Applies a change to a non-joint membership. If the voters change, the result is joint and
    /// must be followed by [`Membership::leave_joint`].
    pub(crate) fn apply_change(
        &self,
        change: &MembershipChange,
    ) -> Result<Self, InvalidConfChange> {
        assert!(!self.is_joint(), "{self} is joint and cannot be changed");
        let mut seen = BTreeSet::new();
        if let Some(twice) = change.named().find(|id| !seen.insert(*id)) {
            return Err(InvalidConfChange::Twice(twice));
        }
        let mut roles = change.promote.iter().chain(&change.demote);
        if let Some(&unknown) = roles.find(|id| !self.contains(**id)) {
            return Err(InvalidConfChange::Stranger(unknown));
        }
        let mut next = self.clone();
        for &replica in &change.add {
            if replica.id.0 == 0 || replica.node.0 == 0 {
                return Err(InvalidConfChange::Zero(replica));
            }
            match self.node_of(replica.id) {
                None => {
                    next.learners.insert(replica.id);
                    next.nodes.insert(replica.id, replica.node);
                }
                Some(node) if node == replica.node => {}
                Some(node) => {
                    return Err(InvalidConfChange::OtherNode { replica: replica.id, node });
                }
            }
        }
        for id in &change.promote {
            next.learners.remove(id);
            next.voters.insert(*id);
        }
        for id in &change.demote {
            if next.voters.remove(id) {
                next.learners_next.insert(*id);
            }
        }
        for id in &change.remove {
            next.voters.remove(id);
            next.learners.remove(id);
        }
        if next.voters.is_empty() {
            return Err(InvalidConfChange::NoVoter);
        }
        if next.voters != self.voters {
            next.voters_outgoing = self.voters.clone();
            next.auto_leave = true;
        }
        Ok(next.without_removed())
    }

    /// Returns the configuration that follows this joint one.
    pub(crate) fn leave_joint(&self) -> Self {
        let mut next = self.clone();
        next.learners.append(&mut next.learners_next);
        next.voters_outgoing.clear();
        next.auto_leave = false;
        next.without_removed()
    }

    /// Drops the nodes of replicas that no longer have a role.
    fn without_removed(mut self) -> Self {
        let Self { voters, voters_outgoing, learners, .. } = &self;
        let sets = [voters, voters_outgoing, learners];
        let gone = |id: &&ReplicaId| !sets.iter().any(|set| set.contains(id));
        let gone: Vec<_> = self.nodes.keys().filter(gone).copied().collect();
        for id in gone {
            self.nodes.remove(&id);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quorum::reached;

    fn replica(id: u64) -> Replica {
        Replica::new(ReplicaId(id), NodeId(id))
    }

    fn ids(ids: &[u64]) -> Vec<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn change(add: &[u64], promote: &[u64], demote: &[u64], remove: &[u64]) -> MembershipChange {
        MembershipChange {
            add: add.iter().copied().map(replica).collect(),
            promote: ids(promote),
            demote: ids(demote),
            remove: ids(remove),
        }
    }

    fn three() -> Membership {
        Membership::of_voters([1, 2, 3].map(replica))
    }

    #[test]
    fn other_voters_need_a_joint_configuration_and_learners_none() {
        let with_learner = three().apply_change(&change(&[4], &[], &[], &[])).unwrap();
        assert_eq!(with_learner.to_string(), "voters=r1,r2,r3 learners=r4");
        let joint = with_learner.apply_change(&change(&[5], &[4], &[2], &[3])).unwrap();
        assert_eq!(
            joint.to_string(),
            "voters=r1,r4 outgoing=r1,r2,r3 learners=r5 next=r2 auto-leave"
        );
        assert_eq!(Membership::decode(&joint.encode()), Ok(joint.clone()));
        let simple = joint.leave_joint();
        assert_eq!(simple.to_string(), "voters=r1,r4 learners=r2,r5");
        assert_eq!(simple.node_of(ReplicaId(3)), None);
        assert_eq!(Membership::decode(&simple.encode()), Ok(simple));
    }

    #[test]
    fn what_is_so_already_changes_nothing() {
        let members = three().apply_change(&change(&[4], &[], &[], &[])).unwrap();
        for again in [
            change(&[4], &[], &[], &[]),
            change(&[1], &[], &[], &[]),
            change(&[], &[2], &[], &[]),
            change(&[], &[], &[4], &[]),
            change(&[], &[], &[], &[9]),
            MembershipChange::default(),
        ] {
            assert_eq!(members.apply_change(&again).as_ref(), Ok(&members), "{again:?}");
        }
    }

    #[test]
    fn a_change_that_does_not_fit_is_refused_with_its_reason() {
        let refused = |change| three().apply_change(&change).unwrap_err();
        assert_eq!(refused(change(&[0], &[], &[], &[])), InvalidConfChange::Zero(replica(0)));
        assert_eq!(refused(change(&[4], &[], &[], &[4])), InvalidConfChange::Twice(ReplicaId(4)));
        assert_eq!(refused(change(&[4], &[4], &[], &[])), InvalidConfChange::Twice(ReplicaId(4)));
        assert_eq!(refused(change(&[], &[4], &[], &[])), InvalidConfChange::Stranger(ReplicaId(4)));
        assert_eq!(refused(change(&[], &[], &[4], &[])), InvalidConfChange::Stranger(ReplicaId(4)));
        assert_eq!(refused(change(&[], &[], &[1], &[2, 3])), InvalidConfChange::NoVoter);
        let moved = Replica::new(ReplicaId(1), NodeId(7));
        let elsewhere = MembershipChange { add: vec![moved], ..MembershipChange::default() };
        let error = InvalidConfChange::OtherNode { replica: ReplicaId(1), node: NodeId(1) };
        assert_eq!(refused(elsewhere), error);
    }

    proptest! {
        /// Quorums of successive memberships always intersect, so two leaders cannot both commit.
        #[test]
        fn quorums_of_successive_memberships_meet(
            first in prop::collection::btree_set(1u64..7, 1..6),
            learners in prop::collection::btree_set(1u64..7, 0..4),
            steps in prop::collection::vec((0usize..4, 1u64..7), 1..6),
            yes in prop::collection::btree_set(1u64..7, 0..7),
        ) {
            let learners: Vec<_> = learners.difference(&first).copied().collect();
            let before = Membership::of_voters(first.into_iter().map(replica));
            let add_learners = super::tests::change(&learners, &[], &[], &[]);
            let before = before.apply_change(&add_learners).unwrap();
            let mut change = MembershipChange::default();
            let mut seen = BTreeSet::new();
            for (part, id) in steps {
                match part {
                    _ if !seen.insert(id) => {}
                    0 => change.add.push(replica(id)),
                    1 => change.promote.push(ReplicaId(id)),
                    2 => change.demote.push(ReplicaId(id)),
                    _ => change.remove.push(ReplicaId(id)),
                }
            }
            // Only members can change their role.
            change.promote.retain(|id| before.contains(*id));
            change.demote.retain(|id| before.contains(*id));
            let Ok(after) = before.apply_change(&change) else { return Ok(()) };
            let last = if after.is_joint() { after.leave_joint() } else { after.clone() };
            prop_assert!(!last.is_joint() && last.incoming() == after.incoming());
            // Compare with the change applied to each replica separately.
            for id in (1..7).map(ReplicaId) {
                let added = change.add.contains(&replica(id.0));
                let member = (before.contains(id) || added) && !change.remove.contains(&id);
                let votes = before.is_voter(id) || change.promote.contains(&id);
                let votes = member && votes && !change.demote.contains(&id);
                prop_assert_eq!((last.contains(id), last.is_voter(id)), (member, votes));
            }
            let decided = |members: &Membership, yes: &dyn Fn(ReplicaId) -> bool| {
                reached(members, |voter| u64::from(yes(voter))) == 1
            };
            let (some, others) = (|id: ReplicaId| yes.contains(&id.0), |id: ReplicaId| {
                !yes.contains(&id.0)
            });
            for (one, next) in [(&before, &after), (&after, &last)] {
                prop_assert!(!(decided(one, &some) && decided(next, &others)), "{one}, {next}");
                prop_assert!(!(decided(one, &others) && decided(next, &some)), "{one}, {next}");
            }
        }
    }
}
