//! Import: writes the rows of a restore or a mirror, or deletes those of an interrupted restore.

use std::ops::ControlFlow;

use quorate_proto::limits::IMPORT_ROWS_MAX;
use quorate_proto::raft::v1::ImportBatch;
use quorate_proto::v1::{ChangeCause, CrdtType, ImportRow, KeyspaceMode};
use quorate_storage::{RowKey, RowKind};

use super::{CommandResult, ShardCommand, validate};
use crate::change::{Change, Lifetime, change};
use crate::command::import_locks;
use crate::error::ApplyError;
use crate::mode::ModeState;
use crate::record::Record;
use crate::response::{CommandResponse, Rejection};
use crate::rows::RowTransaction;

/// An entry ends once it has replaced this much. Its own size does not bound the previous values,
/// which it reads and which change rows copy.
const REPLACED_BYTES_MAX: usize = 8 << 20;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn import(&mut self, batch: &ImportBatch) -> CommandResult {
        self.check_import(batch)?;
        let (mut rows, mut more) = (0, false);
        match (batch.crdt_type(), batch.clear) {
            (CrdtType::Unspecified, false) => rows = self.import_rows(&batch.rows)?,
            (CrdtType::Unspecified, true) => more = self.clear_rows()?,
            (crdt_type, false) => self.import_crdt(crdt_type, &batch.crdt_rows)?,
            (_, true) => more = self.clear_crdt()?,
        }
        let next = ModeState { round: batch.round, ..self.state.mode };
        self.state.mode.advance(next, self.rows)?;
        Ok(CommandResponse::Imported { rows, more })
    }

    fn check_import(&self, batch: &ImportBatch) -> Result<(), Rejection> {
        validate::import(batch, self.state.crdt.is_some())?;
        self.check_epoch()?;
        let crdt_keys = batch.crdt_rows.iter().map(|row| &row.key);
        let mut keys = batch.rows.iter().map(|row| &row.key).chain(crdt_keys);
        if !keys.all(|key| self.ownership.span.contains(key)) {
            return Err(self.ownership.wrong_shard("the import has keys of another shard"));
        }
        let ModeState { mode, epoch, round } = self.state.mode;
        if batch.mode_epoch != epoch || batch.round < round {
            return Err(Rejection::ImportFenced(self.state.mode));
        }
        if !mode.accepts_imports() || batch.clear && mode != KeyspaceMode::Restoring {
            return Err(Rejection::WrongMode(mode));
        }
        if self.state.intents.is_empty() {
            return Ok(());
        }
        self.check_unlocked(&import_locks(batch), &[])
    }

    /// Returns how many of the rows were applied.
    fn import_rows(&mut self, rows: &[ImportRow]) -> Result<usize, ApplyError> {
        let mut replaced_bytes = 0;
        for (applied, row) in rows.iter().enumerate() {
            if replaced_bytes >= REPLACED_BYTES_MAX {
                return Ok(applied);
            }
            let key = RowKey::new(RowKind::User, self.ownership.span.keyspace(), &row.key);
            let current = self.rows.get(&key)?.map(Record::decode).transpose()?;
            replaced_bytes += current.as_ref().map_or(0, |record| record.value.len());
            let imported = Change {
                key: &key,
                current: current.as_ref(),
                value: (!row.deleted).then(|| row.value.clone()),
                lifetime: Lifetime::new(row.expires_at_ms, 0),
                revision: self.position.index,
                commit_time: self.position.log_time,
                cause: ChangeCause::Write,
                position: 0,
            };
            change(imported, self.rows, &mut self.state.derived)?;
        }
        Ok(rows.len())
    }

    /// Deletes the first keys, and returns whether any remain.
    fn clear_rows(&mut self) -> Result<bool, ApplyError> {
        let keyspace = self.ownership.span.keyspace();
        let (mut keys, mut bytes, mut more) = (Vec::new(), 0, false);
        self.rows.scan(RowKind::User, keyspace, b"", b"", false, &mut |key, row| {
            more = keys.len() == IMPORT_ROWS_MAX || bytes >= REPLACED_BYTES_MAX;
            if more {
                return ControlFlow::Break(());
            }
            bytes += key.key().len() + row.len();
            keys.push(key.clone());
            ControlFlow::Continue(())
        })?;
        for key in keys {
            self.delete_if(key.key(), ChangeCause::Write, |_| true)?;
        }
        Ok(more)
    }
}
