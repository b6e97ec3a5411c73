//! What clients and servers derive from a transaction's program without running it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use crate::grant::ShownKey;
use crate::key_action::KeyAction;
use crate::limits::STORED_PREVIOUS_BYTES_MAX;
use crate::raft::v1::{KeyLock, LockSet, ProgramRefusal, RangeLock, RefusalCause};
use crate::span::{ShardSpan, is_before};
use crate::v1::compare::{Subject, Target};
use crate::v1::condition::Expect;
use crate::v1::{
    BatchOperation, Compare, Failure, Program, ProgramResult, Reason, TxnRange, TxnScan,
    txn_operation, txn_result,
};
use crate::version::REPEAT_LEVEL;

/// Stands for the commit time in results until [`ProgramResult::set_commit_time`] replaces it.
pub const PENDING_TIME: u64 = u64::MAX;

/// A compare or an operation of a program.
#[derive(Clone, Copy, Debug)]
pub enum Step<'a> {
    /// A compare.
    Compare(&'a Compare),
    /// An operation on one key.
    Key(&'a BatchOperation),
    /// A range read.
    Scan(&'a TxnScan),
    /// A range delete.
    DeleteRange(&'a TxnRange),
    /// The start of a nested program, whose steps follow.
    Nested,
}

impl Step<'_> {
    fn writes(self) -> bool {
        match self {
            Step::Key(operation) => operation.may_write(),
            Step::DeleteRange(_) => true,
            Step::Compare(_) | Step::Scan(_) | Step::Nested => false,
        }
    }

    fn needs_values(self) -> bool {
        match self {
            Step::Compare(compare) => {
                matches!(compare.target, Some(Target::Value(_) | Target::Number(_)))
            }
            Step::Key(operation) => {
                let expect = operation.condition.as_ref().and_then(|it| it.expect.as_ref());
                operation.return_previous
                    || matches!(expect, Some(Expect::Value(_)))
                    || operation.key_action().is_some_and(KeyAction::needs_value)
            }
            Step::Scan(scan) => !scan.keys_only && !scan.count_only,
            Step::DeleteRange(_) | Step::Nested => false,
        }
    }

    /// The most keys that the step can remove.
    fn deletes_max(self) -> u64 {
        match self {
            Step::Key(it) => u64::from(it.key_action().is_some_and(KeyAction::may_delete)),
            Step::DeleteRange(_) => u64::MAX,
            _ => 0,
        }
    }

    fn key(self) -> Option<Bytes> {
        match self {
            Step::Compare(Compare { subject: Some(Subject::Key(key)), .. })
            | Step::Key(BatchOperation { key, .. }) => Some(key.clone()),
            _ => None,
        }
    }

    fn range(self) -> Option<TxnRange> {
        match self {
            Step::Compare(Compare { subject: Some(Subject::Range(range)), .. })
            | Step::DeleteRange(range) => Some(range.clone()),
            Step::Scan(scan) => Some(scan.range.clone().unwrap_or_default()),
            _ => None,
        }
    }
}

impl Program {
    /// Returns the steps of all branches: compares, `then` and `otherwise`, depth first.
    #[must_use]
    pub fn steps(&self) -> Vec<Step<'_>> {
        let mut steps: Vec<Step<'_>> = self.compares.iter().map(Step::Compare).collect();
        for kind in self.then.iter().chain(&self.otherwise).filter_map(|it| it.kind.as_ref()) {
            match kind {
                txn_operation::Kind::Key(operation) => steps.push(Step::Key(operation)),
                txn_operation::Kind::Scan(scan) => steps.push(Step::Scan(scan)),
                txn_operation::Kind::DeleteRange(range) => steps.push(Step::DeleteRange(range)),
                txn_operation::Kind::Nested(program) => {
                    steps.push(Step::Nested);
                    steps.extend(program.steps());
                }
            }
        }
        steps
    }

    /// Returns the operations on single keys of all branches.
    pub fn key_operations(&self) -> impl Iterator<Item = &BatchOperation> {
        self.steps().into_iter().filter_map(|step| match step {
            Step::Key(operation) => Some(operation),
            _ => None,
        })
    }

    /// Returns the feature level of the newest operation in any branch; 0 if there is none.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.key_operations().map(BatchOperation::feature_level).max().unwrap_or(0)
    }

    /// Returns whether any branch has an expire or keeps a TTL.
    #[must_use]
    pub fn needs_expire(&self) -> bool {
        self.key_operations().any(BatchOperation::needs_expire)
    }

    /// Returns whether any branch can use up disk space.
    #[must_use]
    pub fn needs_space(&self) -> bool {
        self.key_operations().any(BatchOperation::writes_record)
    }

    /// Returns whether any branch stores a new value.
    #[must_use]
    pub fn stores_value(&self) -> bool {
        self.key_operations().any(BatchOperation::stores_value)
    }

    /// Returns whether no branch writes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.steps().into_iter().any(Step::writes)
    }

    /// Returns whether any branch sets a time to live.
    #[must_use]
    pub fn has_ttl(&self) -> bool {
        self.key_operations().any(|it| it.ttl.is_some())
    }

    /// Returns the leases to which any branch attaches a key.
    #[must_use]
    pub fn lease_ids(&self) -> BTreeSet<u64> {
        self.key_operations().map(|it| it.lease_id).filter(|id| *id != 0).collect()
    }

    /// Returns the key whose shard decides the transaction and caches its response.
    ///
    /// A retry must find that response, so this rule can never change.
    #[must_use]
    pub fn anchor(&self) -> Bytes {
        let steps = self.steps();
        let written = steps.iter().filter(|step| step.writes());
        let first_start = || Some(steps.iter().find_map(|step| step.range())?.start);
        (written.chain(&steps).find_map(|step| step.key()))
            .or_else(first_start)
            .filter(|key| !key.is_empty())
            .unwrap_or(Bytes::from_static(&[0]))
    }

    /// Returns what a transaction must lock and read before it knows which branches run.
    #[must_use]
    pub fn lock_set(&self) -> LockSet {
        let mut keys: BTreeMap<Bytes, KeyLock> = BTreeMap::new();
        let mut ranges: Vec<RangeLock> = Vec::new();
        // A limited scan needs a row for `more`, and one for each that an earlier step removes.
        let mut extra_rows: u64 = 1;
        for step in self.steps() {
            if let Some(key) = step.key() {
                let lock = keys.entry(key.clone()).or_insert(KeyLock { key, ..KeyLock::default() });
                lock.exclusive |= step.writes();
                lock.with_value |= step.needs_values();
            } else if let Some(TxnRange { start, end }) = step.range() {
                let (limit, reverse) = match step {
                    Step::Scan(scan) if scan.limit > 0 => {
                        (scan.limit.checked_add(extra_rows).unwrap_or(0), scan.reverse)
                    }
                    _ => (0, false),
                };
                let (deletes, with_values) = (step.writes(), step.needs_values());
                ranges.push(RangeLock { start, end, deletes, with_values, limit, reverse });
            }
            extra_rows = extra_rows.saturating_add(step.deletes_max());
        }
        ranges.dedup();
        LockSet { keys: keys.into_values().collect(), ranges }
    }
}

impl LockSet {
    /// Returns the keys that are in `span` and the ranges that overlap it.
    #[must_use]
    pub fn within(&self, span: &ShardSpan) -> Self {
        let keys = self.keys.iter().filter(|lock| span.contains(&lock.key));
        let ranges = self.ranges.iter().filter(|lock| span.overlaps(&lock.start, &lock.end));
        Self { keys: keys.cloned().collect(), ranges: ranges.cloned().collect() }
    }

    /// Returns whether there are no keys and no ranges.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }
}

impl TxnRange {
    /// Returns whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && is_before(key, &self.end)
    }
}

impl ProgramResult {
    /// Removes values and rows, and marks them as omitted.
    pub fn omit_values(&mut self) {
        for kind in self.results.iter_mut().filter_map(|it| it.kind.as_mut()) {
            match kind {
                txn_result::Kind::Key(result) => {
                    result.value_omitted |= !std::mem::take(&mut result.value).is_empty();
                    result.expires_at_ms = 0;
                    if let Some(previous) = &mut result.previous {
                        previous.value_omitted |= !std::mem::take(&mut previous.value).is_empty();
                    }
                }
                txn_result::Kind::Scan(scan) => {
                    scan.rows_omitted |= !std::mem::take(&mut scan.rows).is_empty();
                }
                txn_result::Kind::DeleteRange(_) => {}
                txn_result::Kind::Nested(nested) => nested.omit_values(),
            }
        }
    }

    /// Omits what a response that is cached at feature level `level` does not keep. Previous values
    /// take precedence over reads, because the transaction has certainly replaced them.
    #[doc(hidden)]
    pub fn trim_for_cache(&mut self, level: u32) {
        if level < REPEAT_LEVEL {
            return self.omit_values();
        }
        let mut room = STORED_PREVIOUS_BYTES_MAX;
        let mut fits = |bytes: usize| {
            let has_room = bytes <= room;
            room -= if has_room { bytes } else { 0 };
            has_room
        };
        self.visit_results(&mut |kind| {
            if let txn_result::Kind::Key(result) = kind
                && let Some(previous) = &mut result.previous
                && !fits(previous.value.len())
            {
                (previous.value, previous.value_omitted) = (Bytes::new(), true);
            }
        });
        self.visit_results(&mut |kind| match kind {
            txn_result::Kind::Key(result) if !fits(result.value.len()) => {
                (result.value, result.value_omitted) = (Bytes::new(), true);
                result.expires_at_ms = 0;
            }
            txn_result::Kind::Scan(scan)
                if !fits(scan.rows.iter().map(Message::encoded_len).sum()) =>
            {
                (scan.rows, scan.rows_omitted) = (Vec::new(), true);
            }
            _ => {}
        });
    }

    /// Visits the results in order, with those of a nested program in its place.
    fn visit_results(&mut self, visit: &mut dyn FnMut(&mut txn_result::Kind)) {
        for kind in self.results.iter_mut().filter_map(|it| it.kind.as_mut()) {
            match kind {
                txn_result::Kind::Nested(nested) => nested.visit_results(visit),
                other => visit(other),
            }
        }
    }

    /// Replaces every [`PENDING_TIME`].
    pub fn set_commit_time(&mut self, commit_time: u64) {
        let set = |time: &mut u64| {
            if *time == PENDING_TIME {
                *time = commit_time;
            }
        };
        for kind in self.results.iter_mut().filter_map(|it| it.kind.as_mut()) {
            match kind {
                txn_result::Kind::Key(result) => {
                    set(&mut result.log_time);
                    result.previous.iter_mut().for_each(|previous| set(&mut previous.log_time));
                }
                txn_result::Kind::Scan(scan) => {
                    scan.rows.iter_mut().for_each(|row| set(&mut row.log_time));
                }
                txn_result::Kind::DeleteRange(_) => {}
                txn_result::Kind::Nested(nested) => nested.set_commit_time(commit_time),
            }
        }
    }
}

impl ProgramRefusal {
    /// Creates the refusal for an exceeded limit.
    #[must_use]
    pub fn of(cause: RefusalCause, limit: usize) -> Self {
        Self { cause: cause.into(), key: Bytes::new(), limit: limit as u64, lease_id: 0 }
    }

    /// Returns the failure to report to the client.
    #[must_use]
    pub fn failure(&self) -> Failure {
        let (key, limit) = (ShownKey(&self.key), self.limit);
        let too_large = |verb: &str, unit: &str| {
            let message = format!(
                "the transaction {verb} more than the limit of {limit} {unit}; narrow its ranges \
                 or split it"
            );
            Failure { limit, field: "program".to_owned(), ..Failure::of(Reason::TooLarge, message) }
        };
        match self.cause() {
            RefusalCause::NotANumber => Failure::of(
                Reason::NotANumber,
                format!("the value of {key} is not a decimal signed 64-bit number"),
            ),
            RefusalCause::Overflow => Failure::of(
                Reason::NotANumber,
                format!("the sum at {key} does not fit a signed 64-bit number"),
            ),
            RefusalCause::RowsVisited => too_large("visits", "rows"),
            RefusalCause::ReadBytes => too_large("reads", "bytes"),
            RefusalCause::ResultBytes => too_large("returns", "bytes"),
            RefusalCause::WrittenKeys => too_large("writes", "keys across shards"),
            RefusalCause::DecisionBytes => too_large("locks and writes", "bytes across shards"),
            RefusalCause::Fenced => Failure::of(
                Reason::Fenced,
                format!("the lock {key} is free or has another fence; acquire it again"),
            ),
            RefusalCause::NoLease => Failure::of(
                Reason::NoLease,
                format!("lease {} has ended or never existed; grant a new one", self.lease_id),
            ),
            RefusalCause::Unspecified => {
                Failure::of(Reason::Internal, "the transaction was refused for an unknown cause")
            }
        }
    }
}
