//! Assembles the next [`Output`], the counterpart of etcd's `Ready`.

use crate::message::{Envelope, Message};
use crate::output::Output;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Entry, HardState, Index, Replica};

impl Raft {
    /// Returns whether [`Raft::take_output`] should be called.
    #[must_use]
    pub fn has_output(&self) -> bool {
        if self.fault.is_some() {
            return !self.out.is_empty();
        }
        let due = match &self.role {
            Role::Leader(leader) => leader.dirty,
            Role::Follower(follower) => {
                let overdue = follower.reads.retry_at().is_some_and(|at| at <= self.now);
                follower.leader.is_some() && (overdue || follower.reads.is_due())
            }
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };
        due || self.persistence.is_ready(&self.log)
            || self.persistence.must_write_commit(self.commit)
            || self.apply_limit().is_some()
            || !self.out.is_empty()
    }

    /// Takes the work accumulated since the last call. Call it after all inputs of a loop
    /// iteration, so that proposals, reads and writes are batched.
    pub fn take_output(&mut self) -> Output {
        if self.fault.is_some() {
            return std::mem::take(&mut self.out);
        }
        self.continue_change();
        self.begin_reads();
        self.replicate();
        self.forward_reads();
        let hard_state = HardState { term: self.term, vote: self.vote, commit: self.commit };
        let max_bytes = self.config.max_persist_bytes;
        let persist = self.persistence.take(&self.log, hard_state, max_bytes, self.now);
        let committed = self.take_committed();
        self.check();
        Output { persist, committed, ..std::mem::take(&mut self.out) }
    }

    /// Returns the last index that is both committed and locally durable, if there are entries to
    /// submit. Returns `None` during a snapshot install or while the apply quota is used up.
    fn apply_limit(&self) -> Option<Index> {
        let limit = self.commit.min(self.persistence.appliable());
        let installing = self.installing.is_some();
        let has_capacity = self.applying.bytes < self.config.max_committed_bytes;
        (!installing && has_capacity && limit > self.applying.submitted).then_some(limit)
    }

    fn take_committed(&mut self) -> Vec<Entry> {
        let Some(limit) = self.apply_limit() else { return Vec::new() };
        let from = self.applying.submitted.next();
        let mut bytes = self.applying.bytes;
        let has_capacity = |entry: &&Entry| {
            let fits = bytes < self.config.max_committed_bytes;
            bytes += entry.bytes();
            fits
        };
        let committed: Vec<_> =
            self.log.range(from, limit).take_while(has_capacity).cloned().collect();
        self.applying.bytes += committed.iter().map(Entry::bytes).sum::<u64>();
        self.applying.submitted = Index(self.applying.submitted.0 + committed.len() as u64);
        committed
    }

    pub(crate) fn envelope(&self, to: Replica, message: Message) -> Envelope {
        Envelope { group: self.group, from: self.me, to, term: self.term, message }
    }

    /// Sends a message that does not depend on durable state.
    pub(crate) fn send(&mut self, to: Replica, message: Message) {
        let envelope = self.envelope(to, message);
        self.out.send.push(envelope);
    }

    /// Sends a message once the term, the vote and the log up to `through` are durable.
    pub(crate) fn send_when_durable(&mut self, to: Replica, through: Index, message: Message) {
        let envelope = self.envelope(to, message);
        let durable =
            self.persistence.hard_state_durable() && self.persistence.durable() >= through;
        if durable {
            self.out.send.push(envelope);
        } else {
            self.persistence.send_after(envelope);
        }
    }
}
