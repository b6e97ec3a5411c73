//! Tick: expires keys and forgets decisions.

use quorate_proto::raft::v1::Tick;
use quorate_storage::{RowKey, RowKind};

use super::{CommandResult, ShardCommand, validate};
use crate::change::{Change, change};
use crate::conflict;
use crate::error::ApplyError;
use crate::record::Record;
use crate::response::CommandResponse;
use crate::rows::RowTransaction;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn tick(&mut self, tick: &Tick) -> CommandResult {
        validate::tick(tick)?;
        self.check_epoch()?;
        let mut expired = 0;
        for key in &tick.expire {
            expired += usize::from(self.expire(key)?);
        }
        for id in &tick.forget {
            self.state.decisions.forget(id, self.rows)?;
        }
        Ok(CommandResponse::Ticked { expired })
    }

    /// Deletes a key if it is due. It may have been rewritten or locked since it was proposed.
    fn expire(&mut self, key: &[u8]) -> Result<bool, ApplyError> {
        if conflict::is_locked(&self.state.intents, key, self.bugs) {
            return Ok(false);
        }
        let key = RowKey::new(RowKind::User, self.ownership.span.keyspace(), key);
        let current = self.rows.get(&key)?.map(Record::decode).transpose()?;
        let deadline = current.as_ref().and_then(|record| record.expiry);
        if deadline.is_none_or(|deadline| deadline > self.position.clock_ms) {
            return Ok(false);
        }
        let deletion = Change {
            key: &key,
            current: current.as_ref(),
            value: None,
            expiry: None,
            revision: self.position.index,
            commit_time: self.position.log_time,
        };
        change(deletion, self.rows, &mut self.state.deadline_hint)?;
        Ok(true)
    }
}
