//! Acknowledgements before or after the commit. They change when a proposer gets its response,
//! never what commits.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_raft::{Index, LogId, Raft, Term};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::ack_policy::{AckPolicy, EarlyAck};
use crate::replica::handle::ReplicaHandle;

/// One group's share of the early writes' memory. It is well below the core's limit on uncommitted
/// bytes, so that a fast writer is slowed down before it is rejected.
const GROUP_BYTES_MAX: usize = 2 << 20;

/// A leader's proposals with a policy other than [`AckPolicy::Quorum`], each queue in log order.
#[derive(Debug, Default)]
pub(crate) struct PendingAcks {
    /// The term of the queued proposals.
    term: Term,
    /// The last [`AckPolicy::Barrier`] of that term.
    barrier: Index,
    all: VecDeque<(Index, oneshot::Sender<u32>)>,
    /// Early writes that the leader has not synced, with their maximum lag.
    unsynced: VecDeque<(Index, Duration)>,
    /// Early writes that are not applied, and their total size.
    unapplied: VecDeque<(Index, OwnedSemaphorePermit)>,
    unapplied_bytes: usize,
}

impl PendingAcks {
    /// Registers a proposal that was appended at `at`.
    pub(crate) fn add(&mut self, at: LogId, policy: AckPolicy, raft: &Raft, shard: &ReplicaHandle) {
        if self.term != at.term {
            *self = Self { term: at.term, ..Self::default() };
        }
        match policy {
            AckPolicy::Barrier => self.barrier = at.index,
            AckPolicy::All { confirm, .. } => self.all.push_back((at.index, confirm)),
            AckPolicy::Leader(EarlyAck { max_lag, memory })
                if self.unapplied_bytes < GROUP_BYTES_MAX && self.accepts_writes(raft, shard) =>
            {
                self.unsynced.push_back((at.index, max_lag));
                self.unapplied_bytes += memory.num_permits();
                self.unapplied.push_back((at.index, memory));
            }
            AckPolicy::Leader(_) | AckPolicy::Quorum => {}
        }
    }

    /// Whether the state machine will accept an unconditional write at the end of the log. Any
    /// entry of an earlier term may be a barrier.
    fn accepts_writes(&self, raft: &Raft, shard: &ReplicaHandle) -> bool {
        let applied = raft.entry_id(raft.applied());
        applied.is_some_and(|id| id.term == self.term && id.index >= self.barrier)
            && shard.seal().is_none()
            && !shard.has_intents()
            && shard.is_active()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.unsynced.is_empty() && self.unapplied.is_empty()
    }

    /// Confirms the proposals that every voter has synced, and frees the memory of applied ones.
    pub(crate) fn advance(&mut self, raft: &Raft, shard: &ReplicaHandle) {
        if !raft.is_leader() || raft.term() != self.term {
            *self = Self::default();
        }
        while let Some((_, memory)) = self.unapplied.pop_front_if(|it| it.0 <= raft.applied()) {
            self.unapplied_bytes -= memory.num_permits();
        }
        if !self.all.is_empty() {
            self.confirm_replicated(raft, shard);
        }
    }

    fn confirm_replicated(&mut self, raft: &Raft, shard: &ReplicaHandle) {
        let voters = || raft.membership().voters();
        let slowest = voters().map(|voter| (raft.durable_at(voter.id), voter.node)).min();
        let Some((replicated, node)) = slowest else { return };
        shard.stats.slowest_voter.store(node.0, Ordering::Relaxed);
        // Abandoned waiters are removed too, or a stalled voter would let them accumulate.
        while let Some((_, confirm)) =
            self.all.pop_front_if(|(index, confirm)| *index <= replicated || confirm.is_closed())
        {
            let _ = confirm.send(voters().count() as u32);
        }
    }

    /// Takes the next early write at or before `synced`, with its maximum lag.
    pub(crate) fn next_synced(&mut self, synced: Index) -> Option<(Index, Duration)> {
        self.unsynced.pop_front_if(|(index, _)| *index <= synced)
    }
}
