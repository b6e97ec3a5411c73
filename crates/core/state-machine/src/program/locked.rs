//! The rows that participants send to the coordinator of a transaction.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_proto::limits::CROSS_SHARD_READ_BYTES_MAX;
use quorate_proto::raft::v1::{LockSet, ProgramRefusal, RefusalCause};
use quorate_proto::v1::{ScanRow, TxnRange};

use super::buffer::{Halt, WriteBuffer};
use super::source::RowSource;
use crate::change::Lifetime;
use crate::record::Record;

/// Reads what a program needs of the rows under `locks`, in key order.
///
/// # Errors
/// A failed read.
pub fn read_locked<S: RowSource>(
    locks: &LockSet,
    source: &mut S,
) -> Result<Result<Vec<ScanRow>, ProgramRefusal>, S::Error> {
    match read(locks, &mut WriteBuffer::new(source)) {
        Ok(rows) => Ok(Ok(rows)),
        Err(Halt::Refused(refusal)) => Ok(Err(refusal)),
        Err(Halt::Failed(error)) => Err(error),
    }
}

fn read<S: RowSource>(
    locks: &LockSet,
    source: &mut WriteBuffer<'_, S>,
) -> Result<Vec<ScanRow>, Halt<S::Error>> {
    let mut rows: BTreeMap<Bytes, ScanRow> = BTreeMap::new();
    // Where locks overlap, a row with its value replaces one without.
    let mut add = |key: Bytes, record: Record, with_value: bool| {
        if with_value || !rows.contains_key(&key) {
            rows.insert(key.clone(), scan_row(key, record, with_value));
        }
    };
    for lock in &locks.keys {
        if let Some(record) = source.get(&lock.key)? {
            add(lock.key.clone(), record, lock.with_value);
        }
    }
    for lock in &locks.ranges {
        let range = TxnRange { start: lock.start.clone(), end: lock.end.clone() };
        let mut count: u64 = 0;
        source.scan(&range, lock.reverse, lock.with_values, &mut |key, record| {
            add(key, record, lock.with_values);
            count += 1;
            if count == lock.limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }
    if rows.values().map(Message::encoded_len).sum::<usize>() > CROSS_SHARD_READ_BYTES_MAX {
        return Err(Halt::limit(RefusalCause::ReadBytes, CROSS_SHARD_READ_BYTES_MAX));
    }
    Ok(rows.into_values().collect())
}

/// Combines the rows of all participants into a source for the evaluator.
pub fn collect_rows(rows: impl IntoIterator<Item = ScanRow>) -> BTreeMap<Bytes, Record> {
    let entry = |row: ScanRow| {
        let Lifetime { expiry, lease } = Lifetime::new(row.expires_at_ms, row.lease_id);
        let takeover = Some(row.takeover_revision).filter(|it| *it != 0);
        let ScanRow { key, value, revision, create_revision, log_time, .. } = row;
        (
            key,
            Record {
                create_revision,
                revision,
                log_time,
                expiry,
                lease,
                overwrites: 0,
                takeover,
                value,
            },
        )
    };
    rows.into_iter().map(entry).collect()
}

pub(super) fn scan_row(key: Bytes, record: Record, with_value: bool) -> ScanRow {
    // Apply limits the encoded size of these rows, so a new field would change logged results.
    let row = ScanRow { overwrites: 0, ..record.into_row(key) };
    if with_value { row } else { ScanRow { value: Bytes::new(), ..row } }
}
