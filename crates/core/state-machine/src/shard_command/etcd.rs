//! EtcdCommand: the writes and compactions of the etcd API.

use std::cell::RefCell;

use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::{EtcdCommand, LockSet, RangeLock};
use quorate_proto::v1::ChangeCause;
use quorate_storage::{RowKey, RowKind};

use super::{CommandResult, ShardCommand};
use crate::change::{Change, Succession, change_with};
use crate::etcd::{EtcdFailure, EtcdRows, Evaluator, Mutation, Position};
use crate::response::{CommandResponse, EtcdResponse, Rejection};
use crate::rows::{RowTransaction, TransactionView};

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn etcd(&mut self, command: &EtcdCommand) -> CommandResult {
        self.check_epoch()?;
        self.check_mode(|| true)?;
        let history = &self.state.derived.history;
        if !history.recording || history.revisions.is_none() {
            return Err(self.ownership.wrong_shard("it does not serve the etcd API yet").into());
        }
        // With one shard, only a strict cut holds an intent, and that covers all keys.
        if !self.state.intents.is_empty() {
            let all = RangeLock { deletes: true, ..RangeLock::default() };
            self.check_unlocked(&LockSet { keys: Vec::new(), ranges: vec![all] }, &[])?;
        }
        let result = match &command.action {
            Some(Action::Txn(txn)) => self.etcd_txn(command, txn),
            Some(Action::Compact(revision)) => self.compact(command, *revision),
            Some(Action::SkipRevision(_)) => {
                self.state.derived.history.skip_unwatchable(self.rows)?;
                Ok(TxnResponse::default())
            }
            None => return Err(Rejection::malformed("it has no action").into()),
        };
        let revision = self.state.derived.history.revision_at(self.position.index).cast_signed();
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        Ok(CommandResponse::Etcd(EtcdResponse(match result {
            Ok(response) => Ok(Box::new(TxnResponse { header, ..response })),
            Err(EtcdFailure::Refused(error)) => Err(error),
            Err(EtcdFailure::Failed(error)) => return Err(error.into()),
        })))
    }

    /// The state before this entry, whose time bounds that of every change.
    fn etcd_position(&self, command: &EtcdCommand) -> Position {
        Position {
            keyspace: self.ownership.span.keyspace(),
            revision: self.position.revision - 1,
            log_time: self.position.log_time,
            min_revision: command.min_revision,
        }
    }

    fn etcd_txn(
        &mut self,
        command: &EtcdCommand,
        txn: &TxnRequest,
    ) -> Result<TxnResponse, EtcdFailure> {
        txn.check()?;
        let (at, entry) = (self.etcd_position(command), self.position);
        let succession = Succession::at(self.position.level);
        let (rows, derived) = (RefCell::new(&mut *self.rows), &mut self.state.derived);
        let mut apply = |Mutation { key, current, value, lifetime, position }: Mutation<'_>| {
            let written = Change {
                key: &RowKey::new(RowKind::User, at.keyspace, key),
                current,
                value,
                lifetime,
                entry,
                commit_time: entry.log_time,
                cause: ChangeCause::Write,
                position,
            };
            let adjust = |record| succession.adjust(current, record);
            change_with(adjust, written, &mut **rows.borrow_mut(), derived).map(drop)
        };
        Evaluator::write(
            EtcdRows::new(TransactionView(&rows), at),
            txn,
            &command.lease_user,
            &mut apply,
        )
    }

    fn compact(
        &mut self,
        command: &EtcdCommand,
        revision: u64,
    ) -> Result<TxnResponse, EtcdFailure> {
        let (at, rows) = (self.etcd_position(command), RefCell::new(&mut *self.rows));
        let view = EtcdRows::new(TransactionView(&rows), at);
        if revision <= view.compact_revision()? {
            return Err(EtcdError::Compacted.into());
        }
        let bounds = view.bounds_from(revision)?;
        self.state.derived.history.compact(bounds, self.rows)?;
        Ok(TxnResponse::default())
    }
}
