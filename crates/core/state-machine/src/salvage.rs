//! The rules by which an offline recovery makes a valid state out of the rows that are left.

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb::TxnRequest;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::raft::v1::command::Action;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{Command, CommandOperation, RunProgram, etcd_command};
use quorate_proto::span::KeyRange;
use quorate_raft::{Entry, EntryKind};
use quorate_storage::{RowKey, RowKind};

use crate::crdt_rows::ledger_key;
use crate::decisions::decision_key;
use crate::error::DecodeError;
use crate::expiry::expiry_key;
use crate::history::{HistoryState, RevisionBounds};
use crate::leases::{Lease, attachment_key, deadline_key, is_lease_row, numbers_of};
use crate::log_time::LogTime;
use crate::mode::ModeState;
use crate::record::StoredRecord;
use crate::row_kind::meta::Seal;
use crate::value_owner::owned_value;

/// Returns whether the existence of a row follows from another one; see [`implied_rows`].
#[must_use]
pub fn is_implied(key: &RowKey) -> bool {
    match key.kind() {
        RowKind::Expiry | RowKind::Attachment | RowKind::Value => true,
        RowKind::Lease => !is_lease_row(key),
        _ => false,
    }
}

/// Returns the rows that exist exactly as long as this one does. A value row comes with its
/// [hash](quorate_storage::row_hash), and the others are empty.
#[must_use]
pub fn implied_rows(key: &RowKey, record: &Bytes) -> Vec<(RowKey, Option<u128>)> {
    let (keyspace, mut empty) = (key.keyspace(), Vec::new());
    if key.kind() == RowKind::User
        && let Ok(record) = StoredRecord::decode(record.clone())
    {
        empty.extend(record.expiry.map(|deadline| expiry_key(keyspace, deadline, key.key())));
        empty.extend(record.lease.map(|id| attachment_key(keyspace, id, key.key())));
    } else if key.kind() == RowKind::Lease
        && let Ok([id]) = numbers_of::<1>(key)
        && let Ok(lease) = Lease::decode(id, record.clone())
    {
        empty.extend(lease.is_indexed.then(|| deadline_key(keyspace, lease.deadline_ms, id)));
    }
    let value = owned_value(key, record).map(|(key, hash)| (key, Some(hash)));
    empty.into_iter().map(|key| (key, None)).chain(value).collect()
}

/// Returns the keys of the single rows on which the effect of any entry may depend.
#[must_use]
pub fn state_keys() -> [RowKey; 4] {
    [Seal::key(), ModeState::key(), ledger_key(), history_key()]
}

/// Returns the key of the state of the change history.
#[must_use]
pub fn history_key() -> RowKey {
    HistoryState::key()
}

/// Returns the row that gives a shard this mode.
#[must_use]
pub fn mode_row(mode: ModeState) -> (RowKey, Bytes) {
    (ModeState::key(), mode.encode().into())
}

/// Returns the state of a change history that has lost all changes and deletion markers. Readers
/// from before `time` or `revision` fail with COMPACTED. `row` is `None` if the state is lost too;
/// the shard's leader then starts the recording and the revision counter again.
///
/// # Errors
/// The row is corrupt.
pub fn restarted_history(
    row: Option<Bytes>,
    time: LogTime,
    revision: u64,
) -> Result<Bytes, DecodeError> {
    let mut history = HistoryState::decode(row)?;
    history.oldest = None;
    history.compacted = history.compacted.max(time);
    // At epoch 0, an empty shard would claim to have all of its past.
    history.map_epoch = history.map_epoch.max(1);
    if let Some(bounds) = &mut history.revisions {
        *bounds = RevisionBounds { compacted: revision, released: history.compacted };
    }
    if let Some(counter) = &mut history.counter {
        counter.raise(revision);
    }
    Ok(history.encode().into())
}

/// What an entry may write. If it has read a row that is lost, this bounds what else is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSet {
    /// Whether the keys and values that it writes do not depend on the present ones.
    pub is_blind: bool,
    /// Whether its effect on a revision counter depends on what it reads.
    pub takes_revision: bool,
    /// The keys that it may write. `None` if it treats each key by itself, so that a lost key does
    /// not affect the others.
    pub keys: Option<Vec<KeyRange>>,
    /// The decision row that it derives from what it reads, for other shards to apply.
    pub decision: Option<RowKey>,
}

impl WriteSet {
    /// Returns the write set of an entry.
    #[must_use]
    pub fn of(entry: &Entry) -> Self {
        let listed = |keys| Self { keys: Some(keys), ..Self::default() };
        match action_of(entry) {
            Some(Action::Write(write)) => {
                let written = write.operations.iter().filter(|it| it.may_write());
                let keys = written.map(|it| KeyRange::of_key(&it.key)).collect();
                Self { is_blind: write.operations.iter().all(is_blind), ..listed(keys) }
            }
            Some(Action::Txn(txn)) => listed(written_by(txn)),
            Some(Action::PrepareAndDecide(commit)) => Self {
                decision: commit.attempt.as_ref().map(decision_key),
                ..listed(written_by(commit.txn.unwrap_or_default()))
            },
            Some(Action::Etcd(etcd)) => {
                let mut keys = Vec::new();
                if let Some(etcd_command::Action::Txn(txn)) = &etcd.action {
                    add_etcd_writes(txn, &mut keys);
                }
                Self { takes_revision: true, ..listed(keys) }
            }
            Some(Action::Decide(_) | Action::Resolve(_) | Action::Steps(_)) => {
                Self { is_blind: true, ..Self::default() }
            }
            Some(Action::Import(batch)) => {
                Self { is_blind: batch.crdt_rows.is_empty(), ..Self::default() }
            }
            _ => Self::default(),
        }
    }
}

fn written_by(txn: RunProgram) -> Vec<KeyRange> {
    let locks = txn.program.map(|program| program.lock_set()).unwrap_or_default();
    let keys = locks.keys.iter().filter(|it| it.exclusive);
    let ranges = locks.ranges.into_iter().filter(|it| it.deletes);
    let ranges = ranges.map(|it| KeyRange { start: it.start, end: it.end });
    keys.map(|it| KeyRange::of_key(&it.key)).chain(ranges).collect()
}

/// Returns the values that a plain write stores.
#[must_use]
pub fn values_of(entry: &Entry) -> Vec<Bytes> {
    let Some(Action::Write(write)) = action_of(entry) else { return Vec::new() };
    let values = write.operations.into_iter().filter_map(|operation| match operation.kind? {
        Kind::Put(value) | Kind::Append(value) => Some(value),
        _ => None,
    });
    values.collect()
}

fn action_of(entry: &Entry) -> Option<Action> {
    let payload = (entry.kind == EntryKind::Command).then(|| entry.payload.clone())?;
    Command::decode(payload).ok()?.action
}

fn is_blind(operation: &CommandOperation) -> bool {
    let stores = matches!(operation.kind, Some(Kind::Put(_) | Kind::Delete(_) | Kind::Append(_)));
    operation.condition.is_none() && !operation.keep_ttl && (stores || !operation.may_write())
}

fn add_etcd_writes(txn: &TxnRequest, keys: &mut Vec<KeyRange>) {
    for request in txn.success.iter().chain(&txn.failure).filter_map(|it| it.request.as_ref()) {
        match request {
            Request::RequestPut(put) => keys.push(KeyRange::of_key(&put.key)),
            Request::RequestDeleteRange(it) => keys.push(KeyRange::of(&it.key, &it.range_end)),
            Request::RequestTxn(nested) => add_etcd_writes(nested, keys),
            Request::RequestRange(_) => {}
        }
    }
}
