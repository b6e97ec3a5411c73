//! Import: writes the keys and leases of a restore or a mirror, or clears them.

use std::ops::ControlFlow;

use quorate_proto::limits::IMPORT_ROWS_MAX;
use quorate_proto::raft::v1::ImportBatch;
use quorate_proto::v1::{ChangeCause, CrdtType, ImportRow, KeyspaceMode, LeaseRow};
use quorate_storage::{RowKey, RowKind};

use super::{CommandResult, ShardCommand, validate};
use crate::change::{Change, Lifetime, Succession, change_with};
use crate::codec::split_number;
use crate::command::import_locks;
use crate::error::ApplyError;
use crate::leases::{Lease, lease_key, numbers_of};
use crate::mode::ModeState;
use crate::record::Record;
use crate::response::{CommandResponse, Rejection};
use crate::rows::RowTransaction;

/// An entry ends once it has replaced this much. Its own size does not bound the previous values
/// that are in their records, which it reads and which change rows copy.
const REPLACED_BYTES_MAX: usize = 8 << 20;

/// The most leases, and keys with a lease, that one entry clears.
const CLEARED_MAX: usize = 2_048;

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
        batch.leases.iter().try_for_each(|lease| self.import_lease(lease))?;
        if batch.clear_leased_keys {
            let keys = self.first_keys(RowKind::Attachment, b"")?;
            rows = self.delete_attached(&keys)?;
            more |= rows < keys.len() || rows == CLEARED_MAX;
        }
        if batch.clear_leases {
            more |= self.clear_leases()?;
        }
        let next = ModeState { round: batch.round, ..self.state.mode };
        self.state.mode.advance(next, self.rows)?;
        Ok(CommandResponse::Imported { rows, more })
    }

    fn check_import(&self, batch: &ImportBatch) -> Result<(), Rejection> {
        validate::import(batch, self.state.crdt.is_some())?;
        if !batch.leases.is_empty() {
            validate::ttl(self.position.level, self.position.clock_ms)?;
        }
        self.check_epoch()?;
        let crdt_keys = batch.crdt_rows.iter().map(|row| &row.key);
        let mut keys = batch.rows.iter().map(|row| &row.key).chain(crdt_keys);
        if !keys.all(|key| self.ownership.span.contains(key))
            || !batch.leases.iter().all(|it| self.is_home_of(it.id))
        {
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
            replaced_bytes += current.as_ref().map_or(0, |record| record.value.inline().len());
            let imported = Change {
                key: &key,
                current: current.as_ref(),
                value: (!row.deleted).then(|| row.value.clone()),
                lifetime: Lifetime::new(row.expires_at_ms, row.lease_id),
                entry: self.position,
                commit_time: self.position.log_time,
                cause: ChangeCause::Write,
                position: 0,
            };
            // A keyspace that is being restored has no history whose order this could break.
            let is_kept = row.revision != 0 && self.state.mode.mode == KeyspaceMode::Restoring;
            let is_etcd = is_kept || self.state.derived.history.revisions.is_some();
            let revision =
                self.position.revision.min(if is_kept { row.revision } else { u64::MAX });
            let adjust = |record: Record| match row.create_revision {
                0 => Succession::ByLease.adjust(current.as_ref(), record),
                created => Record {
                    revision,
                    create_revision: created.min(revision),
                    takeover: Some(row.takeover_revision.min(revision)).filter(|it| *it > 0),
                    overwrites: if is_etcd { row.overwrites } else { 0 },
                    ..record
                },
            };
            change_with(adjust, imported, self.rows, &mut self.state.derived)?;
        }
        Ok(rows.len())
    }

    fn import_lease(&mut self, row: &LeaseRow) -> Result<(), ApplyError> {
        self.remove_lease(row.id)?;
        let (ttl_ms, remaining_ms) = row.millis().unwrap_or_default();
        let deadline_ms = self.position.clock_ms.saturating_add(remaining_ms);
        self.state.derived.lease_hints.note_deadline(deadline_ms, row.id);
        let owner = row.owner_tag.clone();
        Lease { id: row.id, ttl_ms, deadline_ms, owner, extensions: 0, is_indexed: true }
            .store(self.ownership.span.keyspace(), self.rows)
    }

    fn remove_lease(&mut self, id: u64) -> Result<(), ApplyError> {
        let keyspace = self.ownership.span.keyspace();
        self.stored_lease(id)?.map_or(Ok(()), |lease| lease.remove(keyspace, self.rows))
    }

    /// Deletes the first leases, and returns whether any may remain.
    fn clear_leases(&mut self) -> Result<bool, ApplyError> {
        let end = [lease_key(self.ownership.span.keyspace(), u64::MAX).key(), &[0]].concat();
        let keys = self.first_keys(RowKind::Lease, &end)?;
        for key in &keys {
            let [id] = numbers_of(key)?;
            self.remove_lease(id)?;
        }
        Ok(keys.len() == CLEARED_MAX)
    }

    /// Deletes the keys of the first attachments, and returns their number.
    fn delete_attached(&mut self, attachments: &[RowKey]) -> Result<usize, ApplyError> {
        let mut bytes = 0;
        for (deleted, attachment) in attachments.iter().enumerate() {
            if bytes >= REPLACED_BYTES_MAX {
                return Ok(deleted);
            }
            let (_, key) = split_number(attachment)?;
            bytes += self.delete_if(key, ChangeCause::Lease, |_| true)?.unwrap_or(0);
        }
        Ok(attachments.len())
    }

    fn first_keys(&mut self, kind: RowKind, end: &[u8]) -> Result<Vec<RowKey>, ApplyError> {
        let mut keys = Vec::new();
        self.rows.scan(kind, self.ownership.span.keyspace(), b"", end, false, &mut |key, _| {
            keys.push(key.clone());
            if keys.len() < CLEARED_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        Ok(keys)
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
