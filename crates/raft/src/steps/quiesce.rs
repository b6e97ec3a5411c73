//! Quiescence: an idle group stops its heartbeats and timers.
//!
//! The leader asks for it in a heartbeat. Followers that have applied the whole log quiesce and say
//! so, and once all have, the leader does too. Any message wakes its receiver. A follower woken by
//! a third party notifies the leader, which wakes the whole group. The driver must detect a failure
//! of the leader's node.
//!
//! A learner that does not respond is *absent*, and the group quiesces without it. It would never
//! campaign to make itself known, so the leader polls it once per election timeout.

use crate::message::{Envelope, Message, Timing};
use crate::progress::Progress;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, NodeId, ReplicaId, ReplicationSession, Ticks};

impl Raft {
    /// Whether this replica is quiesced, and so does nothing until an input wakes it.
    #[must_use]
    pub fn is_quiesced(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.next_heartbeat == Ticks::NEVER,
            role => role.election_deadline() == Some(Ticks::NEVER),
        }
    }

    /// Tells a quiesced follower when its leader's node was last heard from. Call it before an
    /// input that may wake the replica; the election timeout then counts from `at`.
    pub fn leader_heard(&mut self, at: Ticks) {
        let quiesced = self.is_quiesced();
        if let Role::Follower(follower) = &mut self.role
            && quiesced
        {
            follower.heard = follower.heard.max(at);
        }
    }

    /// Wakes a quiesced replica. Call it when the other members may have woken or the leader may
    /// have failed.
    pub fn wake(&mut self, now: Ticks) {
        self.update_time(now);
        self.unquiesce();
        self.check();
    }

    /// Updates the followers' wall clocks from newer node-level reports and their arrival times. A
    /// leader that was quiesced needs them to stamp entries.
    pub fn report_clocks(&mut self, clock_of: impl Fn(NodeId) -> (u64, Ticks)) {
        let Role::Leader(leader) = &mut self.role else { return };
        for progress in leader.progress.values_mut() {
            let (clock, at) = clock_of(progress.peer.node);
            if at > progress.clock_at && clock != 0 {
                (progress.clock, progress.clock_at) = (clock, at);
            }
        }
    }

    /// Wakes a leader and restarts its idle timer.
    pub(crate) fn record_activity(&mut self) {
        if self.is_leader() {
            self.unquiesce();
        }
        let now = self.now;
        if let Role::Leader(leader) = &mut self.role {
            leader.last_activity = now;
        }
    }

    /// Whether this leader has been idle long enough and every member is up to date or absent.
    pub(crate) fn can_quiesce(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last().index;
        let members = self.members.current();
        self.config.rest_after.is_some_and(|after| self.now.since(leader.last_activity) >= after)
            && self.commit == last
            && self.applying.applied == last
            && !members.is_joint()
            && members.is_voter(self.me.id)
            && leader.reads.len() == 0
            && leader.transfer.is_none()
            && leader.progress.values().filter(|it| !self.is_absent_learner(it)).all(|progress| {
                progress.is_fully_replicated(last)
                    && progress.is_active(self.now, self.config.election_max)
            })
    }

    fn is_absent_learner(&self, progress: &Progress) -> bool {
        progress.removal.is_none()
            && !self.members.current().is_voter(progress.peer.id)
            && self.now.since(progress.acked) >= self.config.election_max
    }

    /// Whether this quiesced leader left a member out, because it was absent.
    pub(crate) fn quiesced_without(&self, member: ReplicaId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.progress.get(&member).is_some_and(|progress| !progress.quiesced)
    }

    /// Quiesces the leader if every follower is absent or quiesced at the last heartbeat.
    pub(crate) fn maybe_quiesce(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let awake = || leader.progress.values().filter(|progress| !progress.quiesced);
        if !self.can_quiesce() || !awake().all(|progress| self.is_absent_learner(progress)) {
            return;
        }
        let next_poll = awake().next().map(|_| self.now.after(self.config.election_max));
        let Role::Leader(leader) = &mut self.role else { return };
        leader.age = None;
        leader.next_heartbeat = Ticks::NEVER;
        leader.quorum_deadline = Ticks::NEVER;
        leader.next_poll = next_poll.unwrap_or(Ticks::NEVER);
    }

    /// Sends a heartbeat to each absent learner. A response wakes the group.
    pub(crate) fn poll_absent_learners(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.next_poll = self.now.after(self.config.election_max);
        let absent = leader.progress.values().filter(|progress| !progress.quiesced);
        let absent: Vec<_> = absent.map(|progress| progress.peer.id).collect();
        self.send_heartbeats(|member| absent.contains(&member));
    }

    /// Quiesces this follower if its log ends at `commit` and is fully durable and applied. Returns
    /// whether it did.
    pub(crate) fn quiesce_follower(&mut self, commit: Index) -> bool {
        let last = self.log.last();
        // An entry of this term came from this leader, so the logs are equal.
        let is_equal = last.index == commit && last.term == self.term;
        let applied = self.applying.applied == commit && self.installing.is_none();
        let durable = self.persistence.durable() == commit && self.persistence.hard_state_durable();
        let Role::Follower(follower) = &mut self.role else { return false };
        let quiesced = is_equal && applied && durable && follower.reads.len() == 0;
        if quiesced {
            follower.deadline = Ticks::NEVER;
        }
        quiesced
    }

    /// Wakes this replica before it handles a message.
    pub(crate) fn unquiesce_for(&mut self, envelope: &Envelope) {
        if !self.is_quiesced() || envelope.to.id != self.me.id {
            return;
        }
        let leader = self.leader().filter(|leader| leader.id != self.me.id);
        self.unquiesce();
        // The sender may have restarted and be waiting for heartbeats, so wake the leader.
        if let Some(leader) = leader.filter(|leader| *leader != envelope.from) {
            let timing = self.reply_timing(&Timing::default());
            let (session, last) = (ReplicationSession::default(), None);
            let notice = Message::HeartbeatReply { session, installing: false, last, timing };
            self.send_when_durable(leader, Index(0), notice);
        }
    }

    /// Restarts this replica's timers. A leader also wakes its followers.
    fn unquiesce(&mut self) {
        if !self.is_quiesced() {
            return;
        }
        let (now, span) = (self.now, self.config.election_max);
        let heard = match &self.role {
            Role::Follower(follower) => follower.heard,
            _ => now,
        };
        let deadline = self.new_election_deadline_after(heard);
        match &mut self.role {
            Role::Leader(leader) => {
                // Give the followers a full timeout to respond, as after an election.
                leader.quorum_deadline = now.after(span);
                leader.last_activity = now;
                leader.next_poll = Ticks::NEVER;
                for progress in leader.progress.values_mut() {
                    progress.acked = now;
                }
                self.heartbeat(|_| true);
            }
            Role::Follower(follower) => follower.deadline = deadline,
            Role::PreCandidate(ballot) | Role::Candidate(ballot) => ballot.deadline = deadline,
        }
    }
}
