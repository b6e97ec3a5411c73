//! Checks a run against a single-copy model.
//!
//! Each operation is executed on the model at the instant when its Write, Txn or Decide commits,
//! which lies between its request and its response. A run is therefore strictly serializable if
//! every response equals the model's, and every read returns a version that was current meanwhile.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::raft::v1::ProgramOutcome;
use quorate_proto::span::{ShardSpan, is_before};
use quorate_proto::v1::{Program, ProgramResult, txn_result::Kind};
use quorate_state_machine::program::{CommitStamp, evaluate};
use quorate_state_machine::{CommandResponse, LogTime, Record, Watermark};

/// The user rows of a shard, or of the model.
pub type Rows = BTreeMap<Bytes, Record>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// Responses and reads agree with the model.
    Serializable,
    /// Shards apply exactly the model's changes, at their commit times.
    Atomic,
    ExactlyOnce,
    /// What is reported as applied was, and what is reported as not applied never is.
    Truthful,
    /// Conflicting operations have commit times in their serial order.
    TimeOrder,
    /// No change appears at or below a resolved time.
    Final,
    /// A token orders the client's later writes and reads.
    Causal,
    Progress,
    /// No intent, decision or waiter remains.
    Clean,
    NoPanic,
}

/// What a client wants to do once.
#[derive(Clone, Copy, Debug)]
pub struct OperationId(pub usize);

/// One try of an operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RequestId(usize);

struct Operation {
    program: Program,
    /// The request that committed, its time, its outcome, and the level of its command.
    commit: Option<(RequestId, LogTime, ProgramOutcome, u32)>,
    is_barred: bool,
}

struct Request {
    operation: OperationId,
    after: LogTime,
    clock_ms: u64,
    is_denied: bool,
}

#[derive(Default)]
struct KeyHistory {
    /// The commit time and result of each change.
    versions: Vec<(LogTime, Option<Record>)>,
    /// How many of them the key's shard has applied.
    stored: usize,
    last_access: LogTime,
    resolved: LogTime,
}

/// The first violation of each property.
#[derive(Debug, Default, PartialEq)]
pub struct Violations(pub BTreeMap<Property, String>);

impl Violations {
    pub fn check(&mut self, property: Property, holds: bool, detail: impl FnOnce() -> String) {
        if !holds {
            self.0.entry(property).or_insert_with(detail);
        }
    }
}

#[derive(Default)]
pub struct Oracle {
    pub model: Rows,
    pub violations: Violations,
    keys: BTreeMap<Bytes, KeyHistory>,
    operations: Vec<Operation>,
    requests: Vec<Request>,
}

impl Oracle {
    /// Creates an oracle that tracks `keys` even before they are first written.
    pub fn new(keys: impl Iterator<Item = Bytes>) -> Self {
        Self { keys: keys.map(|key| (key, KeyHistory::default())).collect(), ..Self::default() }
    }

    pub fn new_operation(&mut self, program: Program) -> OperationId {
        self.operations.push(Operation { program, commit: None, is_barred: false });
        OperationId(self.operations.len() - 1)
    }

    pub fn new_request(&mut self, operation: OperationId, after: LogTime) -> RequestId {
        self.requests.push(Request { operation, after, clock_ms: 0, is_denied: false });
        RequestId(self.requests.len() - 1)
    }

    pub fn set_clock(&mut self, request: RequestId, clock_ms: u64) {
        self.requests[request.0].clock_ms = clock_ms;
    }

    pub fn ignore_after(&mut self, request: RequestId) {
        self.requests[request.0].after = LogTime(0);
    }

    /// Executes a request on the model.
    pub fn committed(&mut self, request: RequestId, time: LogTime, level: u32) {
        let Request { operation: id, after, clock_ms, is_denied } = self.requests[request.0];
        let operation = &mut self.operations[id.0];
        let mut check = |property, holds, what: &str| {
            self.violations.check(property, holds, || format!("{id:?} commits at {time} {what}"));
        };
        check(Property::ExactlyOnce, operation.commit.is_none(), "for the second time");
        check(Property::Truthful, !is_denied && !operation.is_barred, "after `not applied`");
        check(Property::Causal, time > after, "before its token");

        let stamp = CommitStamp { revision: 0, log_time: time.0, clock_ms, level: 6 };
        let Ok(evaluation) = evaluate(&operation.program, &mut self.model, stamp);
        operation.commit = Some((request, time, evaluation.outcome, level));
        let locks = operation.program.lock_set();
        for write in evaluation.writes {
            let expiry = Some(write.expires_at_ms).filter(|deadline| *deadline != 0);
            let record = |value| Record {
                create_revision: 0,
                revision: 0,
                log_time: time.0,
                expiry,
                lease: None,
                overwrites: 0,
                takeover: None,
                value,
            };
            self.change(write.key, time, write.value.map(record));
        }
        for (key, history) in &mut self.keys {
            if locks.keys.binary_search_by(|lock| lock.key.cmp(key)).is_ok()
                || locks.ranges.iter().any(|it| it.start <= key && is_before(key, &it.end))
            {
                let is_ordered = history.versions.last().is_none_or(|(last, _)| *last <= time);
                let detail = || format!("{id:?} reads a version of {key:?} later than {time}");
                self.violations.check(Property::TimeOrder, is_ordered, detail);
                history.last_access = history.last_access.max(time);
            }
        }
    }

    pub fn expired(&mut self, key: &Bytes, time: LogTime, clock_ms: u64) {
        let deadline = self.model.get(key).and_then(|record| record.expiry);
        let detail = || format!("{key:?} expires at {clock_ms}, with deadline {deadline:?}");
        self.violations.check(
            Property::Serializable,
            deadline.is_some_and(|it| it <= clock_ms),
            detail,
        );
        self.change(key.clone(), time, None);
    }

    fn change(&mut self, key: Bytes, time: LogTime, record: Option<Record>) {
        let history = self.keys.entry(key.clone()).or_default();
        let (accessed, resolved) = (history.last_access, history.resolved);
        let detail = |bound| format!("{key:?} changes at {time}, which is not after {bound}");
        self.violations.check(Property::TimeOrder, time > accessed, || detail(accessed));
        history.last_access = time;
        history.versions.push((time, record.clone()));
        self.violations.check(Property::Final, time > resolved, || detail(resolved));
        match record {
            Some(record) => self.model.insert(key, record),
            None => self.model.remove(&key),
        };
    }

    /// Checks a change to the rows of a shard.
    pub fn stored(&mut self, key: &Bytes, record: Option<&Record>) {
        let history = self.keys.entry(key.clone()).or_default();
        let expected = history.versions.get(history.stored);
        history.stored += 1;
        let detail = || format!("{key:?} becomes {record:?}; the model has {expected:?}");
        let matches = expected.is_some_and(|(_, it)| content(it.as_ref()) == content(record));
        self.violations.check(Property::Atomic, matches, detail);
        let is_open = expected.is_none_or(|(time, _)| *time > history.resolved);
        let detail = || format!("{key:?} changes below its resolved time, {}", history.resolved);
        self.violations.check(Property::Final, is_open, detail);
    }

    pub fn published(&mut self, span: &ShardSpan, watermark: &Watermark) {
        for (key, history) in self.keys.iter_mut().filter(|(key, _)| span.contains(key)) {
            let resolved = watermark.resolved_time(key, &[key, &[0][..]].concat());
            history.resolved = history.resolved.max(resolved);
        }
    }

    /// Checks a response that says that the operation was executed.
    pub fn answered(&mut self, id: OperationId, response: &CommandResponse) {
        let Some((_, time, mut expected, level)) = self.operations[id.0].commit.clone() else {
            return self
                .violations
                .check(Property::Truthful, false, || format!("{id:?} never ran"));
        };
        let matches = match response {
            CommandResponse::Transaction(response) => {
                let mut outcome = response.outcome.clone();
                outcome.result.iter_mut().for_each(clear_revisions);
                if response.replayed {
                    expected.result.iter_mut().for_each(|it| it.trim_for_cache(level));
                }
                response.log_time == time && outcome == expected
            }
            CommandResponse::Completed(write) => {
                let (result, modelled) = (&write.results[0], expected.result.as_ref());
                write.log_time == time
                    && matches!(modelled.and_then(|it| it.results[0].kind.as_ref()),
                        Some(Kind::Key(it))
                            if (it.found, it.number) == (result.found, result.number.unwrap_or(0)))
            }
            _ => false,
        };
        let detail = || format!("{id:?} returns {response:?}; the model has {expected:?}");
        self.violations.check(Property::Serializable, matches, detail);
    }

    /// Records that a request was reported as not applied.
    pub fn denied(&mut self, id: RequestId) {
        let request = &mut self.requests[id.0];
        request.is_denied = true;
        let commit = self.operations[request.operation.0].commit.as_ref();
        let detail = || format!("{id:?} committed, but is reported as not applied");
        self.violations.check(Property::Truthful, commit.is_none_or(|it| it.0 != id), detail);
    }

    /// Records that no request of an operation may ever apply.
    pub fn barred(&mut self, id: OperationId) {
        let operation = &mut self.operations[id.0];
        operation.is_barred = true;
        let detail = || format!("{id:?} committed, but is reported as cancelled");
        self.violations.check(Property::Truthful, operation.commit.is_none(), detail);
    }

    /// Returns how often a key has changed up to `time`.
    pub fn changes(&self, key: &Bytes, time: LogTime) -> usize {
        self.keys[key].versions.partition_point(|(at, _)| *at <= time)
    }

    /// Checks that a read includes the key's first `changes` changes.
    pub fn read(
        &mut self,
        property: Property,
        key: &Bytes,
        changes: usize,
        found: Option<&Record>,
    ) {
        let versions = self.keys[key].versions.iter().map(|(_, record)| record.as_ref());
        let mut allowed = std::iter::once(None).chain(versions).skip(changes);
        let detail = || format!("a read of {key:?} after {changes} changes returns {found:?}");
        self.violations.check(property, allowed.any(|it| content(it) == content(found)), detail);
    }

    /// Checks that the shards have applied every change.
    pub fn finish(&mut self, rows: &Rows) {
        for (key, history) in &self.keys {
            let is_complete = history.stored == history.versions.len()
                && content(rows.get(key)) == content(self.model.get(key));
            let detail = || format!("a change of {key:?} is lost");
            self.violations.check(Property::Atomic, is_complete, detail);
        }
    }
}

/// Omits revisions, which depend on the shards.
fn content(record: Option<&Record>) -> Option<(&Bytes, u64, Option<u64>)> {
    record.map(|record| (&record.value, record.log_time, record.expiry))
}

fn clear_revisions(result: &mut ProgramResult) {
    for kind in result.results.iter_mut().filter_map(|it| it.kind.as_mut()) {
        match kind {
            Kind::Key(key) => (key.revision, key.create_revision) = (0, 0),
            Kind::Scan(scan) => {
                scan.rows.iter_mut().for_each(|row| (row.revision, row.create_revision) = (0, 0));
            }
            Kind::Nested(nested) => clear_revisions(nested),
            Kind::DeleteRange(_) => {}
        }
    }
}
