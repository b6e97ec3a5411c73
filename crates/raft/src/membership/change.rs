//! Changes of a membership, and the joint configuration in between (Raft paper §6).

use std::collections::BTreeSet;

use thiserror::Error;

use super::Membership;
use crate::types::{NodeId, Replica, ReplicaId};

/// A change of the members of a group, made as a whole: no part of it is ever in force without the
/// others. What is so already is left as it is, so a change may be asked for again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MembershipChange {
    /// Replicas to add. They begin as learners, which receive the log and do not vote.
    pub add: Vec<Replica>,
    /// Learners that should vote. They must have caught up with the log.
    pub promote: Vec<ReplicaId>,
    /// Voters that should be learners.
    pub demote: Vec<ReplicaId>,
    /// Members to remove. Their ids are never used again.
    pub remove: Vec<ReplicaId>,
}

/// Why a change does not fit the members of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error)]
pub enum MisfitError {
    /// Replicas and nodes are numbered from 1.
    #[error("a replica and its node have numbers above 0, not {} on {}", .0.id, .0.node)]
    Zero(Replica),
    /// Two parts of the change name the same replica.
    #[error("{0} is named twice in one change")]
    Twice(ReplicaId),
    /// A replica that is to get another role is not a member.
    #[error("{0} is not a member of the group")]
    Stranger(ReplicaId),
    /// A replica does not move: another node gets another replica.
    #[error("{replica} is on {node}, and a replica never changes its node")]
    OtherNode {
        /// The replica.
        replica: ReplicaId,
        /// Its node.
        node: NodeId,
    },
    /// The group could decide nothing any longer.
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
    /// This membership, which is not joint, with a change made. The result is joint if other
    /// replicas vote than before, and is then to be followed by what [`Membership::left`] returns.
    pub(crate) fn changed(&self, change: &MembershipChange) -> Result<Self, MisfitError> {
        assert!(!self.is_joint(), "{self} is joint and cannot be changed");
        let mut seen = BTreeSet::new();
        if let Some(twice) = change.named().find(|id| !seen.insert(*id)) {
            return Err(MisfitError::Twice(twice));
        }
        let mut roles = change.promote.iter().chain(&change.demote);
        if let Some(&stranger) = roles.find(|id| !self.contains(**id)) {
            return Err(MisfitError::Stranger(stranger));
        }
        let mut next = self.clone();
        for &replica in &change.add {
            if replica.id.0 == 0 || replica.node.0 == 0 {
                return Err(MisfitError::Zero(replica));
            }
            match self.node_of(replica.id) {
                None => {
                    next.learners.insert(replica.id);
                    next.nodes.insert(replica.id, replica.node);
                }
                Some(node) if node == replica.node => {}
                Some(node) => return Err(MisfitError::OtherNode { replica: replica.id, node }),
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
            return Err(MisfitError::NoVoter);
        }
        if next.voters != self.voters {
            next.voters_outgoing = self.voters.clone();
            next.auto_leave = true;
        }
        Ok(next.without_strangers())
    }

    /// What follows a joint configuration: the outgoing voters lose their votes.
    pub(crate) fn left(&self) -> Self {
        let mut next = self.clone();
        next.learners.append(&mut next.learners_next);
        next.voters_outgoing.clear();
        next.auto_leave = false;
        next.without_strangers()
    }

    /// Forgets the nodes of replicas that have no role any longer.
    fn without_strangers(mut self) -> Self {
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
        let with_learner = three().changed(&change(&[4], &[], &[], &[])).unwrap();
        assert_eq!(with_learner.to_string(), "voters=r1,r2,r3 learners=r4");
        let joint = with_learner.changed(&change(&[5], &[4], &[2], &[3])).unwrap();
        assert_eq!(
            joint.to_string(),
            "voters=r1,r4 outgoing=r1,r2,r3 learners=r5 next=r2 auto-leave"
        );
        assert_eq!(Membership::decode(&joint.encode()), Ok(joint.clone()));
        let left = joint.left();
        assert_eq!(left.to_string(), "voters=r1,r4 learners=r2,r5");
        assert_eq!(left.node_of(ReplicaId(3)), None);
        assert_eq!(Membership::decode(&left.encode()), Ok(left));
    }

    #[test]
    fn what_is_so_already_changes_nothing() {
        let members = three().changed(&change(&[4], &[], &[], &[])).unwrap();
        for again in [
            change(&[4], &[], &[], &[]),
            change(&[1], &[], &[], &[]),
            change(&[], &[2], &[], &[]),
            change(&[], &[], &[4], &[]),
            change(&[], &[], &[], &[9]),
            MembershipChange::default(),
        ] {
            assert_eq!(members.changed(&again).as_ref(), Ok(&members), "{again:?}");
        }
    }

    #[test]
    fn a_change_that_does_not_fit_is_refused_with_its_reason() {
        let refused = |change| three().changed(&change).unwrap_err();
        assert_eq!(refused(change(&[0], &[], &[], &[])), MisfitError::Zero(replica(0)));
        assert_eq!(refused(change(&[4], &[], &[], &[4])), MisfitError::Twice(ReplicaId(4)));
        assert_eq!(refused(change(&[4], &[4], &[], &[])), MisfitError::Twice(ReplicaId(4)));
        assert_eq!(refused(change(&[], &[4], &[], &[])), MisfitError::Stranger(ReplicaId(4)));
        assert_eq!(refused(change(&[], &[], &[4], &[])), MisfitError::Stranger(ReplicaId(4)));
        assert_eq!(refused(change(&[], &[], &[1], &[2, 3])), MisfitError::NoVoter);
        let moved = Replica::new(ReplicaId(1), NodeId(7));
        let elsewhere = MembershipChange { add: vec![moved], ..MembershipChange::default() };
        let error = MisfitError::OtherNode { replica: ReplicaId(1), node: NodeId(1) };
        assert_eq!(refused(elsewhere), error);
    }

    proptest! {
        /// Whatever a change does, no two quorums of successive memberships miss each other: then a
        /// leader of the one and a leader of the other cannot both commit.
        #[test]
        fn quorums_of_successive_memberships_meet(
            first in prop::collection::btree_set(1u64..7, 1..6),
            learners in prop::collection::btree_set(1u64..7, 0..4),
            steps in prop::collection::vec((0usize..4, 1u64..7), 1..6),
            yes in prop::collection::btree_set(1u64..7, 0..7),
        ) {
            let learners: Vec<_> = learners.difference(&first).copied().collect();
            let before = Membership::of_voters(first.into_iter().map(replica));
            let before = before.changed(&super::tests::change(&learners, &[], &[], &[])).unwrap();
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
            // Strangers have no role to change.
            change.promote.retain(|id| before.contains(*id));
            change.demote.retain(|id| before.contains(*id));
            let Ok(after) = before.changed(&change) else { return Ok(()) };
            let last = if after.is_joint() { after.left() } else { after.clone() };
            prop_assert!(!last.is_joint() && last.incoming() == after.incoming());
            // The same change, made for each replica by itself.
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
