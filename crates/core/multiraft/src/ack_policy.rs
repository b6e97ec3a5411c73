//! When a proposer wants its response, and the memory limit on early responses.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The memory of an early write beside its payload.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// When a proposal is acknowledged.
#[derive(Debug)]
pub enum AckPolicy {
    /// When it is applied.
    Quorum,
    /// When it is applied, and no later proposal is acknowledged early until then. Required for a
    /// command that can make the state machine reject later writes, such as a seal or a Prepare.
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
    pub(crate) max_lag: Duration,
    pub(crate) memory: OwnedSemaphorePermit,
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

    /// Waits until the leaders on this node have applied all early writes. Meanwhile, there is no
    /// room for new ones.
    pub async fn wait_until_unused(&self) {
        let (mut left, mut held) = (self.bytes, Vec::new());
        while left > 0 {
            let part = u32::try_from(left).unwrap_or(u32::MAX);
            held.push(self.free.acquire_many(part).await);
            left -= part as usize;
        }
    }

    #[cfg(test)]
    pub(crate) fn is_in_use(&self) -> bool {
        self.free.available_permits() < self.bytes
    }
}
