//! The writer's side of a damaged state.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_raft::GroupId;

use super::ShardStore;
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::state::budget::DeltaBudget;
use crate::state::generation::Generation;
use crate::state::header::ShardHeader;
use crate::state::intent::{CheckpointIntent, HEADERS, header_key};
use crate::state::stored::StoredRows;
use crate::state::view::View;

impl ShardStore {
    /// Opens only the header of a shard whose manifest or indexes cannot be read. Every read of a
    /// row fails, but the replica can vote and install a snapshot.
    ///
    /// # Errors
    /// The header is missing or corrupt, or a database error.
    pub fn without_rows(
        database: &Database,
        group: GroupId,
        budget: Arc<DeltaBudget>,
    ) -> Result<ShardStore> {
        let headers = database.tree(HEADERS)?;
        let missing = || StorageError::damaged(format!("the header of {group} is missing"));
        let bytes = headers.get(&header_key(group))?.ok_or_else(missing)?;
        let header = ShardHeader::decode(group, &bytes)?;
        let tree = database.tree(&Generation::tree_name(group, header.generation))?;
        let generation = Arc::new(Generation::new(header.generation, tree));
        let why = format!("the list of tables of {group}, or one of their indexes, cannot be read");
        let stored = StoredRows::unreadable(generation, header.number, why);
        let intent = CheckpointIntent::none(&header);
        Ok(ShardStore::assemble(headers, stored, header, intent, budget))
    }

    pub(super) fn has_rows(&self) -> bool {
        self.view.stored.unreadable.is_none()
    }

    /// Tries again to open the rows of a shard that was opened [without](Self::without_rows) them.
    /// It must not be called after [`ShardStore::discard_rows`].
    ///
    /// # Errors
    /// They still cannot be read, or a database error.
    pub fn open_rows(&mut self) -> Result<()> {
        if self.has_rows() {
            return Ok(());
        }
        let stored = StoredRows::open(self.view.stored.generation.clone(), self.header())?;
        if stored.boundary.is_some() {
            // Missing row versions would read as absent keys.
            return self.view.stored.check_readable();
        }
        self.shared.has_unfinished.store(true, Ordering::Relaxed);
        self.replace(View { stored: Arc::new(stored), ..(*self.view).clone() });
        Ok(())
    }

    /// Makes all rows garbage, so that the disk has room for the snapshot that replaces them. The
    /// header stays, and every read fails from now on, also after a restart. That does not hold
    /// for row versions, so a state that has some is left as it is.
    pub fn discard_rows(&mut self) {
        if self.is_in_tables() && self.header().manifest.is_some() {
            let (header, tree) = (self.view.header.clone(), self.view.stored.tree().clone());
            let generation = Arc::new(Generation::new(header.generation, tree));
            let why = format!("the rows of {} were dropped for their repair", header.group);
            let stored = StoredRows::unreadable(generation, header.number, why);
            self.replace_tree(Arc::new(stored), header);
        }
    }

    /// Lets the next [`ShardStore::freeze`] repeat the checkpoint that has failed.
    pub fn retry_checkpoint(&mut self) {
        if let Some(membership) = self.running.take().filter(|_| self.is_frozen()) {
            self.waiting.push_front(membership);
        }
    }
}
