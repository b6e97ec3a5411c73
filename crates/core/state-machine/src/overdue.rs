//! Which keys a leader expires ahead of a write, so that the write finds no overdue key.
//!
//! The verdict is a Tick, and not a part of the write's entry, because a key changes at most once
//! per revision and commit time. Apply checks each key again, so a Tick may name too many.

use bytes::Bytes;
use quorate_proto::etcdserverpb::TxnRequest;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::limits::{KEY_BYTES_MAX, TXN_ROWS_MAX};
use quorate_proto::raft::v1::command::Action;
use quorate_proto::raft::v1::etcd_command::Action as EtcdAction;
use quorate_proto::raft::v1::{Command, KeyLock, LockSet, RangeLock, Tick};
use quorate_proto::span::{KeyRange, is_before};
use quorate_storage::{Lookup, RowKind};

use crate::command;
use crate::error::ApplyError;
use crate::execute::may_write;
use crate::program::lock_set;
use crate::record::head_may_be_due;
use crate::rows::RowView;

/// The most keys of one Tick. Keys of the greatest length then take 1 MiB.
const TICK_KEYS_MAX: usize = 256;

/// Returns the keys and ranges that a client's command names, unless it only reads.
#[must_use]
pub fn named_by(command: &Command) -> Option<LockSet> {
    let mut named = LockSet::default();
    match command.action.as_ref()? {
        Action::Write(write) if may_write(write) => {
            named.keys.extend(write.operations.iter().map(|it| key_lock(&it.key)));
        }
        Action::Txn(txn) => {
            let program = txn.program.as_ref().filter(|it| !it.is_read_only())?;
            named = lock_set(program, txn.fence.as_ref());
        }
        Action::Etcd(etcd) => match etcd.action.as_ref()? {
            EtcdAction::Txn(txn) if !txn.is_read_only() => add_etcd_txn(txn, &mut named),
            _ => return None,
        },
        _ => return None,
    }
    Some(named)
}

fn key_lock(key: &Bytes) -> KeyLock {
    KeyLock { key: key.clone(), ..KeyLock::default() }
}

fn add_etcd_txn(txn: &TxnRequest, named: &mut LockSet) {
    for compare in &txn.compare {
        add_etcd_keys(&compare.key, &compare.range_end, named);
    }
    for request in txn.success.iter().chain(&txn.failure).filter_map(|it| it.request.as_ref()) {
        match request {
            Request::RequestPut(it) => named.keys.push(key_lock(&it.key)),
            Request::RequestRange(it) => add_etcd_keys(&it.key, &it.range_end, named),
            Request::RequestDeleteRange(it) => add_etcd_keys(&it.key, &it.range_end, named),
            Request::RequestTxn(nested) => add_etcd_txn(nested, named),
        }
    }
}

fn add_etcd_keys(key: &Bytes, range_end: &[u8], named: &mut LockSet) {
    if range_end.is_empty() {
        named.keys.push(key_lock(key));
    } else {
        let KeyRange { start, end } = KeyRange::of(key, range_end);
        named.ranges.push(RangeLock { start, end, ..RangeLock::default() });
    }
}

/// Returns the keys that can be due at `clock_ms`. `head` looks up the beginning of a key's record
/// in memory; a key that it does not know is left for apply to judge.
pub fn among_keys(keys: &[KeyLock], clock_ms: u64, head: impl Fn(&[u8]) -> Lookup) -> Vec<Bytes> {
    let may_be_due = |key: &[u8]| match head(key) {
        Lookup::Found(head) => head_may_be_due(&head, clock_ms),
        Lookup::Absent => false,
        Lookup::Tree => true,
    };
    // A request may name a key that cannot exist, for which apply would reject the whole Tick.
    let possible =
        keys.iter().map(|it| &it.key).filter(|it| (1..=KEY_BYTES_MAX).contains(&it.len()));
    possible.filter(|key| may_be_due(key)).cloned().collect()
}

/// Returns the keys that are due at `clock_ms` among those that a transaction can visit in
/// `ranges`. It may block on the disk.
///
/// # Errors
/// A failed read.
pub fn in_ranges(
    ranges: &[RangeLock],
    clock_ms: u64,
    rows: &impl RowView,
    keyspace: u32,
) -> Result<Vec<Bytes>, ApplyError> {
    let (mut due, mut visited) = (Vec::new(), 0);
    for range in ranges.iter().filter(|it| is_before(&it.start, &it.end)) {
        let mut live = 0;
        for row in rows.range(RowKind::User, keyspace, &range.start, &range.end, range.reverse) {
            if visited == TXN_ROWS_MAX {
                return Ok(due);
            }
            visited += 1;
            let (key, record) = row?;
            if head_may_be_due(&record, clock_ms) {
                due.push(Bytes::copy_from_slice(key.key()));
                continue;
            }
            live += 1;
            if live == range.limit {
                break;
            }
        }
    }
    Ok(due)
}

/// Returns the Ticks that delete those of `keys` that are due at `clock_ms`.
pub fn ticks(keys: &[Bytes], clock_ms: u64) -> impl Iterator<Item = Command> {
    keys.chunks(TICK_KEYS_MAX)
        .map(move |keys| command::tick(Tick { expire: keys.to_vec(), ..Tick::default() }, clock_ms))
}
