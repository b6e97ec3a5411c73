//! Writes a salvaged state. The rows that others imply are derived anew, so they always match.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_multiraft::clock::Clock;
use quorate_raft::{Index, LogId};
use quorate_state_machine::LogTime;
use quorate_state_machine::salvage::{history_key, implied_rows, restarted_history};
use quorate_storage::{
    Database, Result, RowKey, RowKind, StateWriter, StorageError, size_with_value,
};

use super::Salvaged;
use super::rows::{HISTORY_KINDS, PRIMARY_KINDS};

/// The memory for sorting implied rows. A shard with more of them takes several passes.
const BATCH_BYTES: usize = 64 << 20;
/// What a row takes in a batch besides its key.
const BATCH_ROW_BYTES: usize = 128;
/// Added to the index when the history restarts. A current watch resumes at the next revision, and
/// fails only if that is below the compacted one.
const REVISION_JUMP: u64 = 2;

impl Salvaged {
    /// Durably replaces the replica's state in `database`.
    pub(in super::super) fn write(&self, database: &Database) -> Result<()> {
        let (mut applied, mut time) = (self.tip.last, self.tip.stamp);
        if self.restarts_history {
            let index = applied.index.0.max(self.revision) + REVISION_JUMP;
            applied = LogId::new(applied.term, Index(index));
            time = LogTime::from_millis(Clock.unix_millis()).0.max(time + 1);
        }
        let mut state = StateWriter::begin(database, self.init.clone())?;
        for &kind in RowKind::ALL {
            if self.restarts_history && kind == RowKind::Recording {
                // A shard that certainly lacks the row does not record.
                let row = self.rows.get(&history_key())?;
                if row != Some(None) {
                    let row = restarted_history(row.flatten(), LogTime(time), applied.index.0)
                        .map_err(|error| StorageError::damaged(error.to_string()))?;
                    state.push(&history_key(), &row)?;
                }
            } else if self.keeps(kind) {
                self.write_kind(kind, &mut state)?;
            }
        }
        state.finish(applied, time)
    }

    /// Estimates the disk space that [`Salvaged::write`] needs.
    pub(in super::super) fn bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for kind in PRIMARY_KINDS.into_iter().filter(|kind| self.keeps(*kind)) {
            for row in self.rows.of_kind(kind) {
                let (key, record) = row?;
                // sled needs about twice the size of its rows, and a value file about its own.
                let in_sled = 2 * key.as_bytes().len() + record.len();
                bytes += (in_sled + size_with_value(&key, &record)) as u64;
            }
        }
        Ok(bytes)
    }

    fn keeps(&self, kind: RowKind) -> bool {
        !(self.restarts_history && HISTORY_KINDS.contains(&kind))
    }

    fn write_kind(&self, kind: RowKind, state: &mut StateWriter) -> Result<()> {
        let owners: &[RowKind] = match kind {
            RowKind::Expiry | RowKind::Attachment => &[RowKind::User],
            RowKind::Value => &[RowKind::User, RowKind::Change],
            _ => {
                for row in self.rows.of_kind(kind) {
                    let (key, record) = row?;
                    state.push(&key, &record)?;
                }
                if kind == RowKind::Lease { &[RowKind::Lease] } else { return Ok(()) }
            }
        };
        let mut next = Some(RowKey::new(kind, 0, b""));
        while let Some(first) = next.take() {
            for (key, hash) in self.implied_batch(owners, &first, &mut next)? {
                let record = match hash {
                    None => Some(Bytes::new()),
                    hash => self.values.find(&key, hash)?,
                };
                let gone = || StorageError::damaged("a value has become unreadable in the copy");
                state.push(&key, &record.ok_or_else(gone)?)?;
            }
        }
        Ok(())
    }

    /// Returns the least implied rows of one kind from `first` on. If there are more, `next`
    /// becomes the first of those.
    fn implied_batch(
        &self,
        owners: &[RowKind],
        first: &RowKey,
        next: &mut Option<RowKey>,
    ) -> Result<BTreeMap<RowKey, Option<u128>>> {
        let (mut batch, mut bytes) = (BTreeMap::new(), 0);
        let size = |key: &RowKey| BATCH_ROW_BYTES + key.as_bytes().len();
        let owners = owners.iter().filter(|kind| self.keeps(**kind));
        for row in owners.flat_map(|kind| self.rows.of_kind(*kind)) {
            let (owner, record) = row?;
            for (key, hash) in implied_rows(&owner, &record) {
                let is_early = next.as_ref().is_none_or(|next| key < *next);
                if key.kind() == first.kind() && key >= *first && is_early {
                    bytes += size(&key);
                    batch.insert(key, hash);
                }
            }
            while bytes > BATCH_BYTES
                && let Some((last, _)) = batch.pop_last()
            {
                bytes -= size(&last);
                *next = Some(last);
            }
        }
        Ok(batch)
    }
}
