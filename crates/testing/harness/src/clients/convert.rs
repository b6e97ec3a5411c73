//! Conversions between API messages and the checker's types.

use std::time::Duration;

use quorate_checker::{
    Ack, Action, Content, Durability, EarlyEntry, Expect, Level, Receipt, Request, Response, Row,
    Step,
};
use quorate_proto::v1::condition::Expect as Wire;
use quorate_proto::v1::{
    self as api, AckLevel, AppendResponse, BatchResponse, CancelResponse, CompareAndSetResponse,
    Condition, DeleteResponse, GetResponse, IncrementResponse, PutResponse, ReadLevel, StoredValue,
};

use crate::values;

/// A converted response, or the reason why it is malformed.
pub(super) type Parsed<T> = Result<T, String>;

/// The fields common to the responses of all single-key writes.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteResponse {
    pub applied: bool,
    pub found: bool,
    pub revision: u64,
    pub log_time: u64,
    pub previous: Option<StoredValue>,
    /// The new value after an increment.
    pub number: i64,
    pub replayed: bool,
    pub receipt: Option<api::Receipt>,
}

impl WriteResponse {
    /// Returns the receipt if the write was acknowledged before it was committed.
    pub(super) fn early_receipt(&self) -> Option<&api::Receipt> {
        self.receipt.as_ref().filter(|receipt| receipt.ack() == AckLevel::Leader)
    }
}

macro_rules! written {
    ($response:ident $(, $number:ident)?) => {
        impl From<$response> for WriteResponse {
            fn from(answer: $response) -> WriteResponse {
                WriteResponse {
                    applied: answer.applied,
                    found: answer.found,
                    revision: answer.revision,
                    log_time: answer.log_time,
                    previous: answer.previous,
                    number: 0 $(+ answer.$number)?,
                    replayed: answer.replayed,
                    receipt: answer.receipt,
                }
            }
        }
    };
}
written!(PutResponse);
written!(DeleteResponse);
written!(CompareAndSetResponse);
written!(IncrementResponse, number);

/// Recovers the original response of a write from its cancellation.
impl From<CancelResponse> for WriteResponse {
    fn from(settled: CancelResponse) -> WriteResponse {
        let CancelResponse {
            applied, found, revision, log_time, previous, number, receipt, ..
        } = settled;
        let receipt = receipt.map(without_ack);
        WriteResponse {
            applied,
            found,
            revision,
            log_time,
            previous,
            number,
            replayed: true,
            receipt,
        }
    }
}

/// Removes the level from the receipt of a cancellation, since it does not describe the write.
fn without_ack(receipt: api::Receipt) -> api::Receipt {
    api::Receipt { ack: AckLevel::Unspecified.into(), ..receipt }
}

/// Builds the response to a write from its receipt and rows.
fn acknowledged(wire: Option<&api::Receipt>, replayed: bool, rows: Vec<Row>) -> Response {
    let durability = wire.and_then(durability);
    Response { replayed, durability, ..Response::new(wire.map(receipt), rows) }
}

pub(super) fn durability(receipt: &api::Receipt) -> Option<Durability> {
    let ack = match receipt.ack() {
        AckLevel::Unspecified => return None,
        AckLevel::Leader => Ack::Leader,
        AckLevel::Quorum => Ack::Quorum,
        AckLevel::All => Ack::All,
    };
    Some(Durability { ack, copies: receipt.copies, replicas: receipt.replicas })
}

/// Converts the response to a write that is not committed yet.
fn of_early_write(receipt: &api::Receipt, revision: u64) -> Parsed<Response> {
    if revision != 0 || receipt.level() != ReadLevel::Eventual {
        return Err(format!("an early response claims to be committed, at revision {revision}"));
    }
    let age = receipt.uncommitted_for.and_then(|age| Duration::try_from(age).ok());
    let uncommitted_ns = age.ok_or("an early response lacks uncommitted_for")?.as_nanos() as u64;
    let api::Receipt { shard, term, index, node_id: node, .. } = *receipt;
    let early = Some(EarlyEntry { shard, term, index, node, uncommitted_ns });
    Ok(Response { early, durability: durability(receipt), ..Response::default() })
}

/// Converts the response to an append.
pub(super) fn of_append(appended: &AppendResponse) -> Response {
    let row = Row::at(String::from_utf8_lossy(&appended.key), appended.revision);
    acknowledged(appended.receipt.as_ref(), appended.replayed, vec![row])
}

/// Converts the response to a single-key write.
pub(super) fn of_write(step: &Step, written: &WriteResponse) -> Parsed<Response> {
    let (key, revision) = (step.key.as_str(), written.revision);
    if let Some(receipt) = written.early_receipt() {
        return of_early_write(receipt, revision);
    }
    let row = match step.action {
        _ if !written.applied => match &written.previous {
            _ if !written.found => Row::absent(key),
            Some(previous) => Row { value: stored(previous)?, ..Row::at(key, revision) },
            None => Row::at(key, revision),
        },
        Action::Add(_) => Row::value(key, revision, written.number),
        Action::Delete => Row { value: Content::Absent, ..Row::at(key, revision) },
        Action::Get | Action::Put(_) | Action::Append(_) => Row::at(key, revision),
    };
    let row = if written.applied { row.written_at(written.log_time) } else { row };
    let answer = acknowledged(written.receipt.as_ref(), written.replayed, vec![row]);
    Ok(if written.applied { answer } else { answer.refused() })
}

/// Converts the response to a single-key read.
pub(super) fn of_read(key: &str, got: &GetResponse) -> Parsed<Response> {
    let row = match got.found {
        true => Row { value: values::content(&got.value)?, ..Row::at(key, got.revision) },
        false => Row::absent(key),
    };
    Ok(Response::new(got.receipt.as_ref().map(receipt), vec![row.written_at(got.log_time)]))
}

/// Converts the response to a batch with one operation per step.
pub(super) fn of_batch(steps: &[Step], done: &BatchResponse) -> Parsed<Response> {
    let mut rows = Vec::new();
    for (step, result) in steps.iter().zip(&done.results) {
        let (key, revision) = (step.key.as_str(), result.revision);
        let writes = done.applied && step.action != Action::Get;
        let row = match step.action {
            Action::Add(_) if writes => Row::value(key, revision, result.number),
            Action::Delete if writes => Row { value: Content::Absent, ..Row::at(key, revision) },
            _ if writes => Row::at(key, revision),
            _ if !result.found => Row::absent(key),
            Action::Get if done.applied && !result.value_omitted => {
                Row { value: values::content(&result.value)?, ..Row::at(key, revision) }
            }
            _ => Row::at(key, revision),
        };
        rows.push(row.written_at(result.log_time));
    }
    let answer = acknowledged(done.receipt.as_ref(), done.replayed, rows);
    Ok(if done.applied { answer } else { answer.refused() })
}

fn stored(value: &StoredValue) -> Parsed<Content> {
    if value.value_omitted { Ok(Content::Hidden) } else { values::content(&value.value) }
}

pub(super) fn receipt(receipt: &api::Receipt) -> Receipt {
    let age = receipt.age_bound.and_then(|age| Duration::try_from(age).ok());
    Receipt {
        level: match receipt.level() {
            ReadLevel::Stale | ReadLevel::Eventual => Level::Stale,
            ReadLevel::Bounded => Level::Bounded,
            ReadLevel::Session => Level::Session,
            ReadLevel::Lease => Level::Lease,
            _ => Level::Linearizable,
        },
        shard: receipt.shard,
        term: receipt.term,
        index: receipt.index,
        node: receipt.node_id,
        age_ns: age.map(|age| age.as_nanos() as u64),
    }
}

pub(super) fn wire_level(level: Level) -> ReadLevel {
    match level {
        Level::Stale => ReadLevel::Stale,
        Level::Bounded => ReadLevel::Bounded,
        Level::Session => ReadLevel::Session,
        Level::Lease => ReadLevel::Lease,
        Level::Linearizable => ReadLevel::Linearizable,
    }
}

/// Returns the level to request. A quorum is left implicit, as older nodes know no other.
pub(super) fn wire_ack(request: &Request) -> AckLevel {
    match request.ack {
        Ack::Leader => AckLevel::Leader,
        Ack::Quorum => AckLevel::Unspecified,
        Ack::All => AckLevel::All,
    }
}

/// Returns the staleness bound of a read.
pub(super) fn max_staleness(request: &Request) -> Option<Duration> {
    request.max_age_ns.map(Duration::from_nanos)
}

/// Converts the condition of a step to its wire form.
pub(super) fn condition(step: &Step) -> Option<Condition> {
    let expect = match step.expect? {
        Expect::Absent => Wire::Absent(true),
        Expect::Revision(revision) => Wire::Revision(revision),
        Expect::Value(value) => Wire::Value(values::of_number(&step.key, value).into()),
    };
    Some(Condition { expect: Some(expect) })
}
