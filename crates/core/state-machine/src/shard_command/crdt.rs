//! The commands of CRDT shards, whose rules are in [`quorate_crdt`].

use std::sync::Arc;

use quorate_crdt::{Command, Ledger};
use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::raft::v1::CrdtCommand;
use quorate_proto::v1::{CrdtRow, CrdtType};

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
        let mut ledger = self.ledger();
        let applied = ledger.apply(&command, self.position.index, &mut self.cells())?;
        let applied = applied.map_err(Rejection::Crdt)?;
        self.store_ledger(ledger)?;
        Ok(CommandResponse::Crdt(applied))
    }

    /// Adds the rows of a backup, whose keys must belong to the shard.
    pub fn import_crdt(&mut self, crdt_type: CrdtType, rows: &[CrdtRow]) -> CommandResult<()> {
        let (index, nonce) = (self.position.index, self.position.log_time.millis());
        let mut ledger = self.ledger();
        let imported = ledger.import(crdt_type, rows, index, nonce, &mut self.cells())?;
        imported.map_err(|failure| Rejection::malformed(failure.message))?;
        Ok(self.store_ledger(ledger)?)
    }

    /// Deletes a page of rows, and returns whether more remain.
    pub fn clear_crdt(&mut self) -> CommandResult<bool> {
        Ok(quorate_crdt::clear_page(&mut self.cells())?)
    }

    fn cells(&mut self) -> CrdtTransaction<'_, R> {
        CrdtTransaction { rows: &mut *self.rows, keyspace: self.ownership.span.keyspace() }
    }

    fn ledger(&self) -> Ledger {
        self.state.crdt.as_deref().cloned().unwrap_or_default()
    }

    fn store_ledger(&mut self, ledger: Ledger) -> Result<(), ApplyError> {
        if self.state.crdt.as_deref() != Some(&ledger) {
            self.rows.put(&ledger_key(), ledger.encode())?;
            self.state.crdt = Some(Arc::new(ledger));
        }
        Ok(())
    }
}
