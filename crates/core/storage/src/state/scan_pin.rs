//! Point-in-time read views of a shard, for scans and multi-row reads.

use std::sync::Arc;

use bytes::Bytes;
use quorate_raft::Index;

use super::header::AppliedState;
use super::interrupt;
use super::view::{Lookup, PinGuard, View};
use crate::error::Result;
use crate::keys::RowKey;

/// Holds the state of a shard at one index for reading. Cloning shares the pin.
#[derive(Clone, Debug)]
pub struct ScanPin {
    pinned: Arc<Pinned>,
}

#[derive(Debug)]
struct Pinned {
    view: Arc<View>,
    applied_state: AppliedState,
    guard: PinGuard,
}

impl ScanPin {
    pub(super) fn new(
        (view, applied_state, guard): (Arc<View>, AppliedState, PinGuard),
    ) -> ScanPin {
        ScanPin { pinned: Arc::new(Pinned { view, applied_state, guard }) }
    }

    /// Returns the pinned index.
    #[must_use]
    pub fn index(&self) -> Index {
        self.pinned.applied_state.applied.index
    }

    /// Returns the applied state at the pinned index.
    #[must_use]
    pub fn applied_state(&self) -> AppliedState {
        self.pinned.applied_state
    }

    /// Looks the row at the pinned index up in memory. Never waits for the disk.
    #[must_use]
    pub fn try_get(&self, key: &RowKey) -> Lookup {
        let (view, shard) = (self.view(), self.pinned.guard.shard());
        for layer in view.layers() {
            if let Some(record) = layer.read().at(key, self.index().0) {
                return Lookup::known(record.clone());
            }
        }
        // Check after the lookup, because a later checkpoint may update the cache at any time.
        let cached = shard.lookup_cached(view, key);
        if shard.cache_matches(view, key) { cached } else { Lookup::Tree }
    }

    /// Returns the row at the pinned index. It may block on the disk.
    ///
    /// # Errors
    /// A failed or interrupted read, or [`Damaged`](crate::StorageError::Damaged).
    pub fn get(&self, key: &RowKey) -> Result<Option<Bytes>> {
        self.read(key, true)
    }

    /// Like [`ScanPin::get`], but leaves the cache as it is, as a scan does.
    ///
    /// # Errors
    /// As [`ScanPin::get`].
    pub fn get_once(&self, key: &RowKey) -> Result<Option<Bytes>> {
        self.read(key, false)
    }

    fn read(&self, key: &RowKey, caches: bool) -> Result<Option<Bytes>> {
        interrupt::check()?;
        match self.try_get(key) {
            Lookup::Found(record) => return Ok(Some(record)),
            Lookup::Absent => return Ok(None),
            Lookup::Tree => {}
        }
        let view = self.view();
        let record = view.stored.read(key)?;
        if caches {
            self.pinned.guard.shard().cache_row(view, key, record.as_ref());
        }
        Ok(record)
    }

    pub(super) fn view(&self) -> &View {
        &self.pinned.view
    }
}
