//! The methods through which the driver feeds events to a replica.

use bytes::Bytes;

use crate::error::{ChangeError, ProposeError, ReadError, TransferError};
use crate::log::Log;
use crate::membership::MembershipChange;
use crate::membership_history::MembershipHistory;
use crate::message::{Envelope, Message, SnapshotMeta, SnapshotResult};
use crate::output::{Event, Install, PersistToken, ReadId, ReadOutcome};
use crate::raft::{ApplyState, Raft};
use crate::reads::ReadWaiter;
use crate::role::Role;
use crate::types::{Entry, Index, LogId, ReplicaId, ReplicationSession, Term, Ticks};

impl Raft {
    /// Handles a message from another replica. Invalid messages are ignored and never cause a
    /// panic.
    pub fn step(&mut self, now: Ticks, envelope: Envelope) {
        self.update_time(now);
        // A term above `Term::LAST` can only be corruption.
        if envelope.group != self.group
            || envelope.from.id == self.me.id
            || envelope.term > Term::LAST
        {
            return;
        }
        self.unquiesce_for(&envelope);
        if envelope.to.id != self.me.id {
            self.reply_replica_gone(&envelope);
        } else if envelope.message == Message::ReplicaGone {
            self.on_replica_gone(envelope.from.id);
        } else if self.fault.is_some() {
            self.learn_leader(&envelope);
        } else if self.check_term(&envelope) {
            self.dispatch(envelope);
        }
        self.check();
    }

    /// Fires the election and heartbeat timers. Call it at [`Raft::next_deadline`], after stepping
    /// the messages that have already arrived.
    pub fn advance(&mut self, now: Ticks) {
        self.update_time(now);
        match &self.role {
            _ if self.fault.is_some() => {}
            Role::Leader(leader) => {
                if self.now >= leader.next_heartbeat {
                    self.heartbeat(|_| true);
                } else if self.now >= leader.next_poll {
                    self.poll_absent_learners();
                }
            }
            role => {
                if role.election_deadline().is_some_and(|deadline| deadline <= self.now) {
                    self.start_election();
                }
            }
        }
        self.check();
    }

    /// Returns when [`Raft::advance`] must next be called.
    pub fn next_deadline(&self) -> Ticks {
        match &self.role {
            _ if self.fault.is_some() => Ticks(u64::MAX),
            Role::Leader(leader) => {
                let quorum = self.config.check_quorum.then_some(leader.quorum_deadline);
                let transfer = leader.transfer.as_ref().map(|transfer| transfer.deadline);
                let heartbeat = leader.next_heartbeat.min(leader.next_poll);
                [quorum, transfer].into_iter().flatten().fold(heartbeat, Ticks::min)
            }
            Role::Follower(follower) => {
                follower.reads.retry_at().map_or(follower.deadline, |at| at.min(follower.deadline))
            }
            Role::PreCandidate(ballot) | Role::Candidate(ballot) => ballot.deadline,
        }
    }

    /// Fires the election timer early, for a driver that has other evidence of the leader's
    /// failure. Has no effect on a leader.
    pub fn election_timeout(&mut self, now: Ticks) {
        self.update_time(now);
        self.start_election();
        self.check();
    }

    /// Appends a command, raising `stamp` above the previous entry's if necessary. The next output
    /// replicates and persists it. The outcome is known once [`crate::Output::committed`] reaches
    /// its index.
    ///
    /// # Errors
    /// Fails without appending if this replica is not the leader, is transferring leadership, or
    /// has reached a limit.
    pub fn propose(
        &mut self,
        now: Ticks,
        payload: Bytes,
        stamp: u64,
    ) -> Result<LogId, ProposeError> {
        self.update_time(now);
        self.propose_command(payload, stamp)
    }

    /// Requests a read index for a linearizable read (Raft thesis §6.4). The result appears in
    /// [`crate::Output::reads`] once a quorum confirms a round that began after this call. A
    /// follower forwards the request to its leader.
    ///
    /// # Errors
    /// Fails if no leader is known, leadership is being transferred, or too many reads are pending.
    pub fn read_index(&mut self, now: Ticks, id: ReadId) -> Result<(), ReadError> {
        self.update_time(now);
        self.add_read(id, false)
    }

    /// Like [`Raft::read_index`], but skips the quorum round while the leader holds a lease (Raft
    /// thesis §6.4.1). The read is linearizable if clock drift stays within
    /// [`crate::Config::lease_drift`].
    ///
    /// # Errors
    /// See [`Raft::read_index`].
    pub fn read_by_lease(&mut self, now: Ticks, id: ReadId) -> Result<(), ReadError> {
        self.update_time(now);
        if self.holds_lease() {
            self.out.reads.push((id, ReadOutcome::Ready(self.commit)));
            return Ok(());
        }
        self.add_read(id, true)
    }

    fn add_read(&mut self, id: ReadId, lease: bool) -> Result<(), ReadError> {
        self.record_activity();
        let limit = self.config.max_pending_reads;
        match &mut self.role {
            Role::Leader(leader) => {
                if let Some(transfer) = &leader.transfer {
                    return Err(ReadError::Transferring { to: transfer.to });
                }
                if leader.reads.len() >= limit {
                    return Err(ReadError::Full { limit });
                }
                leader.reads.add(ReadWaiter::Local(id));
                leader.dirty = true;
                Ok(())
            }
            Role::Follower(follower) if follower.leader.is_some() && self.fault.is_none() => {
                if follower.reads.len() >= limit {
                    return Err(ReadError::Full { limit });
                }
                follower.reads.add(id, lease);
                Ok(())
            }
            _ => Err(ReadError::NoLeader),
        }
    }

    /// Transfers leadership to a voter (Raft thesis §3.10). Proposals and reads are rejected until
    /// the target takes over or the minimum election timeout passes. Repeating the call has no
    /// effect; a different target replaces the first.
    ///
    /// # Errors
    /// Fails if this replica is not the leader or the target is not eligible.
    pub fn transfer_leader(&mut self, now: Ticks, to: ReplicaId) -> Result<(), TransferError> {
        self.update_time(now);
        let result = self.start_transfer(to, false);
        self.check();
        result
    }

    /// Like [`Raft::transfer_leader`], for a leader that may be unable to deliver its entries. If
    /// the target has not taken over in time, the leader steps down and lets the other voters elect
    /// one of themselves. Uncommitted entries may be lost.
    ///
    /// # Errors
    /// See [`Raft::transfer_leader`].
    pub fn force_transfer(&mut self, now: Ticks, to: ReplicaId) -> Result<(), TransferError> {
        self.update_time(now);
        let result = self.start_transfer(to, true);
        self.check();
        result
    }

    /// Starts a membership change. Returns its first entry, or `None` if it changes nothing.
    ///
    /// A change of voters goes through a joint configuration (Raft paper §6), which the leader
    /// leaves automatically. A leader that is no longer a voter then transfers leadership. The
    /// change is complete when [`crate::Output::committed`] contains a non-joint membership.
    ///
    /// # Errors
    /// Fails without appending if this replica is not an established leader, another change is in
    /// progress, a learner to be promoted is lagging, or the change is invalid.
    pub fn change_membership(
        &mut self,
        now: Ticks,
        change: &MembershipChange,
    ) -> Result<Option<LogId>, ChangeError> {
        self.update_time(now);
        let result = self.start_change(change);
        self.check();
        result
    }

    /// Reports that a write is durable. Completions may be reported in any order; an unknown one is
    /// ignored.
    pub fn on_persisted(&mut self, now: Ticks, token: PersistToken) {
        self.update_time(now);
        if self.persistence.complete(token, self.now) {
            self.count_own_vote();
            self.maybe_commit();
        }
        self.check();
    }

    /// Reports that the state machine has applied all entries through `index`.
    ///
    /// # Panics
    /// Panics if `index` has not appeared in [`crate::Output::committed`].
    pub fn on_applied(&mut self, now: Ticks, index: Index) {
        self.update_time(now);
        let ApplyState { applied, submitted, .. } = self.applying;
        assert!(
            index <= submitted,
            "{index} is reported as applied, but the last submitted is {submitted}"
        );
        if index > applied {
            let bytes: u64 = self.log.range(applied.next(), index).map(Entry::bytes).sum();
            self.applying.bytes -= bytes;
            self.applying.applied = index;
            self.members.prune(index);
        }
        self.check();
    }

    /// Reports that a bulk message to `peer` was dropped. Replication to it pauses until it
    /// responds again.
    pub fn unreachable(&mut self, now: Ticks, peer: ReplicaId) {
        self.update_time(now);
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.progress.get_mut(&peer)
        {
            progress.pause();
        }
        self.check();
    }

    /// Reports that a snapshot ending at `last` is about to be sent for a [`crate::SnapshotSend`].
    /// The log after it is then retained up to the larger limits for snapshot receivers.
    ///
    /// Returns whether the snapshot is still needed. The follower may have caught up, or the term
    /// or session may have ended, while the request was queued. In that case, send nothing and
    /// report a failure to [`Raft::snapshot_sent`].
    #[must_use]
    pub fn snapshot_begins(
        &mut self,
        now: Ticks,
        to: ReplicaId,
        session: ReplicationSession,
        last: Index,
    ) -> bool {
        self.update_time(now);
        let needed = self.retain_for_snapshot(to, session, last);
        self.check();
        needed
    }

    /// Returns the log bytes up to the checkpoint at `through` that are retained only for snapshot
    /// receivers. Another checkpoint would not free them.
    #[must_use]
    pub fn kept_for_receivers(&self, through: Index) -> u64 {
        let Role::Leader(leader) = &self.role else { return 0 };
        if !leader.progress.values().any(|progress| progress.snapshot_receiver) {
            return 0;
        }
        let first = self.log.base().index.next();
        let bytes: u64 = self.log.range(first, through).map(Entry::bytes).sum();
        bytes.saturating_sub(self.config.retain_bytes)
    }

    /// Reports whether a snapshot was delivered. Call it exactly once per [`crate::SnapshotSend`].
    pub fn snapshot_sent(
        &mut self,
        now: Ticks,
        to: ReplicaId,
        session: ReplicationSession,
        ok: bool,
    ) {
        self.update_time(now);
        if ok {
            self.snapshot_delivered(to, session);
        } else {
            self.restart_snapshot(to, session, true);
        }
        self.check();
    }

    /// Reports that the snapshot of [`crate::Output::install`] is durably installed: it is now the
    /// state machine's state. Ignored if no such installation is in progress.
    pub fn on_installed(&mut self, now: Ticks, meta: SnapshotMeta) {
        self.update_time(now);
        let Some(install) = self.installing.take_if(|install| install.meta == meta) else { return };
        let SnapshotMeta { last, stamp, membership } = meta;
        // The replica neither campaigns nor appends during an install, so the log cannot have
        // reached this entry.
        assert!(!self.log.matches(last), "{last} was installed but is in the log already");
        self.log = Log::new(last, stamp);
        self.persistence.reset(last);
        self.members = MembershipHistory::new(last.index, membership);
        self.applying = ApplyState { applied: last.index, submitted: last.index, bytes: 0 };
        self.commit = self.commit.max(last.index);
        self.out.events.push(Event::Membership { index: last.index });
        let result = SnapshotResult::Installed { last: last.index };
        self.reply_snapshot(&install, result);
        self.check();
    }

    /// Reports that the snapshot in [`crate::Output::install`] could not be installed. The state
    /// and the log are unchanged.
    pub fn on_install_failed(&mut self, now: Ticks) {
        self.update_time(now);
        if let Some(install) = self.installing.take() {
            self.reply_snapshot(&install, SnapshotResult::Failed);
        }
        self.check();
    }

    fn reply_snapshot(&mut self, install: &Install, result: SnapshotResult) {
        let reply = Message::SnapshotReply { session: install.session, result };
        // The install and the log reset are separate writes; the response waits for both.
        if self.persistence.is_ready(&self.log) {
            self.persistence.send_after(self.envelope(install.from, reply));
        } else {
            self.send_when_durable(install.from, Index(0), reply);
        }
    }

    /// Discards in-memory entries up to the checkpoint at `through`. Returns the new base, up to
    /// which the log may be purged from disk. Unapplied entries are always kept, and a leader keeps
    /// those that active followers need, within the retention limits.
    pub fn compact(&mut self, through: Index) -> LogId {
        let through = self.purgeable(through.min(self.applying.applied));
        self.log.compact(through);
        self.check();
        self.log.base()
    }

    /// Lowers [`crate::Config::retain_bytes`], for use when more groups come to share the memory.
    pub fn retain_at_most(&mut self, bytes: u64) {
        self.config.retain_bytes = self.config.retain_bytes.min(bytes);
    }

    /// Sets the opaque wall-clock value carried by appends, heartbeats and their responses. Zero
    /// means unknown.
    pub fn set_clock(&mut self, clock: u64) {
        self.clock = clock;
    }

    /// Advances the time. Runs before each input, so that a leader whose process was paused steps
    /// down before acting.
    pub(crate) fn update_time(&mut self, now: Ticks) {
        self.now = self.now.max(now);
        if let Role::Leader(_) = self.role {
            self.check_quorum();
            self.check_transfer();
        }
    }
}
