//! Atomic execution of a write. All conditions are checked against the state before the write, and
//! then either every operation is applied or none.
//!
//! A small write can name gigabytes of stored values, so it holds one at a time, apart from those
//! in its response.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::{
    limits::{BATCH_ANSWER_BYTES_MAX, KEY_BYTES_MAX},
    raft::v1::{CommandOperation, Write, command_operation::Kind},
    v1::{ChangeCause, condition::Expect},
};
use quorate_storage::{RowKey, RowKind};

use super::{
    change::{Change, Derived, EntryPosition, Lifetime, change, change_lifetime},
    error::ApplyError,
    log_time::LogTime,
    operation::{
        BadSum, Mutation, NotANumber, Operation, OperationResult, PreviousValue, ReadValue, append,
    },
    program::holds,
    record::StoredRecord,
    response::{Rejection, WriteResult},
    rows::RowTransaction,
    value::RowValue,
};

/// Returns whether any operation sets a TTL.
pub(crate) fn has_ttl(write: &Write) -> bool {
    write.operations.iter().any(|operation| operation.ttl_ms != 0)
}

/// Returns whether any operation can change its key.
pub(crate) fn may_write(write: &Write) -> bool {
    write.operations.iter().any(CommandOperation::may_write)
}

/// Validates a write. The proposer has done so already, but apply does not rely on that.
///
/// # Errors
/// [`ApplyError::UnknownFeature`] for a feature of a newer version, which this one must not skip.
pub fn check_write(write: &Write, index: u64) -> Result<Result<(), Rejection>, ApplyError> {
    let unknown = |what: &str, at: usize| ApplyError::UnknownFeature {
        index,
        detail: format!("operation {at} of the write has an unknown {what}"),
    };
    let malformed = |detail: String| Ok(Err(Rejection::Malformed { detail }));
    if write.operations.is_empty() {
        return malformed("it has no operations".to_owned());
    }
    for (at, operation) in write.operations.iter().enumerate() {
        if operation.kind.is_none() {
            return Err(unknown("kind", at));
        }
        if operation.condition.as_ref().is_some_and(|condition| condition.expect.is_none()) {
            return Err(unknown("condition", at));
        }
        if operation.key.is_empty() || operation.key.len() > KEY_BYTES_MAX {
            return malformed(format!(
                "the key of operation {at} is {} bytes long",
                operation.key.len()
            ));
        }
        if (operation.ttl_ms != 0 || operation.keep_ttl) && !operation.writes_record() {
            return malformed(format!("operation {at} has a TTL but stores no value"));
        }
        if matches!(operation.kind, Some(Kind::Append(_)))
            && (write.operations.len() > 1 || !append::is_well_formed(operation))
        {
            return malformed("an append must be alone, unconditional and in a lane".to_owned());
        }
    }
    if write.operations.len() > 1 {
        let mut keys = BTreeSet::new();
        for (at, operation) in write.operations.iter().enumerate() {
            if !keys.insert((operation.keyspace, &operation.key)) {
                return malformed(format!("operation {at} repeats the key of another operation"));
            }
        }
    }
    Ok(Ok(()))
}

/// Executes a write that has passed [`check_write`]. Changes nothing if it returns [`NotANumber`].
pub(crate) fn execute(
    write: &Write,
    entry: EntryPosition,
    rows: &mut impl RowTransaction,
    derived: &mut Derived,
) -> Result<Result<WriteResult, NotANumber>, ApplyError> {
    let mut steps = Vec::with_capacity(write.operations.len());
    for operation in &write.operations {
        steps.push(PendingOperation::check(operation, entry, rows)?);
    }
    let applied = steps.iter().all(|step| step.condition_held);

    // Evaluate every operation before changing a row, because any of them may fail.
    let mut budget = BATCH_ANSWER_BYTES_MAX;
    let mut results = Vec::with_capacity(steps.len());
    for (position, step) in steps.iter_mut().enumerate() {
        step.current = match step.needs_value() || derived.history.records(entry.log_time) {
            true => read(&step.row_key, rows)?,
            false => read_header(&step.row_key, rows)?,
        };
        let mut value = step.returned_value(applied, &mut budget, rows)?;
        let mut result = step.initial_result(&mut value);
        if applied {
            // Only a read still has its value; a previous one is in the result.
            if let Some(value) = value {
                result.read = ReadValue::Value(value);
            }
            step.mutation = match step.evaluate(entry.clock_ms) {
                Ok(mutation) => mutation,
                Err(cause) => {
                    let overflow = cause == BadSum::Overflow;
                    return Ok(Err(NotANumber { operation: position, overflow }));
                }
            };
        }
        if let Some(StoredRecord { value: RowValue::Inline(value), .. }) = &mut step.current {
            *value = Bytes::new();
        }
        results.push(result);
    }
    for (step, result) in steps.into_iter().zip(&mut results) {
        step.apply(entry, result, rows, derived)?;
    }
    Ok(Ok(WriteResult {
        applied,
        replayed: false,
        index: derived.history.revision_at(entry.index),
        log_time: entry.log_time,
        results,
    }))
}

fn read(key: &RowKey, rows: &mut impl RowTransaction) -> Result<Option<StoredRecord>, ApplyError> {
    Ok(rows.get(key)?.map(StoredRecord::decode).transpose()?)
}

/// Like [`read`], but an inline value may be truncated.
pub(crate) fn read_header(
    key: &RowKey,
    rows: &mut impl RowTransaction,
) -> Result<Option<StoredRecord>, ApplyError> {
    match rows.get_head(key)?.map(StoredRecord::decode).transpose() {
        Ok(record) => Ok(record),
        // The head has room for only one optional field.
        Err(_) => read(key, rows),
    }
}

/// An operation, the state of its key before the write, and the change to make.
struct PendingOperation<'a> {
    operation: &'a CommandOperation,
    row_key: RowKey,
    /// Read when the operation is evaluated, and then kept without an inline value.
    current: Option<StoredRecord>,
    condition_held: bool,
    mutation: Mutation,
}

impl<'a> PendingOperation<'a> {
    /// Evaluates the operation's condition.
    fn check(
        operation: &'a CommandOperation,
        entry: EntryPosition,
        rows: &mut impl RowTransaction,
    ) -> Result<Self, ApplyError> {
        let created = append::created_key(operation, entry.index);
        let key = created.as_ref().unwrap_or(&operation.key);
        let row_key = RowKey::new(RowKind::User, operation.keyspace, key);
        let expect = operation.condition.as_ref().and_then(|condition| condition.expect.as_ref());
        let condition_held = match (&created, expect) {
            // An append never overwrites.
            (Some(_), _) => rows.get(&row_key)?.is_none(),
            (None, None) => true,
            (None, Some(expect @ Expect::Value(_))) => {
                let current = read(&row_key, rows)?;
                let current = current.map(|it| it.load(operation.keyspace, key, |it| rows.get(it)));
                holds(expect, current.transpose()?.as_ref())
            }
            (
                None,
                Some(
                    expect @ (Expect::Absent(_)
                    | Expect::Revision(_)
                    | Expect::RevisionIn(_)
                    | Expect::RevisionNotIn(_)),
                ),
            ) => holds(expect, read_header(&row_key, rows)?.map(StoredRecord::unloaded).as_ref()),
        };
        Ok(Self { operation, row_key, current: None, condition_held, mutation: Mutation::None })
    }

    fn is_read(&self) -> bool {
        self.operation.returns_value()
    }

    /// Returns whether its effect or its result depends on the key's value.
    fn needs_value(&self) -> bool {
        self.operation.return_previous
            || self.operation.key_action().is_some_and(|action| action.needs_value())
    }

    /// Computes the change to the key, if the write is applied with this clock.
    fn evaluate(&self, clock_ms: u64) -> Result<Mutation, BadSum> {
        let Some(action) = self.operation.key_action() else { return Ok(Mutation::None) };
        let (current, ttl_ms) = (self.current.as_ref(), self.operation.ttl_ms);
        let expiry = (ttl_ms != 0).then(|| clock_ms.saturating_add(ttl_ms));
        let lifetime = Lifetime { expiry, lease: None };
        let operation = Operation { action, lifetime, keep_ttl: self.operation.keep_ttl };
        operation.evaluate(current.map(|it| (it.value.inline(), Lifetime::of(current))))
    }

    /// Reads the current value if the response includes it, and charges it to `budget`.
    fn returned_value(
        &self,
        applied: bool,
        budget: &mut usize,
        rows: &mut impl RowTransaction,
    ) -> Result<Option<Bytes>, ApplyError> {
        let is_returned = if self.is_read() { applied } else { self.operation.return_previous };
        let value = self.current.as_ref().map(|record| &record.value);
        let Some(value) = value.filter(|it| is_returned && it.size() <= *budget) else {
            return Ok(None);
        };
        *budget -= value.size();
        value.clone().load(self.row_key.keyspace(), self.row_key.key(), |it| rows.get(it)).map(Some)
    }

    /// Returns the result as it stands if the write is not applied. Takes `value` if it is returned
    /// as the previous one.
    fn initial_result(&self, value: &mut Option<Bytes>) -> OperationResult {
        let mut result =
            OperationResult { condition_held: self.condition_held, ..OperationResult::default() };
        let Some(record) = &self.current else { return result };
        result.found = true;
        result.revision = record.revision;
        result.create_revision = record.create_revision;
        result.log_time = LogTime(record.log_time);
        if self.is_read() {
            result.read = ReadValue::Omitted;
            result.expires_at_ms = record.expiry.unwrap_or(0);
            result.lease_id = record.lease.unwrap_or(0);
        } else if self.operation.return_previous {
            result.previous = Some(PreviousValue {
                value: value.take(),
                revision: record.revision,
                create_revision: record.create_revision,
                log_time: LogTime(record.log_time),
            });
        }
        result
    }

    /// Writes the mutation and updates the revisions.
    fn apply(
        self,
        entry: EntryPosition,
        result: &mut OperationResult,
        rows: &mut impl RowTransaction,
        derived: &mut Derived,
    ) -> Result<(), ApplyError> {
        let EntryPosition { revision, log_time, .. } = entry;
        let (key, current) = (&self.row_key, self.current.as_ref());
        let keeps_value = matches!(self.mutation, Mutation::Expire(_));
        let (value, lifetime) = match self.mutation {
            Mutation::None => return Ok(()),
            Mutation::Expire(lifetime) => (None, lifetime),
            Mutation::Delete => (None, Lifetime::default()),
            Mutation::Store { value, lifetime, sum } => {
                result.number = sum;
                (Some(value), lifetime)
            }
        };
        // Only a change row and an expire need the previous value.
        let needs_value = keeps_value || derived.history.records(log_time);
        let whole = if needs_value { read(key, rows)? } else { None };
        let current = whole.as_ref().or(current);
        let (commit_time, cause) = (log_time, ChangeCause::Write);
        let written =
            Change { key, current, value, lifetime, entry, commit_time, cause, position: 0 };
        result.create_revision = match keeps_value {
            true => change_lifetime(written, rows, derived)?,
            false => change(written, rows, derived)?,
        };
        (result.revision, result.log_time) = (revision, log_time);
        Ok(())
    }
}
