//! Checks the form of the commands for transactions, expiry, leases and imports. Proposers do so
//! too, but a row that storage refuses, or that does not decode, would stop every replica.

use prost::Message;
use quorate_proto::key_action::KeyAction;
use quorate_proto::limits::{
    IMPORT_ROWS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, PRINCIPAL_TAG_BYTES, TXN_ROWS_MAX,
    TXN_STEPS_MAX, VALUE_BYTES_CEILING,
};
use quorate_proto::program::Step;
use quorate_proto::raft::v1::{
    Decide, ImportBatch, LeaseChange, LockSet, Prepare, PrepareAndDecide, Resolve, RunProgram,
    Tick, TxnAttempt, TxnWrite,
};
use quorate_proto::span::is_before;
use quorate_proto::v1::{CrdtType, KeyspaceMode, LeaseRow, Program};
use quorate_proto::version::TXN_LEVEL;

use crate::leases::LEASES_PER_ENTRY_MAX;
use crate::program::lock_set;
use crate::range_set::RangeSet;
use crate::response::Rejection;
use crate::txn_table::TXN_ID_BYTES;

pub(super) fn ttl(level: u32, clock_ms: u64) -> Result<(), Rejection> {
    require(level >= TXN_LEVEL, "its format level has no TTLs")?;
    require(clock_ms != 0, "it has a TTL but no clock")
}

/// Returns the program and its lock set.
pub(super) fn txn(txn: &RunProgram) -> Result<(&Program, LockSet), Rejection> {
    let program = txn.program.as_ref().ok_or_else(|| Rejection::malformed("it has no program"))?;
    let steps = program.steps();
    // The program of a Batch with a lease or fence has one more step, which marks it.
    let marker = usize::from(matches!(steps.last(), Some(Step::Nested)));
    at_most(steps.len() - marker, TXN_STEPS_MAX, "compares and operations")?;
    for step in steps {
        if let Step::Key(operation) = step
            && let Some(given) = operation.key_action().and_then(KeyAction::value)
        {
            value(given)?;
        }
    }
    let lock_set = lock_set(program, txn.fence.as_ref());
    locks(Some(&lock_set))?;
    Ok((program, lock_set))
}

pub(super) fn prepare(prepare: &Prepare) -> Result<(&TxnAttempt, &LockSet), Rejection> {
    fits_in_row(prepare, "bytes of locks")?;
    let locks = locks(prepare.locks.as_ref())?;
    // A strict cut has no anchor, and locks only shared ranges.
    let needs_anchor = !locks.keys.is_empty() || locks.ranges.iter().any(|range| range.deletes);
    Ok((attempt(prepare.attempt.as_ref(), needs_anchor)?, locks))
}

pub(super) fn decide(decide: &Decide) -> Result<(&TxnAttempt, &LockSet), Rejection> {
    fits_in_row(decide, "bytes in its decision")?;
    let locks = locks(decide.locks.as_ref())?;
    require(decide.outcome.is_some(), "it has no outcome")?;
    let applied = decide.outcome.as_ref().is_some_and(|outcome| outcome.applied);
    require(applied || decide.writes.is_empty(), "it has writes but is not applied")?;
    writes(&decide.writes)?;
    // A participant would skip such a write, and the commit would not be atomic.
    let deleted = RangeSet::of_locks(locks.ranges.iter().filter(|range| range.deletes));
    let is_locked = |write: &TxnWrite| {
        let at = locks.keys.binary_search_by(|lock| lock.key.cmp(&write.key));
        at.is_ok_and(|at| locks.keys[at].exclusive)
            || write.value.is_none() && deleted.contains(&write.key)
    };
    require(decide.writes.iter().all(is_locked), "it writes a key without an exclusive lock")?;
    Ok((attempt(decide.attempt.as_ref(), true)?, locks))
}

/// Returns the attempt, the program with its guards, and the lock set.
pub(super) fn prepare_and_decide(
    commit: &PrepareAndDecide,
) -> Result<(&TxnAttempt, &RunProgram, &Program, LockSet), Rejection> {
    fits_in_row(commit, "bytes in its decision")?;
    let run = commit.txn.as_ref().ok_or_else(|| Rejection::malformed("it has no program"))?;
    let (program, locks) = txn(run)?;
    require(locks.ranges.is_empty(), "it locks ranges")?;
    commit.rows.iter().try_for_each(|row| value(&row.value))?;
    Ok((attempt(commit.attempt.as_ref(), true)?, run, program, locks))
}

pub(super) fn resolve(resolve: &Resolve) -> Result<(), Rejection> {
    resolve.resolutions.iter().try_for_each(|it| id(&it.id).and_then(|()| writes(&it.writes)))
}

pub(super) fn tick(tick: &Tick) -> Result<(), Rejection> {
    let count = tick.expire.len() + tick.separate.len() + tick.forget.len();
    at_most(count, TXN_ROWS_MAX, "keys and ids")?;
    let is_known = tick.mode.is_none_or(|it| KeyspaceMode::try_from(it.mode).is_ok());
    require(is_known, "its mode is unknown")?;
    tick.expire.iter().chain(&tick.separate).try_for_each(|it| key(it))?;
    tick.forget.iter().try_for_each(|it| id(it))
}

pub(super) fn import(batch: &ImportBatch, has_cells: bool) -> Result<(), Rejection> {
    let ImportBatch { rows, crdt_rows, crdt_type, .. } = batch;
    require(batch.leases.iter().all(LeaseRow::is_valid), "it has an invalid lease")?;
    at_most(batch.row_count(), if batch.clears() { 0 } else { IMPORT_ROWS_MAX }, "rows")?;
    require(batch.round != 0, "it has no round")?;
    require(CrdtType::try_from(*crdt_type).is_ok(), "its CRDT type is unknown")?;
    let fits = if *crdt_type == 0 { crdt_rows.is_empty() && !has_cells } else { rows.is_empty() };
    require(fits, "it mixes plain and CRDT rows")?;
    // A key changes at most once per commit time, which identifies its change row.
    require(rows.is_sorted_by(|a, b| a.key < b.key), "its rows are out of order")?;
    rows.iter().try_for_each(|row| key(&row.key).and_then(|()| value(&row.value)))
}

pub(super) fn lease(change: &LeaseChange, clock_ms: u64) -> Result<(), Rejection> {
    let LeaseChange { grant, renew, revoke, expire, detach, unrenewed, extend } = change;
    let count = grant.len() + renew.len() + revoke.len() + expire.len() + detach.len();
    at_most(count + unrenewed.len() + extend.len(), LEASES_PER_ENTRY_MAX, "leases")?;
    let has_ttl = !(grant.is_empty() && renew.is_empty() && extend.is_empty());
    require(clock_ms != 0 || !has_ttl, "it has a TTL but no clock")?;
    grant.iter().try_for_each(|it| {
        require(it.id != 0 && it.ttl_ms != 0, "it grants a lease without an id or a TTL")?;
        at_most(it.owner.len(), PRINCIPAL_TAG_BYTES, "bytes in the owner of a lease")
    })
}

fn attempt(attempt: Option<&TxnAttempt>, needs_anchor: bool) -> Result<&TxnAttempt, Rejection> {
    let attempt = attempt.ok_or_else(|| Rejection::malformed("it has no attempt"))?;
    id(&attempt.id)?;
    id(&attempt.first_id)?;
    // The anchor can be the start of a range.
    bound(&attempt.anchor)?;
    require(!needs_anchor || !attempt.anchor.is_empty(), "it has no anchor")?;
    Ok(attempt)
}

fn locks(locks: Option<&LockSet>) -> Result<&LockSet, Rejection> {
    let locks = locks.ok_or_else(|| Rejection::malformed("it has no lock set"))?;
    let LockSet { keys, ranges } = locks;
    // A fence adds one key.
    at_most(keys.len().max(ranges.len()), TXN_STEPS_MAX + 1, "locked keys or ranges")?;
    keys.iter().try_for_each(|lock| key(&lock.key))?;
    require(keys.is_sorted_by(|a, b| a.key < b.key), "its locked keys are out of order")?;
    ranges.iter().try_for_each(|it| bound(&it.start).and_then(|()| bound(&it.end)))?;
    require(ranges.iter().all(|it| is_before(&it.start, &it.end)), "it locks an empty range")?;
    Ok(locks)
}

fn writes(writes: &[TxnWrite]) -> Result<(), Rejection> {
    // A key changes at most once per commit time, which identifies its change row.
    require(writes.is_sorted_by(|a, b| a.key < b.key), "its writes are out of order")?;
    writes.iter().try_for_each(|write| key(&write.key).and_then(|()| value(write.value())))
}

fn fits_in_row(message: &impl Message, what: &'static str) -> Result<(), Rejection> {
    if message.encoded_len() > MESSAGE_BYTES_MAX {
        return Err(Rejection::TxnTooLarge { what, limit: MESSAGE_BYTES_MAX as u64 });
    }
    Ok(())
}

fn key(key: &[u8]) -> Result<(), Rejection> {
    require(!key.is_empty(), "it has an empty key")?;
    at_most(key.len(), KEY_BYTES_MAX, "bytes in a key")
}

/// A bound can be the successor of a longest key.
fn bound(bound: &[u8]) -> Result<(), Rejection> {
    at_most(bound.len(), KEY_BYTES_MAX + 1, "bytes in an anchor or a bound")
}

fn value(value: &[u8]) -> Result<(), Rejection> {
    at_most(value.len(), VALUE_BYTES_CEILING, "bytes in a value")
}

fn id(id: &[u8]) -> Result<(), Rejection> {
    require(id.len() == TXN_ID_BYTES, "a transaction id is not 16 bytes long")
}

fn at_most(count: usize, limit: usize, what: &str) -> Result<(), Rejection> {
    if count > limit {
        return Err(Rejection::malformed(format!("it has {count} {what}; the limit is {limit}")));
    }
    Ok(())
}

fn require(holds: bool, otherwise: &str) -> Result<(), Rejection> {
    if holds { Ok(()) } else { Err(Rejection::malformed(otherwise)) }
}
