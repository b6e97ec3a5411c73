//! The client of the CRDT workloads. A request that names a node is one plain gRPC attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_checker::crdt::{
    APPLIED, Change, CrdtAction, CrdtKind, CrdtRequest, CrdtResponse, Demand, Shown,
    TOO_FEW_WRITERS, amount,
};
use quorate_client::Error;
use quorate_client::crdt::Crdt;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::crdt_client::CrdtClient;
use quorate_proto::v1::threshold::Predicate;
use quorate_proto::v1::{
    AwaitThresholdRequest, Copies, CopiesRule, CounterValue, CrdtChange, CrdtValue, Failure,
    Outcome, ReadLevel, ReadRequest, Receipt, SealRequest, Threshold, UpdateRequest,
    UpdateResponse,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Completion;

/// The timeout of an attempt. It is short, so that a partition does not stall a process for long.
const TIMEOUT_MS: std::ops::Range<u64> = 200..1_500;

/// The prefixes of a set's contended members and of its markers.
const MEMBER: &str = "m";
const MARKER: &str = "u";

/// The CRDT client of one process.
pub(crate) struct CrdtWorker {
    kind: CrdtKind,
    keyspace: String,
    /// A channel to each node, in the order of their ids.
    nodes: Vec<Channel>,
    native: Crdt,
    session: Option<u64>,
    /// The session's latest `seen` value of each shard.
    seen: BTreeMap<u64, Bytes>,
    /// The latest context of each member.
    contexts: BTreeMap<Bytes, Bytes>,
}

/// The content, the receipt and the `seen` value of a response.
type Reply = (Shown, Option<Receipt>, Bytes);

/// Any completion but a response.
type Failed = Box<Completion>;

impl CrdtWorker {
    pub(crate) fn new(kind: CrdtKind, keyspace: &str, nodes: Vec<Channel>, native: Crdt) -> Self {
        let (keyspace, seen, contexts) = (keyspace.to_owned(), BTreeMap::new(), BTreeMap::new());
        CrdtWorker { kind, keyspace, nodes, native, session: None, seen, contexts }
    }

    pub(crate) async fn execute(&mut self, request: &CrdtRequest) -> Completion {
        if request.session.is_none() || request.session != self.session {
            self.session = request.session;
            self.seen.clear();
        }
        let reply = match request.action {
            CrdtAction::Update { slot, change, context } => {
                self.update(request, self.changes(&request.key, slot, change, context)).await
            }
            CrdtAction::Read | CrdtAction::LastRead => self.read(request).await,
            CrdtAction::AtLeast(least) => self.threshold(request, least).await,
            CrdtAction::Seal => self.seal(request).await,
        };
        let (shown, receipt, seen) = match reply {
            Ok((shown, Some(receipt), seen)) if receipt.level() == ReadLevel::Eventual => {
                (shown, receipt, seen)
            }
            Ok((_, receipt, _)) => return *malformed(format!("its receipt is {receipt:?}")),
            Err(end) => return *end,
        };
        self.seen.insert(receipt.shard, seen);
        let response = CrdtResponse {
            shown,
            shard: receipt.shard,
            node: receipt.node_id,
            epoch: receipt.map_epoch,
            writers: receipt.replicas,
            involved: if request.update().is_some() { receipt.copies } else { receipt.consulted },
            settled: receipt.settled,
            exact: receipt.exact,
            is_final: receipt.is_final,
        };
        Completion::Ok(response.into())
    }

    fn node(&self, request: &CrdtRequest) -> CrdtClient<Channel> {
        CrdtClient::new(self.nodes[request.node.map_or(0, |id| id as usize - 1)].clone())
    }

    fn changes(&self, key: &str, slot: u8, change: Change, has_context: bool) -> Vec<CrdtChange> {
        let is_set = self.kind == CrdtKind::Set;
        let (number, action) = match change {
            Change::Count(weight) => (0, Action::Increment(amount(slot, weight))),
            Change::Write(member) if is_set => (member, Action::Add(true)),
            Change::Write(member) => (member, Action::Put(format!("{key}/{slot}").into())),
            Change::Remove(member) => (member, Action::Remove(true)),
        };
        let member = if is_set { format!("{MEMBER}{number}").into() } else { Bytes::new() };
        let context = if has_context { self.contexts[&member].clone() } else { Bytes::new() };
        let marker = is_set.then(|| CrdtChange {
            member: format!("{MARKER}{slot:02}").into(),
            context: Bytes::new(),
            action: Some(Action::Add(true)),
        });
        [CrdtChange { member, context, action: Some(action) }].into_iter().chain(marker).collect()
    }

    async fn update(
        &mut self,
        request: &CrdtRequest,
        changes: Vec<CrdtChange>,
    ) -> Result<Reply, Failed> {
        let member = changes[0].member.clone();
        let update = UpdateRequest {
            key: request.key.clone().into(),
            changes,
            copies: copies(request.demand),
            keyspace: self.keyspace.clone(),
            seen: self.seen.values().cloned().collect(),
            ..UpdateRequest::default()
        };
        let response = match request.node {
            Some(_) => received(self.node(request).update(timed(update)).await)?,
            None => self.update_natively(update).await?,
        };
        self.contexts.insert(member, response.context);
        let shown = response.counter.as_ref().map(counter).transpose()?;
        Ok((shown.unwrap_or_default(), response.receipt, response.seen))
    }

    /// Sends an update that has no session and a fixed number of copies.
    async fn update_natively(&self, request: UpdateRequest) -> Result<UpdateResponse, Failed> {
        let update = self.native.update(request.key);
        let update = request.changes.into_iter().fold(update, |all, change| all.change(change));
        update.copies(request.copies.map_or(1, |it| it.count)).await.map_err(|error| {
            let outcome = match &error {
                Error::Invalid(it) => return invalid(&it.field, it.limit, error.to_string()),
                Error::Unknown { detail, .. } if detail.outcome == Outcome::Applied => {
                    detail.outcome
                }
                Error::Unknown { .. } => Outcome::Unknown,
                Error::NotApplied(_) | Error::Refused(_) => Outcome::NotApplied,
            };
            failed(outcome, error.detail().reason_name())
        })
    }

    async fn read(&mut self, request: &CrdtRequest) -> Result<Reply, Failed> {
        let read = ReadRequest {
            key: request.key.clone().into(),
            reads: copies(request.demand),
            exact: request.demand == Demand::Exact,
            keyspace: self.keyspace.clone(),
            seen: self.seen.values().cloned().collect(),
            ..ReadRequest::default()
        };
        let response = received(self.node(request).read(timed(read)).await)?;
        let value = response.value.ok_or_else(|| malformed("it has no value".into()))?;
        let shown = content(self.kind, &request.key, &value)?;
        self.contexts = value.entries.into_iter().map(|it| (it.member, it.context)).collect();
        Ok((shown, response.receipt, response.seen))
    }

    async fn threshold(&self, request: &CrdtRequest, least: u64) -> Result<Reply, Failed> {
        let query = AwaitThresholdRequest {
            key: request.key.clone().into(),
            threshold: Some(Threshold { predicate: Some(Predicate::IncrementsAtLeast(least)) }),
            no_wait: true,
            keyspace: self.keyspace.clone(),
            seen: self.seen.values().cloned().collect(),
            ..AwaitThresholdRequest::default()
        };
        let response = received(self.node(request).await_threshold(timed(query)).await)?;
        Ok((Shown::Reached(response.reached), response.receipt, response.seen))
    }

    async fn seal(&self, request: &CrdtRequest) -> Result<Reply, Failed> {
        let (key, keyspace) = (request.key.clone().into(), self.keyspace.clone());
        let seal = SealRequest { key, keyspace, ..SealRequest::default() };
        let response = received(self.node(request).seal(timed(seal)).await)?;
        Ok((Shown::Nothing, response.receipt, response.seen))
    }
}

fn timed<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_millis(rand::random_range(TIMEOUT_MS)));
    request
}

fn copies(demand: Demand) -> Option<Copies> {
    let (count, rule) = match demand {
        Demand::One | Demand::Exact => return None,
        Demand::Two => (2, CopiesRule::Unspecified),
        Demand::Majority => (0, CopiesRule::Majority),
        Demand::All => (0, CopiesRule::All),
        Demand::Settled => (0, CopiesRule::Settled),
    };
    Some(Copies { count, rule: rule.into() })
}

/// Unwraps a response, or returns exactly the outcome that the node reported.
fn received<T>(result: Result<tonic::Response<T>, Status>) -> Result<T, Failed> {
    result.map(tonic::Response::into_inner).map_err(|status| {
        match Failure::from_details(status.details()) {
            Some((failure, _)) if status.code() == Code::InvalidArgument => {
                invalid(&failure.field, failure.limit, failure.message)
            }
            Some((failure, _)) => failed(failure.outcome(), failure.reason().name()),
            None => failed(Outcome::Unknown, &format!("{:?}", status.code())),
        }
    })
}

fn failed(outcome: Outcome, reason: &str) -> Failed {
    Box::new(match outcome {
        Outcome::Applied => Completion::Info(APPLIED.to_owned(), None),
        Outcome::Unknown => Completion::Info(reason.to_owned(), None),
        Outcome::NotApplied | Outcome::AttemptNotApplied | Outcome::Unspecified => {
            Completion::Fail(reason.to_owned())
        }
    })
}

/// The workloads send only valid requests, unless a recovery has left a shard with one writer.
fn invalid(field: &str, limit: u64, why: String) -> Failed {
    match (field, limit) {
        ("copies" | "reads", 1) => failed(Outcome::NotApplied, TOO_FEW_WRITERS),
        _ => malformed(why),
    }
}

fn malformed(why: String) -> Failed {
    Box::new(Completion::Malformed(why))
}

fn counter(value: &CounterValue) -> Result<Shown, Failed> {
    if let (Ok(increments), Ok(decrements)) = (value.increments.parse(), value.decrements.parse())
        && let difference = i128::from(increments) - i128::from(decrements)
        && value.value.map(i128::from) == Some(difference)
        && value.decimal == difference.to_string()
    {
        return Ok(Shown::Counter { increments, decrements });
    }
    Err(malformed(format!("the fields of {value:?} disagree")))
}

fn content(kind: CrdtKind, key: &str, value: &CrdtValue) -> Result<Shown, Failed> {
    match kind {
        CrdtKind::Counter | CrdtKind::Bounded => {
            let zero = Shown::Counter { increments: 0, decrements: 0 };
            value.counter.as_ref().map_or(Ok(zero), counter)
        }
        CrdtKind::Set => {
            let all = value.entries.iter().map(|entry| &entry.member);
            let (members, markers): (Vec<_>, _) =
                all.partition(|it| it.starts_with(MEMBER.as_ref()));
            Ok(Shown::Set {
                members: numbers(MEMBER, members)?,
                markers: numbers(MARKER, markers)?,
            })
        }
        CrdtKind::Register | CrdtKind::Lww => {
            let values = value.entries.iter().flat_map(|entry| &entry.values);
            numbers(&format!("{key}/"), values).map(Shown::Values)
        }
    }
}

/// Parses and sorts the numbers that follow a prefix.
fn numbers<'a>(
    prefix: &str,
    texts: impl IntoIterator<Item = &'a Bytes>,
) -> Result<Vec<u8>, Failed> {
    let parse = |text: &Bytes| {
        let number = str::from_utf8(text).ok().and_then(|it| it.strip_prefix(prefix)?.parse().ok());
        number.ok_or_else(|| malformed(format!("no process wrote {text:?}")))
    };
    let mut numbers = texts.into_iter().map(parse).collect::<Result<Vec<u8>, _>>()?;
    numbers.sort_unstable();
    Ok(numbers)
}
