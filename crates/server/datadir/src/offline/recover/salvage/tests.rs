//! Salvages replicas whose blocks were removed, and compares the result with an intact one.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{Command, CommandOperation, DeleteKey, HistorySettings, Tick};
use quorate_proto::version::FEATURE_LEVEL;
use quorate_raft::{Entry, GroupId, Index, ReplicaId, Term};
use quorate_state_machine::salvage::{implied_rows, is_implied};
use quorate_state_machine::{LogTime, StateMachine, StoredRecord, command};
use quorate_storage::{
    Database, DatabaseOptions, DeltaBudget, RecoveredGroup, RowKey, ShardSpan, ShardStore,
};
use tempfile::TempDir;

use super::*;

const GROUP: GroupId = GroupId(1);
/// Enough for several blocks of user rows.
const KEYS: usize = 300;

fn key(number: usize) -> Bytes {
    format!("key-{number:03}").into()
}

fn operation(number: usize, kind: Kind) -> CommandOperation {
    CommandOperation { key: key(number), kind: Some(kind), ..CommandOperation::default() }
}

/// Every tenth value has a row of its own, and every seventh key expires.
fn put(number: usize, version: &str) -> Command {
    let width = if number.is_multiple_of(10) { 900 } else { 200 };
    let value = Kind::Put(format!("<{version} {number}>{:width$}", "").into());
    let ttl_ms = if number.is_multiple_of(7) { 1 << 30 } else { 0 };
    command::write(vec![CommandOperation { ttl_ms, ..operation(number, value) }], None)
}

/// A log that starts the change history, and puts all keys once.
struct Log(Vec<Entry>);

impl Log {
    fn new() -> Self {
        let settings = HistorySettings { recording: true, map_epoch: 1, ..Default::default() };
        let mut log = Self(Vec::new());
        log.push(command::tick(Tick { settings: Some(settings), ..Tick::default() }, 1));
        for number in 0..KEYS {
            log.push(put(number, "old"));
        }
        log
    }

    /// Returns the new length.
    fn push(&mut self, mut command: Command) -> usize {
        let index = self.0.len() as u64 + 1;
        command.clock_ms = index;
        command::upgrade_to(&mut command, FEATURE_LEVEL);
        self.0.push(Entry {
            index: Index(index),
            term: Term(1),
            kind: EntryKind::Command,
            stamp: LogTime::from_millis(index).0,
            payload: command::encode(&mut command, GROUP.0, 1),
        });
        self.0.len()
    }
}

struct Node {
    database: Database,
    init: ShardInit,
    _dir: TempDir,
}

fn budget() -> Arc<DeltaBudget> {
    Arc::new(DeltaBudget::new(64 << 20))
}

impl Node {
    /// Applies the log, with a checkpoint after each of these numbers of entries.
    fn new(id: u64, log: &Log, checkpoints: &[usize]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let (replica, span) = (ReplicaId(id), ShardSpan::ALL);
        let membership = Membership::of_voters([Replica { id: replica, node: NodeId(id) }]);
        let init = ShardInit { group: GROUP, replica, membership, span, shard_epoch: 1 };
        let mut store = ShardStore::create(&database, init.clone(), budget()).unwrap();
        let mut machine = StateMachine::load(&store, None).unwrap();
        for (applied, entry) in (1..).zip(&log.0[..*checkpoints.last().unwrap()]) {
            let mut rows = store.begin(entry.id(), entry.stamp);
            machine.apply_entry(entry, &mut rows).unwrap();
            rows.commit();
            while checkpoints.contains(&applied)
                && let Some(checkpoint) = store.freeze()
            {
                store.finish(checkpoint.run().unwrap());
            }
        }
        store.gc_job().into_iter().for_each(|job| job.run().unwrap());
        Self { database, init, _dir: dir }
    }

    /// Returns the keys and values of the leaves in use.
    fn leaves(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let pairs = self.database.tree(b"s1/1").unwrap().range::<&[u8]>(..).flatten();
        pairs.filter(|it| !it.1.is_empty()).map(|it| (it.0.to_vec(), it.1.to_vec())).collect()
    }

    fn remove_leaf(&self, key: &[u8]) {
        self.database.tree(b"s1/1").unwrap().remove(key).unwrap();
    }

    /// Removes the first block that has `text`. User rows come before changes.
    fn damage(&self, text: &str) {
        let has_text = |block: &[u8]| block.windows(text.len()).any(|it| it == text.as_bytes());
        self.remove_leaf(&self.leaves().into_iter().find(|it| has_text(&it.1[..])).expect(text).0);
    }

    /// Opens the state, and checks its counts, its digest and its implied rows.
    fn open(&self) -> ShardStore {
        let store = ShardStore::reopen(&self.database, GROUP, budget()).unwrap().unwrap();
        store.reader().scrub(|_| {}).unwrap();
        StateMachine::load(&store, None).unwrap();
        let rows = || RowKind::ALL.iter().flat_map(|kind| store.rows(*kind).unwrap()).flatten();
        let implied = rows().flat_map(|(key, row)| implied_rows(&key, &row)).map(|it| it.0);
        let mut implied = Vec::from_iter(implied);
        implied.sort();
        assert_eq!(implied, Vec::from_iter(rows().map(|it| it.0).filter(is_implied)));
        store
    }
}

/// Salvages nodes that have the entries after the first `purged`, and writes the result.
fn salvage(nodes: &[&Node], log: &Log, purged: usize) -> (Loss, ShardStore) {
    let participants = nodes.iter().map(|node| Participant {
        node: node.init.replica.0,
        init: node.init.clone(),
        database: &node.database,
        log: RecoveredGroup { entries: log.0[purged..].to_vec(), ..RecoveredGroup::default() },
        has_labels: true,
    });
    let remains = Remains::read(participants.collect()).unwrap().unwrap();
    let salvaged = remains.salvage(&MapKeyspace::default(), None).unwrap().unwrap();
    let host = nodes.iter().find(|node| node.init.replica.0 == salvaged.node).unwrap();
    salvaged.write(&host.database).unwrap();
    (salvaged.loss.clone(), host.open())
}

fn value(store: &ShardStore, number: usize) -> Option<Bytes> {
    let (reader, key) = (store.reader(), key(number));
    let row = reader.get(&RowKey::new(RowKind::User, 0, &key)).unwrap()?;
    Some(StoredRecord::decode(row).unwrap().load(0, &key, |it| reader.get(it)).unwrap().value)
}

/// Asserts that each key is current or is named as lost, and returns the missing ones.
fn missing_keys(loss: &Loss, store: &ShardStore, log: &Log) -> Vec<usize> {
    let intact = Node::new(9, log, &[log.0.len()]);
    let intact = intact.open();
    let missing = Vec::from_iter((0..KEYS).filter(|it| value(store, *it) != value(&intact, *it)));
    for &number in &missing {
        assert_eq!(value(store, number), None, "key {number} has another version");
        assert!(loss.keys.iter().any(|keys| keys.contains(&key(number))), "{number} is not named");
    }
    missing
}

fn assert_whole((loss, store): (Loss, ShardStore), log: &Log) {
    assert!(!loss.has_writes() && loss.records.is_empty(), "{:?} {:?}", loss.keys, loss.records);
    assert_eq!(store.applied_state(), Node::new(9, log, &[log.0.len()]).open().applied_state());
}

#[test]
fn replicas_at_different_indexes_fill_each_others_holes() {
    let mut log = Log::new();
    let first = log.0.len();
    // These overwrite rows in the hole of the oldest replica.
    let second = (0..20).map(|number| log.push(put(number, "new"))).max().unwrap();
    let third = log.push(command::write(vec![operation(151, Kind::Delete(DeleteKey {}))], None));
    log.push(put(291, "new"));
    let nodes = [(1, first), (2, second), (3, third)].map(|(id, at)| Node::new(id, &log, &[at]));
    for (node, texts) in nodes.iter().zip([
        ["<old 5>", "<old 100>"],
        ["<old 151>", "<old 200>"],
        ["<old 291>", "<old 280>"],
    ]) {
        texts.into_iter().for_each(|text| node.damage(text));
    }
    assert_whole(salvage(&nodes.each_ref(), &log, first), &log);
}

#[test]
fn a_log_that_has_all_entries_replaces_the_checkpoint() {
    let log = Log::new();
    let node = Node::new(1, &log, &[log.0.len()]);
    node.damage("<old 151>");
    assert_whole(salvage(&[&node], &log, 0), &log);
}

#[test]
fn no_older_version_takes_the_place_of_a_lost_row() {
    let mut log = Log::new();
    let first = log.0.len();
    log.push(command::write(vec![operation(102, Kind::Delete(DeleteKey {}))], None));
    log.push(put(101, "new"));
    let second = log.push(put(105, "new"));
    let node = Node::new(1, &log, &[first, second]);
    node.damage("<new 101>");
    let (loss, store) = salvage(&[&node], &log, second);
    let missing = missing_keys(&loss, &store, &log);
    assert!(missing.contains(&101) && missing.len() < 60 && loss.after.is_none(), "{missing:?}");
    assert!(loss.records.contains(&"its change history"));
    assert_eq!(store.rows(RowKind::Change).unwrap().count(), 0);
    assert!(store.applied().index.0 > second as u64 + 1);
}

#[test]
fn a_lost_value_costs_only_the_keys_of_its_block() {
    let log = Log::new();
    let node = Node::new(1, &log, &[log.0.len()]);
    node.damage("<old 290>");
    let (loss, store) = salvage(&[&node], &log, log.0.len());
    let missing = missing_keys(&loss, &store, &log);
    assert!(missing.contains(&290) && missing.iter().all(|it| it.is_multiple_of(10)));
    let named = Vec::from_iter(missing.iter().map(|it| KeyRange::of_key(&key(*it))));
    assert_eq!(loss.keys, named);
}

#[test]
fn an_entry_that_depends_on_a_lost_key_loses_all_its_keys() {
    let mut log = Log::new();
    let count = |number| operation(number, Kind::Increment(1));
    log.push(command::write(vec![operation(131, Kind::Put("41".into()))], None));
    let checkpoint = log.0.len();
    log.push(command::write(vec![count(131), operation(1, Kind::Put("new".into()))], None));
    log.push(put(132, "new"));
    log.push(put(2, "new"));
    let node = Node::new(1, &log, &[checkpoint]);
    node.damage("<old 132>");
    let (loss, store) = salvage(&[&node], &log, checkpoint);
    let missing = missing_keys(&loss, &store, &log);
    assert_eq!([1, 2, 131, 132].map(|it| missing.contains(&it)), [true, false, true, false]);
}

#[test]
fn a_lost_manifest_or_index_costs_nothing() {
    let mut log = Log::new();
    let first = log.0.len();
    let second = log.push(command::write(vec![operation(7, Kind::Delete(DeleteKey {}))], None));
    // The manifest is the last block, and follows the index of a table.
    for from_end in [1, 2] {
        let node = Node::new(1, &log, &[first, second]);
        let leaves = node.leaves();
        node.remove_leaf(&leaves[leaves.len() - from_end].0);
        assert_whole(salvage(&[&node], &log, second), &log);
    }
}

#[test]
fn without_a_header_the_newest_manifest_is_used_unverified() {
    let mut log = Log::new();
    let checkpoint = log.0.len();
    log.push(put(3, "new"));
    let node = Node::new(1, &log, &[checkpoint]);
    node.database.tree(b"shards").unwrap().remove(&GROUP.0.to_be_bytes()).unwrap();
    let (loss, store) = salvage(&[&node], &log, checkpoint - 5);
    assert!(loss.is_unverified && missing_keys(&loss, &store, &log).is_empty());
    assert_eq!(loss.after.map(|it| it.0), Some(checkpoint as u64));
}
