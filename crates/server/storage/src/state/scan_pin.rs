//! Point-in-time read views of a shard, for scans and multi-row reads.

use std::sync::Arc;

use bytes::Bytes;
use quorate_bugs::Bugs;
use quorate_raft::Index;

use super::versions;
use super::view::{PinGuard, View};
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
    index: u64,
    guard: PinGuard,
}

impl ScanPin {
    pub(super) fn new(view: Arc<View>, index: u64, guard: PinGuard) -> ScanPin {
        ScanPin { pinned: Arc::new(Pinned { view, index, guard }) }
    }

    /// Returns the pinned index.
    #[must_use]
    pub fn index(&self) -> Index {
        Index(self.pinned.index)
    }

    /// Returns the row at the pinned index. It may block on the disk.
    ///
    /// # Errors
    /// A failed read, or [`Damaged`](crate::StorageError::Damaged).
    pub fn get(&self, key: &RowKey) -> Result<Option<Bytes>> {
        let Pinned { view, index, .. } = &*self.pinned;
        if let Some(record) = view.active.read().at(key, *index) {
            return Ok(record.clone());
        }
        if let Some(frozen) = &view.frozen
            && let Some(record) = frozen.read().at(key, *index)
        {
            return Ok(record.clone());
        }
        Ok(versions::read(&view.generation.tree, key, view.header.number)?.flatten())
    }

    /// Returns the enabled seeded bugs.
    pub(super) fn bugs(&self) -> Bugs {
        self.pinned.guard.bugs()
    }

    pub(super) fn view(&self) -> &View {
        &self.pinned.view
    }
}
