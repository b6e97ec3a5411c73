//! The machine on the real storage: checkpoints, and restarts that lose the entries after the last
//! checkpoint and apply them again from the log.

use std::{path::Path, sync::Arc};

use proptest::prelude::*;
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::raft::v1::{Command, Decide, TxnAttempt};
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::condition::Expect;
use quorate_raft::{Entry, GroupId, LogId, Membership, NodeId, Replica, ReplicaId};
use quorate_storage::{Database, DatabaseOptions, DeltaBudget, RowKind, ShardInit, ShardStore};

use super::build::{
    OWNERSHIP, SMALL, START_MS, Step, add, and_previous, delete, log, log_of, put, value, when,
    write,
};
use super::build_txn::{attempt, clears, decision, prepare, program, reads, txn_log, with_ttl};
use super::random_history::random_command;
use crate::row_kind::rows_to_load;
use crate::{AppliedEntry, CommandResponse, MemoryRows, StateMachine, command};

const GROUP: GroupId = GroupId(5);

pub struct Replicated {
    /// Declared before the database, so that it is dropped first.
    pub store: ShardStore,
    pub machine: StateMachine,
    database: Database,
}

fn budget() -> Arc<DeltaBudget> {
    Arc::new(DeltaBudget::new(64 << 20))
}

fn machine_of(store: &ShardStore) -> StateMachine {
    let header = store.header();
    let ownership = crate::Ownership {
        shard: header.group.0,
        shard_epoch: header.shard_epoch,
        span: header.span.clone(),
    };
    StateMachine::load_shard(ownership, SMALL, rows_to_load(store, None)).unwrap()
}

impl Replicated {
    fn create(dir: &Path) -> Self {
        Self::owning(OWNERSHIP.span, dir)
    }

    pub fn owning(span: ShardSpan, dir: &Path) -> Self {
        let database = Database::open(dir, DatabaseOptions::default()).unwrap();
        let init = ShardInit {
            group: GROUP,
            replica: ReplicaId(1),
            membership: Membership::of_voters([Replica { id: ReplicaId(1), node: NodeId(1) }]),
            span,
            shard_epoch: OWNERSHIP.shard_epoch,
        };
        let store = ShardStore::create(&database, init, budget()).unwrap();
        Self { machine: machine_of(&store), store, database }
    }

    pub fn restart(self, dir: &Path) -> Self {
        let Self { store, database, .. } = self;
        drop(store);
        drop(database);
        let database = Database::open(dir, DatabaseOptions::default()).unwrap();
        let mut stores = ShardStore::open_all(&database, &budget()).unwrap();
        let store = stores.remove(&GROUP).unwrap().unwrap();
        Self { machine: machine_of(&store), store, database }
    }

    pub fn apply(&mut self, entry: &Entry) -> Option<CommandResponse> {
        let at = LogId { term: entry.term, index: entry.index };
        let mut rows = self.store.begin(at, entry.stamp);
        let applied = self.machine.apply_entry(entry, &mut rows).unwrap();
        rows.commit();
        match applied {
            AppliedEntry::Command(response) => Some(response),
            AppliedEntry::Noop | AppliedEntry::Membership(_) => None,
        }
    }

    pub fn checkpoint(&mut self) {
        while let Some(job) = self.store.freeze() {
            let finished = job.run().unwrap();
            self.store.finish(finished);
        }
    }
}

fn in_memory(entries: &[Entry]) -> (MemoryRows, Vec<Option<CommandResponse>>) {
    let mut rows = MemoryRows::default();
    let mut machine = StateMachine::load_shard(OWNERSHIP, SMALL, []).unwrap();
    let answers =
        entries.iter().map(|entry| match machine.apply_entry(entry, &mut rows).unwrap() {
            AppliedEntry::Command(response) => Some(response),
            AppliedEntry::Noop | AppliedEntry::Membership(_) => None,
        });
    let answers = answers.collect();
    (rows, answers)
}

fn entries_of(steps: &[Step]) -> Vec<Entry> {
    let mut now_ms = START_MS;
    let entries = steps.iter().zip(1..).map(|(step, index)| {
        now_ms += step.after_ms;
        step.entry(index, now_ms)
    });
    entries.collect()
}

fn history_log(steps: usize) -> impl Strategy<Value = Vec<Step>> {
    let bind = |it| Command { shard: GROUP.0, shard_epoch: OWNERSHIP.shard_epoch, ..it };
    let delay = |step: Step| Step { after_ms: step.after_ms + 1, ..step };
    let log = log_of(steps, random_command().prop_map(bind));
    log.prop_map(move |steps| steps.into_iter().map(delay).collect())
}

#[test]
fn the_rows_of_a_longest_key_survive_a_restart() {
    let key = "k".repeat(KEY_BYTES_MAX);
    let attempt = Some(TxnAttempt { anchor: key.clone().into(), ..attempt(2) });
    let decide = command::decide(Decide { attempt, ..decision(2, &program([reads(&key)])) }, None);
    let commands = [with_ttl(put(&key, "v"), 1_000, 1), prepare(1, [clears(&key, "")]), decide];
    let steps = commands.map(|it| Step {
        command: Some(Command { shard: GROUP.0, shard_epoch: OWNERSHIP.shard_epoch, ..it }),
        after_ms: 1,
    });
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replicated::create(dir.path());
    for entry in entries_of(&steps) {
        replica.apply(&entry);
    }
    replica.checkpoint();
    let before = replica.machine.clone();
    let replica = replica.restart(dir.path());
    assert_eq!(replica.machine, before);
    let kinds = [RowKind::Intent, RowKind::Decision, RowKind::Expiry];
    assert_eq!(kinds.map(|kind| replica.store.rows(kind).unwrap().count()), [2, 1, 1]);
}

#[test]
fn writes_to_summarized_rows_have_the_effects_and_results_of_whole_rows() {
    let (long, number) = ("a value that is longer than a summary's head", "1000000000000");
    let commands = [
        write(vec![put("k", long)]),
        with_ttl(put("k", long), 1_000, 1),
        write(vec![when(put("k", long), Expect::Revision(2))]),
        write(vec![when(put("k", long), value(long))]),
        write(vec![and_previous(put("k", number))]),
        write(vec![add("k", 1)]),
        write(vec![and_previous(delete("k"))]),
        write(vec![put("k", long)]),
        write(vec![delete("k")]),
        write(vec![put("k", long)]),
    ];
    let steps = commands.map(|it| Step {
        command: Some(Command { shard: GROUP.0, shard_epoch: OWNERSHIP.shard_epoch, ..it }),
        after_ms: 1,
    });
    let (entries, dir) = (entries_of(&steps), tempfile::tempdir().unwrap());
    let (mut replica, mut results) = (Replicated::create(dir.path()), Vec::new());
    for entry in &entries {
        let Some(CommandResponse::Completed(result)) = replica.apply(entry) else { panic!() };
        assert!(result.applied, "entry {}", entry.index.0);
        results.push(result.results[0].clone());
        replica.checkpoint();
        replica.store.reader().scrub(|_| {}).unwrap();
    }
    let created = Vec::from_iter(results.iter().map(|it| it.create_revision));
    assert_eq!(created, [1, 1, 1, 1, 1, 1, 0, 8, 0, 10]);
    let previous = |at: usize| results[at].previous.clone().unwrap().value.unwrap();
    assert_eq!([previous(4), previous(6)], [long, "1000000000001"]);
    assert_eq!(replica.store.rows(RowKind::Expiry).unwrap().count(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 9, ..ProptestConfig::default() })]

    #[test]
    fn checkpoints_and_restarts_on_disk_change_nothing(
        steps in prop_oneof![log(120), txn_log(120), history_log(120)],
        events in prop::collection::vec((1..30usize, 0..3u8), 1..8),
    ) {
        let entries = entries_of(&steps);
        let (rows, answers) = in_memory(&entries);

        let dir = tempfile::tempdir().unwrap();
        let mut replica = Replicated::create(dir.path());
        let mut events = events.iter().cycle();
        let mut next = 0;
        let mut restarts_left = 4;
        while next < entries.len() {
            let (count, event) = *events.next().unwrap();
            for _ in 0..count.min(entries.len() - next) {
                prop_assert_eq!(&replica.apply(&entries[next]), &answers[next], "at {}", next + 1);
                next += 1;
            }
            match event {
                0 => replica.checkpoint(),
                1 if restarts_left > 0 => {
                    restarts_left -= 1;
                    replica = replica.restart(dir.path());
                    next = replica.store.applied().index.0 as usize;
                }
                _ => {}
            }
        }
        prop_assert_eq!(&replica.machine, &machine_of(&replica.store));
        replica.store.reader().verify().unwrap();
        for &kind in RowKind::ALL {
            let stored: Vec<_> = replica.store.rows(kind).unwrap().map(Result::unwrap).collect();
            let expected: Vec<_> = rows.of_kind(kind).map(Result::unwrap).collect();
            prop_assert_eq!(stored, expected);
        }
    }
}
