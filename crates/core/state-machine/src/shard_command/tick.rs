//! Tick: expires keys, forgets decisions, sets the mode, maintains the change history and
//! separates values.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::limits::TXN_VISITED_BYTES_MAX;
use quorate_proto::raft::v1::Tick;
use quorate_proto::v1::{ChangeCause, KeyspaceMode};
use quorate_storage::{RowKey, RowKind};

use super::{CommandResult, ShardCommand, validate};
use crate::change::{Change, Lifetime, change};
use crate::conflict;
use crate::error::ApplyError;
use crate::execute::read_header;
use crate::log_time::LogTime;
use crate::mode::ModeState;
use crate::record::StoredRecord;
use crate::response::CommandResponse;
use crate::rows::RowTransaction;
use crate::separation::mark_separated;
use crate::value::RowValue;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn tick(&mut self, tick: &Tick) -> CommandResult {
        validate::tick(tick)?;
        self.check_epoch()?;
        self.maintain_history(tick)?;
        if let Some(settings) = &tick.mode {
            let next = ModeState { mode: settings.mode(), epoch: settings.mode_epoch, round: 0 };
            self.state.mode.advance(next, self.rows)?;
        }
        let is_active = self.state.mode.mode == KeyspaceMode::Active;
        let expired = if is_active { self.expire(&tick.expire)? } else { 0 };
        for id in &tick.forget {
            self.state.decisions.forget(id, self.rows)?;
        }
        tick.separate.iter().try_for_each(|key| self.separate(key))?;
        if tick.is_separated {
            mark_separated(self.rows)?;
        }
        Ok(CommandResponse::Ticked { expired })
    }

    /// Moves a large value out of its record. The key does not change, so intents do not matter.
    fn separate(&mut self, key: &[u8]) -> Result<(), ApplyError> {
        let key = RowKey::new(RowKind::User, self.ownership.span.keyspace(), key);
        let current = self.rows.get(&key)?.map(StoredRecord::decode).transpose()?;
        if let Some(record @ StoredRecord { value: RowValue::Inline(_), .. }) = current {
            let entry = (self.position.level, self.position.index);
            let store = |value| RowValue::store(value, &key, entry, self.rows);
            let record = record.unloaded().try_map(store)?;
            self.rows.put(&key, record.encode())?;
        }
        Ok(())
    }

    fn maintain_history(&mut self, tick: &Tick) -> Result<(), ApplyError> {
        let (history, now) = (&mut self.state.derived.history, self.position.log_time);
        let keyspace = self.ownership.span.keyspace();
        if let Some(settings) = &tick.settings {
            let mut has_no_past = (settings.backdate || settings.etcd)
                && !settings.has_predecessor
                && history.map_epoch == 0;
            if has_no_past {
                self.rows.scan(RowKind::User, keyspace, b"", b"", false, &mut |_, _| {
                    has_no_past = false;
                    ControlFlow::Break(())
                })?;
            }
            let index = self.position.index;
            history.start_counter(settings.first_revision.min(index), self.rows)?;
            let start =
                if has_no_past { (LogTime(0), 0) } else { (now, history.revision_at(index)) };
            history.configure(settings, start, self.rows)?;
        }
        if let Some(trim) = &tick.trim {
            let resolved = self.state.intents.exclusive_stamps(b"", b"").fold(now, LogTime::min);
            history.trim(trim, keyspace, resolved, self.rows)?;
        }
        Ok(())
    }

    /// Deletes the keys that are due, and returns their number. They may have been rewritten or
    /// locked since they were proposed.
    fn expire(&mut self, keys: &[Bytes]) -> Result<usize, ApplyError> {
        let clock_ms = self.position.clock_ms;
        let is_due =
            |record: &StoredRecord| record.expiry.is_some_and(|deadline| deadline <= clock_ms);
        let (mut expired, mut bytes) = (0, 0);
        for key in keys {
            // Change rows copy inline values. The sweeper proposes the other keys again.
            if bytes >= TXN_VISITED_BYTES_MAX && self.state.derived.history.recording {
                break;
            }
            if !conflict::is_locked(&self.state.intents, key)
                && let Some(deleted) = self.delete_if(key, ChangeCause::Ttl, is_due)?
            {
                expired += 1;
                bytes += deleted;
            }
        }
        Ok(expired)
    }

    /// Deletes a key if its record `qualifies`, and returns the size of the key and an inline
    /// value. For a TTL, that size is exact only while the history is recorded.
    pub(super) fn delete_if(
        &mut self,
        key: &[u8],
        cause: ChangeCause,
        qualifies: impl FnOnce(&StoredRecord) -> bool,
    ) -> Result<Option<usize>, ApplyError> {
        let row_key = RowKey::new(RowKind::User, self.ownership.span.keyspace(), key);
        let current = if cause == ChangeCause::Ttl && !self.state.derived.history.recording {
            read_header(&row_key, self.rows)?
        } else {
            self.rows.get(&row_key)?.map(StoredRecord::decode).transpose()?
        };
        let Some(current) = current.filter(qualifies) else { return Ok(None) };
        let deletion = Change {
            key: &row_key,
            current: Some(&current),
            value: None,
            lifetime: Lifetime::default(),
            entry: self.position,
            commit_time: self.position.log_time,
            cause,
            position: 0,
        };
        change(deletion, self.rows, &mut self.state.derived)?;
        Ok(Some(key.len() + current.value.inline().len()))
    }
}
