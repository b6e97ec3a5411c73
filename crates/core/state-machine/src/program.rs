//! The evaluator of transactions. Apply, pinned reads and coordinators all use it, so a program has
//! one meaning on any number of shards.
//!
//! It works in two passes. The first evaluates compares and conditions against the stored rows, and
//! selects the branches. The second runs their operations against a buffer of writes.

mod buffer;
mod compare;
mod guards;
mod locked;
mod source;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_proto::duration::ttl_ms;
use quorate_proto::limits::TXN_RESULT_BYTES_MAX;
use quorate_proto::raft::v1::{ProgramOutcome, ProgramRefusal, RefusalCause, TxnWrite};
use quorate_proto::v1::{
    BatchOperation, BatchResult, Program, ProgramResult, StoredValue, TxnRange, TxnResult, TxnScan,
    TxnScanResult, txn_operation, txn_result,
};
use quorate_proto::version::SUCCESSION_LEVEL;

use crate::change::{Lifetime, Succession};
use crate::operation::{BadSum, Mutation, Operation};
use crate::record::Record;
use buffer::{Halt, WriteBuffer};

pub(crate) use compare::holds;
pub use guards::{Guards, digest, lock_set};
pub use locked::{collect_rows, read_locked};
pub use source::RowSource;

/// An upper bound on the tags and lengths that enclose a result or a row.
const FRAMING_BYTES: usize = 8;

/// What a transaction's writes are stamped with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitStamp {
    /// The revision; 0 across shards, where each shard assigns its own.
    pub revision: u64,
    /// The commit time.
    pub log_time: u64,
    /// The Unix time in milliseconds from which TTLs count.
    pub clock_ms: u64,
    /// The feature level whose rules apply.
    pub level: u32,
}

/// The response and the effect of a program.
#[derive(Clone, Debug, PartialEq)]
pub struct Evaluation {
    /// The response.
    pub outcome: ProgramOutcome,
    /// The net change of each key, in key order. Empty unless the outcome is applied.
    pub writes: Vec<TxnWrite>,
}

impl Evaluation {
    /// Returns the evaluation of a program that is refused.
    #[must_use]
    pub fn refused(refusal: ProgramRefusal) -> Self {
        let outcome = ProgramOutcome { applied: false, result: None, refusal: Some(refusal) };
        Self { outcome, writes: Vec::new() }
    }
}

/// Runs a program without changing `source`.
///
/// # Errors
/// A failed read.
pub fn evaluate<S: RowSource>(
    program: &Program,
    source: &mut S,
    stamp: CommitStamp,
) -> Result<Evaluation, S::Error> {
    evaluate_guarded(program, &Guards::default(), source, stamp)
}

/// Like [`evaluate`], but refuses the program if one of its guards fails.
///
/// # Errors
/// A failed read.
pub fn evaluate_guarded<S: RowSource>(
    program: &Program,
    guards: &Guards,
    source: &mut S,
    stamp: CommitStamp,
) -> Result<Evaluation, S::Error> {
    let mut evaluator =
        Evaluator { rows: WriteBuffer::new(source), guards, stamp, applied: true, result_bytes: 0 };
    let branch = guards.check_fence(&mut evaluator.rows).and_then(|()| evaluator.select(program));
    match branch.and_then(|branch| evaluator.run(branch)) {
        Ok(result) => {
            let outcome =
                ProgramOutcome { applied: evaluator.applied, result: Some(result), refusal: None };
            Ok(Evaluation { outcome, writes: evaluator.rows.into_writes() })
        }
        Err(Halt::Refused(refusal)) => Ok(Evaluation::refused(refusal)),
        Err(Halt::Failed(error)) => Err(error),
    }
}

/// The branch that a program's compares select.
struct Branch<'p> {
    succeeded: bool,
    operations: Vec<Selected<'p>>,
}

enum Selected<'p> {
    Key { operation: &'p BatchOperation, condition_held: bool },
    Scan(&'p TxnScan),
    DeleteRange(&'p TxnRange),
    Nested(Branch<'p>),
}

struct Evaluator<'s, S> {
    rows: WriteBuffer<'s, S>,
    guards: &'s Guards,
    stamp: CommitStamp,
    /// Whether all conditions hold. If not, operations only read.
    applied: bool,
    result_bytes: usize,
}

impl<S: RowSource> Evaluator<'_, S> {
    fn select<'p>(&mut self, program: &'p Program) -> Result<Branch<'p>, Halt<S::Error>> {
        let mut succeeded = true;
        for compare in &program.compares {
            succeeded = succeeded && compare::evaluate(compare, &mut self.rows)?;
        }
        let branch = if succeeded { &program.then } else { &program.otherwise };
        let mut operations = Vec::with_capacity(branch.len());
        for kind in branch.iter().filter_map(|it| it.kind.as_ref()) {
            operations.push(match kind {
                txn_operation::Kind::Key(operation) => {
                    Selected::Key { operation, condition_held: self.check_condition(operation)? }
                }
                txn_operation::Kind::Scan(scan) => Selected::Scan(scan),
                txn_operation::Kind::DeleteRange(range) => Selected::DeleteRange(range),
                txn_operation::Kind::Nested(nested) => Selected::Nested(self.select(nested)?),
            });
        }
        Ok(Branch { succeeded, operations })
    }

    fn check_condition(&mut self, operation: &BatchOperation) -> Result<bool, Halt<S::Error>> {
        let Some(expect) = operation.condition.as_ref().and_then(|it| it.expect.as_ref()) else {
            return Ok(true);
        };
        let held = holds(expect, self.rows.get(&operation.key)?.as_ref());
        self.applied &= held;
        Ok(held)
    }

    fn run(&mut self, branch: Branch<'_>) -> Result<ProgramResult, Halt<S::Error>> {
        let mut results = Vec::with_capacity(branch.operations.len());
        for selected in branch.operations {
            let kind = match selected {
                Selected::Key { operation, condition_held } => {
                    let result = BatchResult { condition_held, ..self.run_on_key(operation)? };
                    self.result_bytes += result.encoded_len() + FRAMING_BYTES;
                    txn_result::Kind::Key(result)
                }
                Selected::Scan(scan) => txn_result::Kind::Scan(self.scan(scan)?),
                Selected::DeleteRange(range) => {
                    txn_result::Kind::DeleteRange(self.delete_range(range)?)
                }
                Selected::Nested(nested) => txn_result::Kind::Nested(self.run(nested)?),
            };
            if self.result_bytes > TXN_RESULT_BYTES_MAX {
                return Err(Halt::limit(RefusalCause::ResultBytes, TXN_RESULT_BYTES_MAX));
            }
            results.push(TxnResult { kind: Some(kind) });
        }
        Ok(ProgramResult { succeeded: branch.succeeded, results })
    }

    fn run_on_key(&mut self, operation: &BatchOperation) -> Result<BatchResult, Halt<S::Error>> {
        let key = &operation.key;
        let current = self.rows.get(key)?;
        let mut result = current.as_ref().map(|it| read_result(operation, it)).unwrap_or_default();
        let Some(action) = operation.key_action().filter(|_| self.applied) else {
            return Ok(result);
        };
        let ttl = ttl_ms(operation.ttl).ok().filter(|ttl| *ttl > 0);
        let deadline = ttl.map_or(0, |ttl| self.stamp.clock_ms.saturating_add(ttl));
        let lifetime = Lifetime::new(deadline, operation.lease_id);
        let stored = current.as_ref().map(|it| (&it.value[..], Lifetime::of(Some(it))));
        let mutation =
            Operation { action, lifetime, keep_ttl: operation.keep_ttl }.evaluate(stored);
        let content = match mutation.map_err(|cause| Halt::Refused(bad_sum(key, cause)))? {
            Mutation::None => return Ok(result),
            Mutation::Expire(lifetime) => current.as_ref().map(|it| (it.value.clone(), lifetime)),
            Mutation::Delete => None,
            Mutation::Store { value, lifetime, sum } => {
                result.number = sum.unwrap_or(0);
                Some((value, lifetime))
            }
        };
        self.guards.check_lease(operation.lease_id)?;
        let CommitStamp { revision, log_time, level, .. } = self.stamp;
        let change = self.rows.change(key.clone(), current.as_ref().map(|it| it.create_revision));
        let stored = change.stored_create_revision;
        change.is_recreated |= level >= SUCCESSION_LEVEL && stored.is_some() && current.is_none();
        let create_revision = stored.filter(|_| !change.is_recreated).unwrap_or(revision);
        let record = content.map(|(value, Lifetime { expiry, lease })| Record {
            create_revision,
            revision,
            log_time,
            expiry,
            lease,
            overwrites: 0,
            takeover: current.as_ref().and_then(|it| it.takeover),
            value,
        });
        change.record = record.map(|it| Succession::at(level).adjust(current.as_ref(), it));
        let create_revision = if change.record.is_some() { create_revision } else { 0 };
        Ok(BatchResult { revision, create_revision, log_time, ..result })
    }

    fn scan(&mut self, scan: &TxnScan) -> Result<TxnScanResult, Halt<S::Error>> {
        let mut result = TxnScanResult::default();
        let range = scan.range.clone().unwrap_or_default();
        let with_values = !(scan.keys_only || scan.count_only);
        self.rows.scan(&range, scan.reverse, with_values, &mut |key, record| {
            result.more = scan.limit > 0 && result.count == scan.limit;
            if result.more || self.result_bytes > TXN_RESULT_BYTES_MAX {
                return ControlFlow::Break(());
            }
            result.count += 1;
            if !scan.count_only {
                let row = locked::scan_row(key, record, !scan.keys_only);
                self.result_bytes += row.encoded_len() + FRAMING_BYTES;
                result.rows.push(row);
            }
            ControlFlow::Continue(())
        })?;
        Ok(result)
    }

    fn delete_range(&mut self, range: &TxnRange) -> Result<u64, Halt<S::Error>> {
        let mut present: Vec<(Bytes, u64)> = Vec::new();
        if self.applied {
            self.rows.scan(range, false, false, &mut |key, record| {
                present.push((key, record.create_revision));
                ControlFlow::Continue(())
            })?;
        }
        let deleted = present.len() as u64;
        for (key, create_revision) in present {
            self.rows.change(key, Some(create_revision)).record = None;
        }
        Ok(deleted)
    }
}

/// Returns the result of an operation that leaves a present key unchanged.
fn read_result(operation: &BatchOperation, record: &Record) -> BatchResult {
    let Record { revision, create_revision, log_time, expiry, lease, value, .. } = record.clone();
    let result =
        BatchResult { found: true, revision, create_revision, log_time, ..BatchResult::default() };
    if operation.returns_value() {
        let (expires_at_ms, lease_id) = (expiry.unwrap_or(0), lease.unwrap_or(0));
        return BatchResult { value, expires_at_ms, lease_id, ..result };
    }
    let previous = StoredValue { value, value_omitted: false, revision, create_revision, log_time };
    BatchResult { previous: operation.return_previous.then_some(previous), ..result }
}

fn bad_sum(key: &Bytes, cause: BadSum) -> ProgramRefusal {
    let cause = match cause {
        BadSum::NotANumber => RefusalCause::NotANumber,
        BadSum::Overflow => RefusalCause::Overflow,
    };
    ProgramRefusal { key: key.clone(), ..ProgramRefusal::of(cause, 0) }
}
