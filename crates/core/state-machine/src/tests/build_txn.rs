//! Builders and random logs of the commands for transactions and expiry.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_proto::content::program_digest;
use quorate_proto::program::PENDING_TIME;
use quorate_proto::raft::v1::{
    Command, CommandOperation, Decide, Prepare, Resolution, Resolve, RunProgram, Tick, TxnAttempt,
    TxnWrite, command::Action,
};
use quorate_proto::v1::{
    BatchOperation, GetAction, IncrementAction, Program, PutAction, SessionTokenPart, TxnOperation,
    TxnRange, TxnScan, batch_operation, txn_operation::Kind,
};
use quorate_proto::version::TXN_LEVEL;
use quorate_raft::{Index, LogId, Term};
use quorate_storage::{RowKind, ShardSpan};

use super::build::{
    OWNERSHIP, SMALL, START_MS, Shard, Step, log_of, random_command, random_write, write,
};
use crate::program::{CommitStamp, Evaluation, RowSource, evaluate};
use crate::{
    CommandResponse, LogTime, MemoryRows, Ownership, Record, Rejection, StateMachine, TxnResponse,
    UserRows, Watermark, command, decode_expiry_key,
};

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn span(start: &str, end: &str) -> ShardSpan {
    ShardSpan::ALL.within(0, bytes(start), bytes(end))
}

pub fn id(number: u64) -> Bytes {
    u128::from(number).to_be_bytes().to_vec().into()
}

/// An attempt with the anchor `a`. A greater number is an older transaction.
pub fn attempt(number: u64) -> TxnAttempt {
    TxnAttempt {
        id: id(number),
        keyspace: 0,
        anchor: "a".into(),
        coordinator_shard: OWNERSHIP.shard,
        coordinator_term: 1,
        arrived_us: 0x1000 - number,
        first_id: id(number),
    }
}

fn on_key(key: &str, action: batch_operation::Action) -> BatchOperation {
    BatchOperation { key: bytes(key), action: Some(action), ..Default::default() }
}

pub fn reads(key: &str) -> Kind {
    Kind::Key(on_key(key, batch_operation::Action::Get(GetAction {})))
}

pub fn sets(key: &str, value: &str) -> Kind {
    Kind::Key(on_key(key, batch_operation::Action::Put(PutAction { value: bytes(value) })))
}

pub fn increments(key: &str, ttl_ms: Option<u64>) -> Kind {
    let ttl = ttl_ms.and_then(|ms| Duration::from_millis(ms).try_into().ok());
    let action = batch_operation::Action::Increment(IncrementAction { delta: 1 });
    Kind::Key(BatchOperation { ttl, ..on_key(key, action) })
}

pub fn scans(start: &str, end: &str) -> Kind {
    let range = Some(TxnRange { start: bytes(start), end: bytes(end) });
    Kind::Scan(TxnScan { range, reverse: true, ..Default::default() })
}

pub fn clears(start: &str, end: &str) -> Kind {
    Kind::DeleteRange(TxnRange { start: bytes(start), end: bytes(end) })
}

pub fn program(steps: impl IntoIterator<Item = Kind>) -> Program {
    let then = steps.into_iter().map(|kind| TxnOperation { kind: Some(kind) }).collect();
    Program { then, ..Default::default() }
}

/// A Txn with a digest, so that a session can be added.
pub fn txn(program: &Program) -> Command {
    let content_digest = program_digest(0, program, None).to_vec().into();
    let txn = RunProgram {
        keyspace: 0,
        program: Some(program.clone()),
        content_digest,
        ..Default::default()
    };
    Command { feature_level: TXN_LEVEL, ..super::build::command(Action::Txn(txn)) }
}

pub fn prepare(number: u64, steps: impl IntoIterator<Item = Kind>) -> Command {
    let locks = Some(program(steps).lock_set());
    command::prepare(Prepare { attempt: Some(attempt(number)), locks })
}

/// The Decide of a coordinator that found all keys absent.
pub fn decision(number: u64, program: &Program) -> Decide {
    let stamp = CommitStamp { revision: 0, log_time: PENDING_TIME, clock_ms: START_MS, level: 5 };
    let Ok(Evaluation { outcome, writes }) = evaluate(program, &mut BTreeMap::new(), stamp);
    Decide {
        attempt: Some(attempt(number)),
        locks: Some(program.lock_set()),
        writes,
        outcome: Some(outcome),
        content_digest: program_digest(0, program, None).to_vec().into(),
        not_after: 0,
        prepared: vec![SessionTokenPart { shard: 6, index: number }],
    }
}

pub fn decide(number: u64, program: &Program) -> Command {
    command::decide(decision(number, program), None)
}

pub fn resolve(number: u64, commit_time: LogTime, writes: &[(&str, Option<&str>)]) -> Command {
    let writes = writes.iter().map(|(key, value)| TxnWrite {
        key: bytes(key),
        value: value.map(bytes),
        ..TxnWrite::default()
    });
    let one = Resolution { id: id(number), commit_time: commit_time.0, writes: writes.collect() };
    command::resolve(Resolve { resolutions: vec![one] })
}

pub fn abort(number: u64) -> Command {
    resolve(number, LogTime(0), &[])
}

pub fn expire(key: &str, clock_ms: u64) -> Command {
    command::tick(Tick { expire: vec![bytes(key)], ..Tick::default() }, clock_ms)
}

pub fn forget(number: u64) -> Command {
    command::tick(Tick { forget: vec![id(number)], ..Tick::default() }, 0)
}

pub fn with_ttl(operation: CommandOperation, ttl_ms: u64, clock_ms: u64) -> Command {
    let feature_level = operation.feature_level().max(TXN_LEVEL);
    let command = write(vec![CommandOperation { ttl_ms, ..operation }]);
    Command { feature_level, clock_ms, ..command }
}

impl Shard {
    /// Binds a command to this shard and applies it 2 ms after the previous one.
    pub fn run(&mut self, command: Command) -> CommandResponse {
        self.now_ms += 2;
        let Ownership { shard, shard_epoch, .. } = *self.machine.ownership().unwrap();
        self.apply(&Command { shard, shard_epoch, ..command })
    }

    #[track_caller]
    pub fn accepts(&mut self, command: Command) {
        let response = self.run(command);
        assert!(!matches!(response, CommandResponse::Rejected(_)), "{response:?}");
    }

    /// Asserts that the command is rejected and changes no row.
    #[track_caller]
    pub fn rejects(&mut self, command: Command) -> Rejection {
        let before = self.rows.clone();
        let response = self.run(command);
        let CommandResponse::Rejected(rejection) = response else { panic!("{response:?}") };
        assert!(self.rows == before, "rows changed despite: {rejection}");
        rejection
    }

    #[track_caller]
    pub fn answers(&mut self, command: Command) -> TxnResponse {
        match self.run(command) {
            CommandResponse::Transaction(response) => *response,
            other => panic!("{other:?}"),
        }
    }

    pub fn now(&self) -> LogTime {
        LogTime::from_millis(self.now_ms)
    }

    pub fn watermark(&self) -> Watermark {
        self.machine.watermark(LogId { term: Term(1), index: Index(self.index) }, self.now().0)
    }

    pub fn stored(&mut self, key: &str) -> Option<Record> {
        UserRows::new(self.rows.clone(), 0).get(key.as_bytes()).unwrap()
    }

    /// Returns the expiry rows.
    pub fn deadlines(&self) -> Vec<(u64, Bytes)> {
        let decode = |(key, _)| {
            let (deadline, key) = decode_expiry_key(&key).unwrap();
            (deadline, Bytes::copy_from_slice(key))
        };
        self.rows.of_kind(RowKind::Expiry).map(Result::unwrap).map(decode).collect()
    }

    /// Returns a child of a split or merge, or an empty shard if there are no parents.
    pub fn child(shard: u64, span: ShardSpan, parents: &[&Shard]) -> Shard {
        let rows: Vec<_> = parents.iter().map(|parent| &parent.rows).collect();
        let rows = MemoryRows::child_of(&rows, &span).unwrap();
        let ownership = Ownership { shard, span, ..OWNERSHIP };
        Shard {
            machine: StateMachine::load_shard(ownership, SMALL, rows.all()).unwrap(),
            rows,
            index: parents.iter().map(|parent| parent.index).max().unwrap_or(0),
            now_ms: parents.iter().map(|parent| parent.now_ms).max().unwrap_or(START_MS),
        }
    }
}

/// Logs in which writes, TTLs and the steps of three attempts meet in any order.
pub fn txn_log(steps: usize) -> impl Strategy<Value = Vec<Step>> {
    let time = || (0..40_000u64).prop_map(|ms| LogTime::from_millis(START_MS + ms));
    let with_sessions = prop_oneof![
        2 => random_write(),
        2 => (random_key(), any::<bool>(), 1_000..1_003u64).prop_map(|(key, is_put, ttl)| {
            let operation =
                if is_put { super::build::put(key, "1") } else { super::build::add(key, 1) };
            with_ttl(operation, ttl, 1)
        }),
        2 => (random_key(), 0..3u8, any::<bool>(), prop::sample::select(vec![0, 1_000, 1_002u64]))
            .prop_map(|(key, kind, keep_ttl, ttl)| {
                let operation = match kind {
                    0 => super::build::put(key, "1"),
                    1 => super::build::add(key, 1),
                    _ => super::build::set_ttl(key),
                };
                with_ttl(CommandOperation { keep_ttl, ..operation }, ttl, 1)
            }),
        2 => (random_steps(), 5..=6u32).prop_map(|(steps, feature_level)| {
            Command { clock_ms: 1, feature_level, ..txn(&program(steps)) }
        }),
        3 => (0..3u64, random_steps(), time(), prop::bool::weighted(0.1)).prop_map(
            |(number, steps, not_after, is_deposed)| {
                let coordinator_term = u64::from(!is_deposed);
                let attempt = Some(TxnAttempt { coordinator_term, ..attempt(number) });
                let decide = decision(number, &program(steps));
                command::decide(Decide { attempt, not_after: not_after.0, ..decide }, None)
            }
        ),
    ];
    let writes = prop::collection::vec((random_key(), prop::option::of(Just("5"))), 0..4)
        .prop_map(|writes| Vec::from_iter(BTreeMap::from_iter(writes)));
    let others = prop_oneof![
        3 => (0..3u64, random_steps()).prop_map(|(number, steps)| prepare(number, steps)),
        3 => (0..3u64, time(), writes).prop_map(|(number, at, it)| resolve(number, at, &it)),
        1 => (0..3u64).prop_map(abort),
        1 => (0..3u64).prop_map(forget),
        2 => (random_key(), 1_000..1_005u64).prop_map(|(key, clock)| expire(key, clock)),
    ];
    let others = (others, prop::bool::weighted(0.05)).prop_map(|(command, is_stale)| Command {
        shard: OWNERSHIP.shard,
        shard_epoch: OWNERSHIP.shard_epoch - u64::from(is_stale),
        ..command
    });
    log_of(steps, prop_oneof![2 => random_command(with_sessions).boxed(), 1 => others.boxed()])
}

fn random_key() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["a", "{tag}b", "c"])
}

fn random_steps() -> impl Strategy<Value = Vec<Kind>> {
    let range = || prop::sample::select(vec![("", "c"), ("c", "d"), ("b", ""), ("", "")]);
    let step = prop_oneof![
        2 => random_key().prop_map(reads),
        2 => random_key().prop_map(|key| sets(key, "2")),
        2 => (random_key(), prop::option::of(Just(1_000)))
            .prop_map(|(key, ttl)| increments(key, ttl)),
        1 => range().prop_map(|(start, end)| scans(start, end)),
        1 => range().prop_map(|(start, end)| clears(start, end)),
    ];
    prop::collection::vec(step, 1..3).boxed()
}
