//! A Raft group, reduced to what its users can observe: one committed log, a tail that an election
//! may lose, replicas that lag, and deposed leaders that do not know it yet.
//!
//! The real state machine applies each entry once. A replica is a position among the results.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::raft::v1::RefusalCause;
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::{Failure, MapShard, Reason};
use quorate_raft::{Entry, EntryKind, Index, LogId, Term};
use quorate_state_machine::program::RowSource;
use quorate_state_machine::{
    AppliedEntry, CommandResponse, LogTime, MemoryRows, Ownership, SessionLimits, StateMachine,
    UserRows, Watermark, next_stamp, stamp_after,
};
use quorate_txn::Applied;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::oracle::{Oracle, RequestId, Rows};

/// The number of nodes. Each has a replica of every shard.
pub const NODES: usize = 3;

/// The default size limit of a log entry.
const ENTRY_BYTES_MAX: usize = (2 << 20) + (64 << 10);

pub type Reply = oneshot::Sender<Result<Applied, Failure>>;

/// An encoded command, or the empty entry of a new leader.
#[derive(Default)]
pub struct Proposal {
    pub payload: Bytes,
    pub after: LogTime,
    pub clock_ms: u64,
    pub level: u32,
    pub request: Option<RequestId>,
}

/// The state after a committed entry.
pub struct Snapshot {
    pub watermark: Watermark,
    pub rows: Arc<Rows>,
    pub response: Option<CommandResponse>,
    stamp: LogTime,
}

pub struct ReplicaState {
    /// The applied position in [`Shard::log`].
    applied: usize,
    pub leader_term: Option<u64>,
    pub lags_until: Instant,
    /// The proposers by log position and term. Dropping one gives it an unknown outcome.
    pub proposers: Vec<(usize, u64, Reply)>,
}

pub struct Shard {
    pub ownership: Ownership,
    pub leader: Option<usize>,
    pub term: u64,
    pub elects_at: Instant,
    pub stalls_until: Instant,
    pub replicas: [ReplicaState; NODES],
    pub log: Vec<Snapshot>,
    pub tail: VecDeque<(Entry, Proposal)>,
    pub appended: Arc<Notify>,
    /// Fires when any replica has applied entries.
    pub advanced: Arc<Notify>,
    machine: StateMachine,
    rows: MemoryRows,
}

impl Shard {
    /// Creates a shard that continues from its sealed parents, if it has any.
    pub fn new(shard: u64, span: ShardSpan, parents: &[&Shard]) -> Self {
        let inherited: Vec<_> = parents.iter().map(|parent| &parent.rows).collect();
        let rows = MemoryRows::child_of(&inherited, &span).expect("valid rows");
        let seals = parents.iter().map(|parent| parent.machine.seal().expect("a seal"));
        let (index, stamp) = seals.fold((0, 0), |(index, stamp), seal| {
            (seal.at.index.0.max(index), seal.log_time.max(stamp))
        });
        let ownership = Ownership { shard, shard_epoch: 1, span };
        let machine = load(&ownership, &rows);
        let watermark = machine.watermark(LogId { term: Term(1), index: Index(index) }, stamp);
        let first =
            Snapshot { watermark, rows: user_rows(&rows), response: None, stamp: LogTime(stamp) };
        let now = Instant::now();
        let replica = |_| ReplicaState {
            applied: 0,
            leader_term: None,
            lags_until: now,
            proposers: Vec::new(),
        };
        Self {
            ownership,
            leader: None,
            term: 1,
            elects_at: now,
            stalls_until: now,
            replicas: std::array::from_fn(replica),
            log: vec![first],
            tail: VecDeque::new(),
            appended: Arc::default(),
            advanced: Arc::default(),
            machine,
            rows,
        }
    }

    pub fn in_map(&self) -> MapShard {
        let Ownership { shard: id, span, .. } = &self.ownership;
        let ((first, last), (start, end)) = (span.hashes(), span.keys());
        MapShard {
            id: *id,
            first,
            last,
            start: start.clone(),
            end: end.clone(),
            ..MapShard::default()
        }
    }

    pub fn committed(&self) -> &Snapshot {
        &self.log[self.log.len() - 1]
    }

    pub fn applied_on(&self, node: usize) -> &Snapshot {
        &self.log[self.replicas[node].applied]
    }

    /// Elects a leader that has the first `kept` entries of the tail.
    pub fn elect(&mut self, node: usize, kept: usize, clock_ms: u64) {
        self.tail.truncate(kept);
        self.term += 1;
        self.leader = Some(node);
        self.replicas[node].leader_term = Some(self.term);
        // As after a restart, only what is in the rows survives.
        self.machine = load(&self.ownership, &self.rows);
        self.append(Proposal::default(), clock_ms);
    }

    pub fn propose(&mut self, node: usize, proposal: Proposal, clock_ms: u64, reply: Reply) {
        let position = self.log.len() + self.tail.len();
        let replica = &mut self.replicas[node];
        match replica.leader_term {
            None => drop(reply.send(Err(Failure::of(Reason::NoLeader, "not the leader")))),
            Some(_) if proposal.payload.len() > ENTRY_BYTES_MAX => {
                drop(reply.send(Err(Failure::of(Reason::TooLarge, "too large for an entry"))));
            }
            Some(term) if term < self.term => replica.proposers.push((usize::MAX, term, reply)),
            Some(term) => {
                replica.proposers.push((position, term, reply));
                self.append(proposal, clock_ms);
            }
        }
    }

    pub fn append(&mut self, proposal: Proposal, clock_ms: u64) {
        let last = self.tail.back().map_or(self.committed().stamp, |(it, _)| LogTime(it.stamp));
        let entry = Entry {
            term: Term(self.term),
            index: Index(self.committed().watermark.index + self.tail.len() as u64 + 1),
            kind: if proposal.payload.is_empty() { EntryKind::Noop } else { EntryKind::Command },
            stamp: stamp_after(next_stamp(last, clock_ms, &mut []), proposal.after).0,
            payload: proposal.payload.clone(),
        };
        self.tail.push_back((entry, proposal));
        self.appended.notify_one();
    }

    /// Commits the first entry of the tail, and reports its effects to the oracle.
    pub fn commit(&mut self, oracle: &mut Oracle) -> Entry {
        let (entry, proposal) = self.tail.pop_front().expect("an entry");
        let response = match self.machine.apply_entry(&entry, &mut self.rows).expect("it applies") {
            AppliedEntry::Command(response) => Some(response),
            _ => None,
        };
        let stamp = LogTime(entry.stamp);
        if response.as_ref().is_some_and(is_execution) {
            oracle.committed(proposal.request.expect("a client's request"), stamp, proposal.level);
        }
        let (rows, before) = (user_rows(&self.rows), &self.committed().rows);
        for key in before.keys().filter(|key| !rows.contains_key(*key)) {
            if let Some(CommandResponse::Ticked { .. }) = response {
                oracle.expired(key, stamp, proposal.clock_ms);
            }
            oracle.stored(key, None);
        }
        for (key, record) in rows.iter().filter(|(key, it)| before.get(*key) != Some(it)) {
            oracle.stored(key, Some(record));
        }
        let watermark = self.machine.watermark(entry.id(), entry.stamp);
        oracle.published(&self.ownership.span, &watermark);
        self.log.push(Snapshot { watermark, rows, response, stamp });
        entry
    }

    /// Lets a replica apply up to `count` entries. Returns whether it applied any.
    pub fn advance(&mut self, node: usize, count: usize) -> bool {
        let replica = &mut self.replicas[node];
        let count = count.min(self.log.len() - 1 - replica.applied);
        if count == 0 || Instant::now() < replica.lags_until {
            return false;
        }
        replica.applied += count;
        let applied = &self.log[..=replica.applied];
        let applied_term = applied[replica.applied].watermark.term;
        replica.leader_term.take_if(|term| *term < applied_term);
        let settled = replica
            .proposers
            .extract_if(.., |(at, term, _)| *at < applied.len() || *term < applied_term);
        for (position, term, reply) in settled {
            let own = applied.get(position).filter(|it| it.watermark.term == term).map(|it| {
                let response = it.response.clone().expect("a command");
                Applied { index: it.watermark.index, term, log_time: it.stamp, response }
            });
            let _ = reply.send(own.ok_or_else(|| Failure::of(Reason::NoLeader, "entry lost")));
        }
        self.advanced.notify_waiters();
        true
    }
}

/// Returns whether the model has to execute the command. It does not have the limits that apply
/// only across shards.
fn is_execution(response: &CommandResponse) -> bool {
    use RefusalCause::{DecisionBytes, ReadBytes, WrittenKeys};
    match response {
        CommandResponse::Completed(write) => !write.replayed,
        CommandResponse::Transaction(txn) => {
            let cause = txn.outcome.refusal.as_ref().map(|refusal| refusal.cause());
            !txn.replayed && !matches!(cause, Some(ReadBytes | WrittenKeys | DecisionBytes))
        }
        _ => false,
    }
}

fn load(ownership: &Ownership, rows: &MemoryRows) -> StateMachine {
    StateMachine::load_shard(ownership.clone(), SessionLimits::LEVEL_1, rows.all())
        .expect("valid rows")
}

fn user_rows(rows: &MemoryRows) -> Arc<Rows> {
    let mut found = Rows::new();
    let mut visit = |key, record| {
        found.insert(key, record);
        ControlFlow::Continue(())
    };
    UserRows::new(rows.clone(), 0).scan(b"", b"", false, true, &mut visit).expect("valid rows");
    Arc::new(found)
}
