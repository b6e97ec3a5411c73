//! Membership changes on the leader (Raft paper §6, thesis §4).

use bytes::Bytes;

use crate::error::ChangeError;
use crate::membership::{Membership, MembershipChange};
use crate::output::Event;
use crate::progress::{Progress, Removal};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{EntryKind, LogId, ReplicaId, ReplicationSession, Term, Ticks};

impl Raft {
    /// Starts a change; see [`Raft::change_membership`].
    pub(crate) fn start_change(
        &mut self,
        change: &MembershipChange,
    ) -> Result<Option<LogId>, ChangeError> {
        let Role::Leader(leader) = &self.role else {
            return Err(ChangeError::NotLeader { hint: self.leader() });
        };
        if let Some(transfer) = &leader.transfer {
            return Err(ChangeError::Transferring { to: transfer.to });
        }
        // Until an entry of this term commits, another replica may hold a competing uncommitted
        // change, and the two could lead to disjoint quorums.
        if self.commit < leader.term_start {
            return Err(ChangeError::NothingCommitted);
        }
        let (members, index) = (self.members.current(), self.members.index());
        let leaves = members.is_joint() && *change == MembershipChange::default();
        let is_pending = index > self.commit;
        if is_pending || members.is_joint() && !leaves {
            return Err(ChangeError::Unfinished { index });
        }
        let next = if leaves { members.leave_joint() } else { members.apply_change(change)? };
        for &replica in change.promote.iter().filter(|id| !members.is_voter(**id)) {
            self.check_caught_up(replica)?;
        }
        let differs = next != *members;
        Ok(differs.then(|| self.append_membership(next)))
    }

    /// Whether a member is active and has caught up enough for [`Raft::change_membership`] to
    /// promote it. Always `false` on a non-leader.
    #[must_use]
    pub fn has_caught_up(&self, replica: ReplicaId) -> bool {
        self.is_leader() && self.check_caught_up(replica).is_ok()
    }

    /// Makes this replica the only member without a quorum, so that it commits its whole log,
    /// followed by `command`. Does nothing if it already is the only member, has stopped, or is
    /// installing a snapshot.
    ///
    /// **This loses the committed entries that this replica lacks.** The other members must never
    /// form a quorum again.
    pub fn force_sole_member(&mut self, now: Ticks, command: Option<Bytes>) {
        self.update_time(now);
        let alone = Membership::of_voters([self.me]);
        let is_able =
            self.fault.is_none() && self.installing.is_none() && self.term.next() < Term::LAST;
        if !is_able || *self.members.current() == alone {
            return;
        }
        self.become_follower(self.term.next(), None);
        // The command comes first, so that no crash leaves a sole member without it.
        if let Some(command) = command {
            self.append_as_leader(EntryKind::Command, command, 0);
        }
        let index = self.append_as_leader(EntryKind::Membership, alone.encode(), 0).index;
        self.members.push(index, alone);
        self.out.events.push(Event::Membership { index });
        self.start_election();
        self.check();
    }

    /// Checks that promoting the replica would not stall commits (thesis §4.2.1).
    fn check_caught_up(&self, replica: ReplicaId) -> Result<(), ChangeError> {
        let Role::Leader(leader) = &self.role else { return Ok(()) };
        let active = |it: &&Progress| it.is_active(self.now, self.config.election_max);
        let Some(progress) = leader.progress.get(&replica).filter(active) else {
            return Err(ChangeError::Silent(replica));
        };
        let (matched, last) = (progress.matched, self.log.last().index);
        match progress.has_caught_up(last) {
            true => Ok(()),
            false => Err(ChangeError::Behind { replica, matched, last }),
        }
    }

    /// Appends a membership, which takes effect immediately.
    fn append_membership(&mut self, membership: Membership) -> LogId {
        let id = self.append_as_leader(EntryKind::Membership, membership.encode(), 0);
        self.members.push(id.index, membership);
        self.out.events.push(Event::Membership { index: id.index });
        self.track_members();
        // The new quorum may already cover pending entries and reads.
        self.maybe_commit();
        self.confirm_rounds();
        id
    }

    /// Creates progress for new members and marks removed ones, which stay tracked until they learn
    /// of their removal or become inactive.
    pub(crate) fn track_members(&mut self) {
        let (index, next) = (self.members.index(), self.log.last().index.next());
        let (members, me, now) = (self.members.current(), self.me.id, self.now);
        let removal = Removal { index, announced: None };
        let removed = self.members.removed().map(|replica| (replica, Some(removal)));
        let wanted = members.replicas().map(|replica| (replica, None)).chain(removed);
        let Role::Leader(leader) = &mut self.role else { return };
        for (peer, removal) in wanted.filter(|(peer, _)| peer.id != me) {
            // A re-added member gets a new session, so that responses from before its removal are
            // ignored.
            let known = leader.progress.get_mut(&peer.id);
            let known = known.filter(|known| removal.is_some() || known.removal.is_none());
            if let Some(known) = known {
                known.removal = known.removal.or(removal);
                continue;
            }
            leader.sessions += 1;
            let session = ReplicationSession { term: self.term, counter: leader.sessions };
            let progress = Progress { removal, ..Progress::new(peer, session, next, now) };
            leader.progress.insert(peer.id, progress);
        }
    }

    /// Stops tracking removed members that know of their removal or are inactive.
    pub(crate) fn untrack_removed(&mut self) {
        let (commit, now, span) = (self.commit, self.now, self.config.election_max);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.progress.retain(|_, progress| !progress.can_be_untracked(commit, now, span));
    }

    /// Advances a change whose last entry has committed: leaves the joint configuration, or
    /// transfers leadership if this replica is no longer a voter.
    pub(crate) fn continue_change(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let members = self.members.current();
        let leaves = members.is_joint() && members.leaves_by_itself();
        if !leaves && members.is_voter(self.me.id) {
            return;
        }
        // The log must not grow during a transfer; the next leader continues the change.
        if leader.transfer.is_some() || self.members.index().max(leader.term_start) > self.commit {
            return;
        }
        if leaves {
            let next = members.leave_joint();
            self.append_membership(next);
            return;
        }
        let voters = leader.progress.values().filter(|it| members.is_voter(it.peer.id));
        let transferee =
            voters.max_by_key(|progress| progress.matched).map(|progress| progress.peer.id);
        if transferee.is_none_or(|transferee| self.start_transfer(transferee, false).is_err()) {
            self.become_follower(self.term, None);
        }
    }
}
