//! The resources that a pipelined operation holds. Each is released as early as possible.

pub mod sequencer;

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_admission::AdmissionPermit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use sequencer::ShardLockGuard;

/// The bytes of responses that one stream may buffer for a slow client.
pub const STREAM_BUFFER_BYTES: usize = 4 << 20;

/// The bytes that one permit of the response buffer stands for.
const UNIT_BYTES: usize = 1 << 10;

/// One operation's share of its stream.
#[derive(Debug)]
pub struct StreamSlot {
    /// A write's shard lock, held until it is proposed or forwarded.
    shard_lock: Mutex<Option<ShardLockGuard>>,
    /// The admission permit.
    permit: Mutex<Option<AdmissionPermit>>,
    /// The buffer space reserved for the response.
    reserved: Mutex<Option<OwnedSemaphorePermit>>,
    /// The stream's response buffer.
    buffer: Arc<Semaphore>,
}

impl StreamSlot {
    /// Creates a slot in the stream that has this response buffer.
    #[must_use]
    pub fn new(buffer: Arc<Semaphore>) -> Self {
        Self {
            shard_lock: Mutex::default(),
            permit: Mutex::default(),
            reserved: Mutex::default(),
            buffer,
        }
    }

    /// The number of buffer permits for `bytes`; at least one.
    #[must_use]
    pub fn units(bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(UNIT_BYTES).max(1)).unwrap_or(u32::MAX)
    }

    /// Holds a shard lock until [`Self::mark_dispatched`].
    pub fn hold_shard_lock(&self, shard_lock: ShardLockGuard) {
        *self.shard_lock.lock() = Some(shard_lock);
    }

    /// Releases the shard lock to the stream's next write.
    pub fn mark_dispatched(&self) {
        self.shard_lock.lock().take();
    }

    /// Holds an admission permit until the operation ends or has to wait for buffer space.
    pub fn hold_permit(&self, permit: Option<AdmissionPermit>) {
        *self.permit.lock() = permit;
    }

    /// Reserves buffer space for a response without waiting. Returns whether a reservation is held.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let mut reserved = self.reserved.lock();
        if reserved.is_none() {
            *reserved = self.buffer.clone().try_acquire_many_owned(Self::units_within(bytes)).ok();
        }
        reserved.is_some()
    }

    /// Reserves buffer space for a response. A wait is caused by a slow client, so the admission
    /// permit is released first.
    pub async fn reserve(&self, bytes: usize) {
        if !self.try_reserve(bytes) {
            self.permit.lock().take();
            // The semaphore is never closed.
            let buffer =
                self.buffer.clone().acquire_many_owned(Self::units_within(bytes)).await.ok();
            *self.reserved.lock() = buffer;
        }
    }

    /// The permits for `bytes`, capped at the whole buffer.
    fn units_within(bytes: usize) -> u32 {
        Self::units(bytes.min(STREAM_BUFFER_BYTES))
    }

    /// Takes the part of the reservation that a response of `bytes` needs, and releases the rest.
    pub fn take_reservation(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let mut reserved = self.reserved.lock().take()?;
        let kept = (Self::units(bytes) as usize).min(reserved.num_permits());
        reserved.split(kept)
    }
}
