//! Leadership transfer (Raft thesis §3.10).

use crate::error::TransferError;
use crate::message::Message;
use crate::output::{Event, TransferEnd};
use crate::raft::Raft;
use crate::role::{Role, Transfer};
use crate::types::{ReplicaId, Ticks};

/// The maximum election timeouts for which a leader that has given up lets the others campaign.
/// Its log may be the longest, so it would win.
const ABSTAINED_TIMEOUTS: u64 = 3;

impl Raft {
    /// Starts a transfer; see [`Raft::transfer_leader`] and [`Raft::force_transfer`].
    pub(crate) fn start_transfer(
        &mut self,
        to: ReplicaId,
        is_forced: bool,
    ) -> Result<(), TransferError> {
        // The election takes one write on the transferee and one on the voters.
        let writes = Ticks(2 * self.persistence.write_time().min(self.config.election_max).0);
        let deadline = self.now.after(self.config.election_min.after(writes));
        self.record_activity();
        let Role::Leader(leader) = &mut self.role else {
            return Err(TransferError::NotLeader { hint: self.leader() });
        };
        if to == self.me.id {
            return Err(TransferError::AlreadyLeader(to));
        }
        // Only incoming voters: an outgoing one is about to lose its vote.
        if !self.members.current().incoming().contains(&to) {
            return Err(TransferError::NotVoter(to));
        }
        if let Some(running) = &mut leader.transfer {
            if running.to == to {
                running.is_forced |= is_forced;
                return Ok(());
            }
            let end = TransferEnd::Replaced;
            self.out.events.push(Event::Transfer { to: running.to, end });
        }
        leader.transfer = Some(Transfer { to, deadline, is_forced });
        leader.lease_revoked = true;
        leader.dirty = true;
        let readers = leader.reads.drop_all();
        self.respond_to_reads(readers, None);
        self.send_timeout_now();
        Ok(())
    }

    /// Asks the target to start its election, if it has the whole log. Repeated with each
    /// heartbeat.
    pub(crate) fn send_timeout_now(&mut self) {
        let last = self.log.last();
        let Role::Leader(leader) = &self.role else { return };
        let Some(transfer) = &leader.transfer else { return };
        if let Some(progress) = leader.progress.get(&transfer.to)
            && progress.matched == last.index
        {
            self.send(progress.peer, Message::TimeoutNow { last });
        }
    }

    /// Steps down, and asks `to` to campaign with the entries that it has. Its new term also keeps
    /// the appends that are still in flight from postponing the election.
    fn abandon_leadership(&mut self, to: ReplicaId) {
        let Role::Leader(leader) = &self.role else { return };
        if let Some(progress) = leader.progress.get(&to)
            && let Some(last) = self.log.id_at(progress.matched)
        {
            self.send(progress.peer, Message::TimeoutNow { last });
        }
        self.become_follower(self.term, None);
        let abstained = Ticks(ABSTAINED_TIMEOUTS * self.config.election_max.0);
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = follower.deadline.after(abstained);
        }
    }

    /// Ends a transfer that timed out. The leader steps down if it was forced or removed.
    pub(crate) fn check_transfer(&mut self) {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(Transfer { to, deadline, is_forced: true }) = leader.transfer
            && now >= deadline
        {
            return self.abandon_leadership(to);
        }
        if let Some(transfer) = leader.transfer.take_if(|transfer| now >= transfer.deadline) {
            let end = TransferEnd::TimedOut;
            self.out.events.push(Event::Transfer { to: transfer.to, end });
            // A membership change may have been waiting for the transfer.
            leader.dirty = true;
            if !self.members.is_promotable(self.me.id, self.commit) {
                self.become_follower(self.term, None);
            }
        }
    }
}
