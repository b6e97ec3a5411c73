//! Leaves a spare copy of sled's list of trees in its file.
//!
//! The list is a single page, and no other page names its tree, so a rebuild needs a copy of it.
//! sled writes the list only when it changes, and the outdated copies that it leaves lack the
//! newest trees or share a sector with the current one.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::call::read;

/// The tree that is created and dropped to make sled write the list. A crash may leave it behind.
pub(super) const SPACER_TREE: &[u8] = b"collect-spacer";
/// Puts the two copies in different sectors.
const SPACER: &[u8] = &[0xff; 4 << 10];

/// Tracks whether a tree may have been created since the list was copied.
#[derive(Default)]
pub(super) struct TreeList {
    opened: Mutex<BTreeSet<Vec<u8>>>,
    is_due: AtomicBool,
}

impl TreeList {
    /// Notes an open tree. The first in each run counts as new, because sled frees old copies.
    pub(super) fn add(&self, name: &[u8]) {
        if self.opened.lock().insert(name.to_vec()) {
            self.is_due.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, name: &[u8]) {
        self.opened.lock().remove(name);
    }

    /// Writes the list twice if that is due. The flush that follows reports a failed disk.
    pub(super) fn copy(&self, db: &sled::Db) {
        if self.is_due.swap(false, Ordering::Relaxed) {
            let write = || {
                db.open_tree(SPACER_TREE)?.insert(b"", SPACER)?;
                db.drop_tree(SPACER_TREE)
            };
            read("write", SPACER_TREE, write).ok();
        }
    }
}
