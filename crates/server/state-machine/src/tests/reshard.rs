//! A split and a merge on real storage, with rows of every kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_raft::{GroupId, LogId, Membership, ReplicaId, Term};
use quorate_storage::{
    Database, DatabaseOptions, ReshardCopy, RowKey, RowKind, ShardInit, ShardSpan, ShardStore,
};

use super::build::{Shard, put, write};
use super::sessions::add_in;
use crate::{Seal, SessionLimits, StateMachine, inherited_rows, row_destination};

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
    let mut transaction = store.begin(LogId::new(Term(1), store.applied().index.next()), 0);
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
    let seal = Seal { at: parents[0].applied(), log_time: 7 };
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

#[test]
fn the_default_merge_prefers_the_first_parent() {
    let row = |key: &[u8], value| (RowKey::new(RowKind::Meta, 0, key), Bytes::from_static(value));
    let parents = [[row(b"b", b"1"), row(b"c", b"1")], [row(b"a", b"2"), row(b"b", b"2")]];
    let merged = inherited_rows(&parents.map(BTreeMap::from)).unwrap();
    assert_eq!(merged, [row(b"a", b"2"), row(b"b", b"1"), row(b"c", b"1")]);
}
