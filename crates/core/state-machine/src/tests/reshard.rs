//! A split and a merge on real storage, with rows of every kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::raft::v1::Command;
use quorate_raft::{GroupId, LogId, Membership, ReplicaId, Term};
use quorate_storage::{
    Database, DatabaseOptions, ReshardCopy, RowKey, RowKind, ShardInit, ShardSpan, ShardStore,
};

use super::build::{
    KEYSPACE, LANE, START_MS, Shard, append, entry, lane_span, put, session, within, write,
};
use super::build_history::{HIGH, LOW, attach, grant, record, revoke};
use super::sessions::add_in;
use crate::{
    AppliedEntry, CommandResponse, Seal, SessionLimits, StateMachine, inherited_rows,
    row_destination,
};

fn init(group: u64, first: u64, last: u64) -> ShardInit {
    let (group, replica, membership) = (GroupId(group), ReplicaId(group), Membership::default());
    ShardInit {
        group,
        replica,
        membership,
        span: ShardSpan::from_hashes(first, last),
        shard_epoch: 1,
    }
}

fn commit(store: &mut ShardStore, rows: impl IntoIterator<Item = (RowKey, Bytes)>) {
    let mut transaction = store
        .begin(LogId::new(Term(1), store.applied().index.next()), store.applied_state().log_time);
    rows.into_iter().for_each(|(key, row)| transaction.put(&key, row).unwrap());
    transaction.commit();
}

/// Seals the parents and returns their children. With `online`, the copy starts before the seal.
fn reshard(
    database: &Database,
    mut parents: Vec<ShardStore>,
    children: Vec<ShardInit>,
    online: bool,
) -> Vec<ShardStore> {
    let readers = parents.iter().map(ShardStore::reader).collect();
    let mut copy = ReshardCopy::start(database, readers, children, row_destination).unwrap();
    if online {
        copy.copy(|_| true).unwrap();
    }
    let seals = parents.iter().map(|parent| Seal { at: parent.applied(), log_time: 7 });
    let seal = seals.reduce(Seal::join).unwrap();
    for parent in &mut parents {
        commit(parent, [(Seal::key(), seal.encode().into())]);
        assert_eq!(StateMachine::load(parent, None).unwrap().seal(), Some(seal));
    }
    while !copy.copy(|_| false).unwrap() {}
    let inherited = inherited_rows(copy.broadcast_rows()).unwrap();
    let children = copy.finish((seal.at, seal.log_time), &inherited, &Arc::default()).unwrap();
    for child in &children {
        child.reader().verify().unwrap();
        let machine = StateMachine::load(child, None).unwrap();
        assert_eq!(machine, StateMachine::load(child, Some(&inherited)).unwrap());
        assert_eq!((machine.seal(), machine.sessions().unwrap().len()), (None, 1));
        let mut keys = child.rows(RowKind::User).unwrap().map(|row| row.unwrap().0);
        assert!(keys.all(|key| child.header().span.contains(key.key())));
    }
    children
}

#[test]
fn a_split_and_a_merge_restore_the_original_rows() {
    let mut shard = Shard::new(SessionLimits::LEVEL_1);
    shard.apply(&add_in(1, 0));
    shard.apply(&write(["a", "b", "c", "d", "e", "f", "g", "h"].map(|key| put(key, "v")).into()));
    shard.accepts(record(true, 1));
    for (id, key) in [(LOW, "a"), (HIGH, "b")] {
        shard.accepts(grant(id, 1));
        shard.accepts(attach(key, id));
    }
    shard.accepts(revoke(LOW, ""));
    for online in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let mut parent =
            ShardStore::create(&database, init(1, 0, u64::MAX), Arc::default()).unwrap();
        let rows = RowKind::ALL.iter().flat_map(|kind| shard.rows.of_kind(*kind));
        commit(&mut parent, rows.map(Result::unwrap));
        let digest = parent.digest();

        let halves = vec![init(2, 0, u64::MAX / 2), init(3, u64::MAX / 2 + 1, u64::MAX)];
        let halves = reshard(&database, vec![parent], halves, online);
        assert!(halves.iter().all(|half| half.applied_state().counts.keys > 0));
        let merged = reshard(&database, halves, vec![init(4, 0, u64::MAX)], online);
        assert_eq!(merged[0].digest(), digest);
    }
}

/// Appends in a session. Returns the index in the created key, and whether this was a replay.
fn append_to(store: &mut ShardStore, sequence: u64) -> Option<(u64, bool)> {
    let command = within(write(vec![append("v")]), session(0), sequence, 0);
    let command = Command { shard: store.header().group.0, shard_epoch: 1, ..command };
    let entry = entry(store.applied().index.0 + 1, START_MS, &command);
    let mut machine = StateMachine::load(store, None).unwrap();
    let mut rows = store.begin(entry.id(), entry.stamp);
    let applied = machine.apply_entry(&entry, &mut rows).unwrap();
    rows.commit();
    let AppliedEntry::Command(CommandResponse::Completed(done)) = applied else { return None };
    Some((done.index, done.replayed))
}

#[test]
fn an_append_is_applied_once_through_a_split_and_a_merge() {
    let dir = tempfile::tempdir().unwrap();
    let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
    let whole = |group| ShardInit { span: lane_span(), ..init(group, 0, 0) };
    let part = |group, start, end| ShardInit {
        span: ShardSpan::ALL.within(KEYSPACE, start, end),
        ..whole(group)
    };
    let mut parent = ShardStore::create(&database, whole(1), Arc::default()).unwrap();
    for sequence in [1, 2] {
        assert_eq!(append_to(&mut parent, sequence), Some((sequence, false)));
    }

    let (start, end) = LANE.span();
    let halves = vec![part(2, start, LANE.key(2)), part(3, LANE.key(2), end)];
    let mut halves = reshard(&database, vec![parent], halves, true);
    assert!(halves.iter().all(|half| half.applied_state().counts.keys == 1));
    assert_eq!(append_to(&mut halves[1], 1), Some((1, true)), "its key is in the other half");
    assert_eq!(append_to(&mut halves[0], 3), None, "only the last shard takes appends");
    assert_eq!(append_to(&mut halves[1], 3), Some((4, false)));

    let mut merged = reshard(&database, halves, vec![whole(4)], true).remove(0);
    assert_eq!(append_to(&mut merged, 3), Some((4, true)));
    assert_eq!(append_to(&mut merged, 4), Some((6, false)));
    let keys: Vec<_> = merged.rows(RowKind::User).unwrap().map(|row| row.unwrap().0).collect();
    assert_eq!(keys, [1, 2, 4, 6].map(|at| RowKey::new(RowKind::User, KEYSPACE, &LANE.key(at))));
}

#[test]
fn the_default_merge_prefers_the_first_parent() {
    let row = |key: &[u8], value| (RowKey::new(RowKind::User, 0, key), Bytes::from_static(value));
    let parents = [[row(b"b", b"1"), row(b"c", b"1")], [row(b"a", b"2"), row(b"b", b"2")]];
    let merged = inherited_rows(&parents.map(BTreeMap::from)).unwrap();
    assert_eq!(merged, [row(b"a", b"2"), row(b"b", b"1"), row(b"c", b"1")]);
}
