//! The commands of CRDT shards, whose rules are in [`quorate_crdt`].

use std::sync::Arc;

use quorate_crdt::Command;
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::raft::v1::CrdtCommand;

use super::{CommandResult, ShardCommand};
use crate::crdt_rows::{CrdtTransaction, ledger_key};
use crate::error::ApplyError;
use crate::response::{CommandResponse, Rejection};
use crate::rows::RowTransaction;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn crdt(&mut self, command: CrdtCommand) -> CommandResult {
        let command = Command::from_proto(command).map_err(|it| Rejection::malformed(it.0))?;
        let (span, keyspace) = (&self.ownership.span, self.ownership.span.keyspace());
        if keyspace == DEFAULT_KEYSPACE_ID {
            return Err(Rejection::malformed("the default keyspace has no CRDT type").into());
        }
        self.check_epoch()?;
        if !command.all_keys(|key| span.contains(key)) {
            return Err(self.ownership.wrong_shard("the command has keys of another shard").into());
        }
        let published = self.state.crdt.as_deref();
        let mut ledger = published.cloned().unwrap_or_default();
        let mut cells = CrdtTransaction { rows: &mut *self.rows, keyspace };
        let result = ledger.apply(&command, self.position.index, &mut cells)?;
        let applied = result.map_err(Rejection::Crdt)?;
        if published != Some(&ledger) {
            self.rows.put(&ledger_key(), ledger.encode()).map_err(ApplyError::from)?;
            self.state.crdt = Some(Arc::new(ledger));
        }
        Ok(CommandResponse::Crdt(applied))
    }
}
