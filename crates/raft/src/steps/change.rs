//! Changes of the members at the leader (Raft paper §6, thesis §4).

use quorate_bugs::Bug;

use crate::error::ChangeError;
use crate::membership::{Membership, MembershipChange};
use crate::output::Event;
use crate::progress::{Progress, Removal};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{EntryKind, LogId, ReplicaId, ReplicationSession};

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
        // Until then our log may hold a change of which a quorum knows nothing, and a quorum may
        // hold another one: from both sides, single steps could lead to quorums that never meet.
        if self.commit < leader.term_start {
            return Err(ChangeError::NothingCommitted);
        }
        let (members, index) = (self.members.current(), self.members.index());
        let leaves = members.is_joint() && *change == MembershipChange::default();
        let is_open = index > self.commit && !self.config.bugs.is(Bug::ChangesTwiceAtOnce);
        if is_open || members.is_joint() && !leaves {
            return Err(ChangeError::Unfinished { index });
        }
        let next = if leaves { members.left() } else { members.changed(change)? };
        for &replica in change.promote.iter().filter(|id| !members.is_voter(**id)) {
            self.check_caught_up(replica)?;
        }
        let differs = next != *members;
        Ok(differs.then(|| self.append_membership(next)))
    }

    /// At the leader: whether a member answers and holds the log as well as a voter does, so that
    /// [`Raft::change_membership`] would promote it. False at other roles.
    #[must_use]
    pub fn has_caught_up(&self, replica: ReplicaId) -> bool {
        self.is_leader() && self.check_caught_up(replica).is_ok()
    }

    /// A voter that is silent, or lacks much of the log, would hold up every commit that needs it
    /// (thesis §4.2.1).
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

    /// Appends a membership, which is in force from now on.
    fn append_membership(&mut self, membership: Membership) -> LogId {
        let id = self.append_own(EntryKind::Membership, membership.encode(), 0);
        self.members.push(id.index, membership);
        self.out.events.push(Event::Membership { index: id.index });
        self.track_members();
        // What waited for a replica that is no longer asked may be decided now.
        self.count_commit();
        self.count_rounds();
        id
    }

    /// Begins to keep the progress of all members. Removed ones keep theirs until they know it, or
    /// do not answer.
    pub(crate) fn track_members(&mut self) {
        let (index, next) = (self.members.index(), self.log.last().index.next());
        let (members, me, now) = (self.members.current(), self.me.id, self.now);
        let removal = Removal { index, announced: None };
        let removed = self.members.removed().map(|replica| (replica, Some(removal)));
        let wanted = members.replicas().map(|replica| (replica, None)).chain(removed);
        let Role::Leader(leader) = &mut self.role else { return };
        for (peer, removal) in wanted.filter(|(peer, _)| peer.id != me) {
            // One that comes back has a new session: answers from before its removal are no longer
            // about what it holds.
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

    /// Ends the progress of removed members that know of their removal, or answer nothing.
    pub(crate) fn forget_removed(&mut self) {
        let (commit, now, span) = (self.commit, self.now, self.config.election_max);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.progress.retain(|_, progress| !progress.is_dismissed(commit, now, span));
    }

    /// Continues a change once its last step is committed: leaves a joint configuration, or, if
    /// this replica votes no longer, hands the leadership over.
    pub(crate) fn continue_change(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let members = self.members.current();
        let leaves = members.is_joint() && members.leaves_by_itself();
        if !leaves && members.is_voter(self.me.id) {
            return;
        }
        // During a transfer the log must not grow; the heir continues the change.
        if leader.transfer.is_some() || self.members.index().max(leader.term_start) > self.commit {
            return;
        }
        if leaves {
            let next = members.left();
            self.append_membership(next);
            return;
        }
        let voters = leader.progress.values().filter(|it| members.is_voter(it.peer.id));
        let heir = voters.max_by_key(|progress| progress.matched).map(|progress| progress.peer.id);
        if heir.is_none_or(|heir| self.start_transfer(heir).is_err()) {
            self.become_follower(self.term, None);
        }
    }
}
