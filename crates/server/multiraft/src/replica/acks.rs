//! Acknowledgements before or after the commit. They change when a proposer gets its response,
//! never what commits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_raft::{Index, LogId, Raft, Term};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::replica::shard::Shard;

/// The memory of an early write beside its payload.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// One group's share of the [`EarlyAckBudget`]. It is well below the core's limit on uncommitted
/// bytes, so that a fast writer is slowed down before it is rejected.
const GROUP_BYTES_MAX: usize = 2 << 20;

/// When a proposal is acknowledged.
#[derive(Debug)]
pub enum AckPolicy {
    /// When it is applied.
    Quorum,
    /// When it is applied, and no later proposal is acknowledged early until then. Required for a
    /// command that can make the state machine reject later writes, such as a seal.
    Barrier,
    /// When it is applied, and again when every voter has synced it.
    All {
        /// Receives the number of voters, or is dropped if this replica stops leading first.
        confirm: oneshot::Sender<u32>,
        /// Whether it repeats an applied write, and so is proposed even if a voter is unavailable.
        is_replay: bool,
    },
    /// When the leader has synced it, if that is safe, and otherwise when it is applied.
    Leader(EarlyAck),
}

/// Permission to acknowledge one write before it commits.
#[derive(Debug)]
pub struct EarlyAck {
    /// The oldest uncommitted proposal must be younger than this.
    max_lag: Duration,
    memory: OwnedSemaphorePermit,
}

/// Bounds the memory of writes that are acknowledged early and not yet applied. Their requests have
/// ended, so admission control no longer counts them.
#[derive(Debug)]
pub struct EarlyAckBudget {
    free: Arc<Semaphore>,
    bytes: usize,
}

impl EarlyAckBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes }
    }

    /// Reserves memory for a write whose result depends on no state, if there is room.
    #[must_use]
    pub fn reserve(&self, payload_bytes: usize, max_lag: Duration) -> Option<EarlyAck> {
        let bytes = u32::try_from(payload_bytes + WRITE_OVERHEAD_BYTES).ok()?;
        let memory = self.free.clone().try_acquire_many_owned(bytes).ok()?;
        Some(EarlyAck { max_lag, memory })
    }

    /// Whether any leader on this node has yet to apply an early write.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.free.available_permits() < self.bytes
    }
}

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
    pub(crate) fn add(&mut self, at: LogId, policy: AckPolicy, raft: &Raft, shard: &Shard) {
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
    fn accepts_writes(&self, raft: &Raft, shard: &Shard) -> bool {
        let applied = raft.entry_id(raft.applied());
        applied.is_some_and(|id| id.term == self.term && id.index >= self.barrier)
            && shard.seal().is_none()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.unsynced.is_empty() && self.unapplied.is_empty()
    }

    /// Whether a proposal is waiting for every voter.
    pub(crate) fn awaits_all(&self) -> bool {
        !self.all.is_empty()
    }

    /// Confirms the proposals that every voter has synced, and frees the memory of applied ones.
    pub(crate) fn advance(&mut self, raft: &Raft, shard: &Shard) {
        if !raft.is_leader() || raft.term() != self.term {
            *self = Self::default();
        }
        while let Some((_, memory)) = self.unapplied.pop_front_if(|it| it.0 <= raft.applied()) {
            self.unapplied_bytes -= memory.num_permits();
        }
        if self.awaits_all() {
            self.confirm_replicated(raft, shard);
        }
    }

    fn confirm_replicated(&mut self, raft: &Raft, shard: &Shard) {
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
