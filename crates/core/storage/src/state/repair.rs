//! Finding out what is damaged in a shard's state, and handing its repair to a checkpoint.
//!
//! A block that cannot be read affects only the reads that need it. Checkpoints go on, and leave
//! its table unmerged until they get a [`Patch`].

use std::ops::Bound;

use super::page::RowSpan;
use super::reader::ShardReader;
use super::tables::patch::{OwnedValue, Patch};
use super::tables::salvage::Piece;
use crate::error::Result;
use crate::keys::{ROW_PREFIX_BYTES, RowKey, RowKind};

impl ShardReader {
    /// Returns why a part of the checkpoint could not be read, until that is repaired.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        let stored = &self.shared.view.load().stored;
        stored.check_readable().err().map(|error| error.to_string()).or(stored.tables.damage())
    }

    /// Reads the damaged tables again, and forgets the damage of those that can now be read.
    /// Returns the patches that the others need, or `None` if only a snapshot can repair the state.
    ///
    /// # Errors
    /// A failed read that is not damage, or that succeeded just before.
    pub fn examine(&self, owned_value: OwnedValue) -> Result<Option<Vec<Patch>>> {
        let view = self.shared.view.load_full();
        let (stored, header) = (view.stored.clone(), view.header.clone());
        drop(view);
        if stored.unreadable.is_some() {
            return Ok(None);
        }
        let state = (header.generation, header.applied_state.digest);
        // While rows are converted to tables, the digest also covers others, and so differs.
        stored.tables.examine(stored.tree(), state, owned_value)
    }

    /// Makes the next checkpoint rewrite a partition with `patch`, unless that lacks a value which
    /// is still needed. A checkpoint is then due even if nothing was applied.
    pub fn submit(&self, patch: Patch) {
        *self.shared.patch.lock() = Some(patch);
    }

    /// Visits what can be read of the checkpoint's rows with encoded keys in `[start, end)`, in
    /// order. The gaps of each partition come before its rows, and may exceed the range.
    ///
    /// # Errors
    /// The first error of `visit`, or damage outside the blocks of rows of tables.
    pub fn salvage(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        mut visit: impl FnMut(Piece) -> Result<()>,
    ) -> Result<()> {
        let stored = self.shared.view.load().stored.clone();
        stored.check_readable()?;
        let Some(low) = first_from(start) else { return Ok(()) };
        let high = end.and_then(first_from);
        let in_tables = [&high, &stored.boundary].into_iter().flatten().min().cloned();
        let span = RowSpan::new(low.clone(), in_tables);
        if !span.is_empty() {
            stored.tables.salvage(stored.tree(), &span, &mut visit)?;
        }
        let low = stored.boundary.clone().map(|boundary| Bound::Included(boundary.max(low)));
        let mut rest = low.map(|low| RowSpan { low, high }).filter(|span| !span.is_empty());
        while let Some(span) = rest {
            let page = stored.page(&span, false)?;
            let mut live = page.rows.into_iter().filter_map(|(key, it)| Some(Piece::Row(key, it?)));
            live.try_for_each(&mut visit)?;
            rest = page.rest;
        }
        Ok(())
    }
}

/// Returns the least row key that is not below `bound`, if there is one.
fn first_from(bound: &[u8]) -> Option<RowKey> {
    let mut padded = bound.to_vec();
    padded.resize(bound.len().max(ROW_PREFIX_BYTES), 0);
    RowKey::from_bytes(&padded).or_else(|| {
        let kind = RowKind::ALL.iter().find(|kind| **kind as u8 > padded[0])?;
        Some(RowKey::new(*kind, 0, b""))
    })
}
