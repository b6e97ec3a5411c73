//! What transactions and expiry need: scans during apply, internal pins, and their kinds of rows.

use std::assert_matches;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_raft::{GroupId, ReplicaId};
use quorate_storage::testing::rot;
use quorate_storage::{
    Database, Destination, Lookup, ROW_KEY_BYTES_MAX, ReshardCopy, RowKey, RowKind, SCAN_PINS_MAX,
    ScanRange, ShardInit, ShardSpan, ShardStore, StorageError, Transaction,
};

use crate::model::{
    Model, State, Write, apply_to_store, assert_state, checkpoint, create, log_id, membership,
    open, open_database, open_old_database, stamp, user,
};

/// A store and its model.
struct Shard {
    store: ShardStore,
    model: Model,
    database: Database,
    _dir: tempfile::TempDir,
}

impl Shard {
    fn new() -> Shard {
        Shard::in_database(open_database)
    }

    fn with_versions() -> Shard {
        Shard::in_database(open_old_database)
    }

    fn in_database(open: fn(&Path) -> Database) -> Shard {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
        let store = create(&database, 1, &Arc::default());
        Shard { store, model: Model::default(), database, _dir: dir }
    }

    fn apply(&mut self, writes: impl IntoIterator<Item = Write>) {
        let writes: Vec<_> = writes.into_iter().collect();
        apply_to_store(&mut self.store, self.model.applied() + 1, &writes);
        self.model.apply(writes);
    }
}

/// Digit `layer` of each key, in base 3, says whether that layer skips, puts or deletes it.
fn layer_writes(layer: u8) -> impl Iterator<Item = Write> {
    (0..243u8).filter_map(move |key| match key / 3u8.pow(layer.into()) % 3 {
        0 => None,
        1 => Some(Write::Put(user([key]), vec![layer].into())),
        _ => Some(Write::Delete(user([key]))),
    })
}

fn assert_scans(entry: &Transaction<'_>, state: &State, start: u8, end: u8) {
    let range = ScanRange {
        kind: RowKind::User,
        keyspace: 0,
        start: vec![start].into(),
        end: Some(vec![end].into()),
    };
    let inside = state.clone().into_iter().filter(|(key, _)| (start..end).contains(&key.key()[0]));
    let mut expected: Vec<_> = inside.collect();
    for reverse in [false, true] {
        for limit in [1, 20, usize::MAX] {
            let mut found = Vec::new();
            let visit = |key, record| {
                found.push((key, record));
                if found.len() == limit {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            entry.scan(&range, reverse, visit).unwrap();
            assert_eq!(found, expected[..limit.min(expected.len())], "{range:?} {reverse}");
        }
        expected.reverse();
    }
}

#[test]
fn apply_scans_while_all_pins_are_taken() {
    let mut shard = Shard::new();
    shard.apply(layer_writes(0));
    checkpoint(&mut shard.store);
    shard.apply(layer_writes(1));
    let _frozen = shard.store.freeze().unwrap();
    shard.apply(layer_writes(2));
    let reader = shard.store.reader();
    let _internal = reader.pin_internal();
    let _pins: Vec<_> = (0..SCAN_PINS_MAX).map(|_| reader.pin().unwrap()).collect();
    assert_matches!(reader.pin(), Err(StorageError::TooManyPins { .. }));
    assert_eq!(reader.pin_internal().rows(RowKind::User).count(), shard.model.newest().len());

    let mut entry = shard.store.begin(log_id(4), stamp(4));
    for write in layer_writes(3) {
        match write {
            Write::Put(key, record) => entry.put(&key, record).unwrap(),
            Write::Delete(key) | Write::CompareAndSet(key, ..) => entry.delete(&key).unwrap(),
        }
    }
    // Neither reads nor rows of other kinds and keyspaces change a scan.
    (0..81).for_each(|key| drop(entry.get(&user([key])).unwrap()));
    entry.put(&RowKey::new(RowKind::Expiry, 0, &[3]), []).unwrap();
    entry.put(&RowKey::new(RowKind::User, 1, &[3]), []).unwrap();
    shard.model.apply(layer_writes(3).collect());
    for (start, end) in [(0, 255), (27, 54), (27, 28), (40, 130), (60, 60), (90, 10)] {
        assert_scans(&entry, shard.model.newest(), start, end);
    }
}

#[test]
fn a_pin_uses_the_cache_only_while_it_holds_the_pinned_rows() {
    let (mut shard, key) = (Shard::new(), user("key"));
    shard.apply([Write::Put(key.clone(), "old".into())]);
    checkpoint(&mut shard.store);
    let reader = shard.store.reader();
    let pin = reader.pin_internal();
    assert_eq!(pin.try_get(&key), Lookup::Found("old".into()));
    let check = || {
        assert_eq!(pin.get(&key).unwrap(), Some("old".into()));
        assert_eq!(reader.get(&key).unwrap(), Some("new".into()));
    };
    shard.apply([Write::Put(key.clone(), "new".into())]);
    check();
    let written = shard.store.freeze().unwrap().run().unwrap();
    check();
    shard.store.finish(written);
    reader.gc_job().unwrap().run().unwrap();
    check();
}

#[test]
fn a_shard_has_the_new_formats_only_while_it_has_new_rows() {
    check_formats(Shard::new, 4);
    check_formats(Shard::with_versions, 1);
}

/// `lowest` is the format that the layout needs in a header.
fn check_formats(new: fn() -> Shard, lowest: u8) {
    let (mut shard, mut receiver) = (new(), new());
    shard.apply([Write::Put(RowKey::new(RowKind::Session, 0, b"s"), "response".into())]);
    for &kind in RowKind::ALL.iter().filter(|kind| **kind > RowKind::Meta) {
        let key = RowKey::new(kind, 0, &[0xff; ROW_KEY_BYTES_MAX]);
        let put =
            (Write::Put(key.clone(), Bytes::new()), if kind == RowKind::Value { 5 } else { 3 });
        for (write, format) in [put, (Write::Delete(key), 1)] {
            shard.apply([write]);
            checkpoint(&mut shard.store);
            shard.store = open(&shard.database, &Arc::default());
            let mut source = shard.store.pin_snapshot().unwrap();
            let chunks: Vec<_> = std::iter::from_fn(|| source.next_chunk().unwrap()).collect();
            assert_eq!(chunks.iter().map(|chunk| chunk[0]).collect::<Vec<_>>(), [format, 1, 1]);
            let mut installer = receiver.store.begin_install(source.meta()).unwrap();
            chunks.iter().for_each(|chunk| installer.write(chunk).unwrap());
            receiver.store.adopt(installer.finish().unwrap());
            for store in [&shard.store, &receiver.store] {
                assert_eq!(store.header().format(), format.max(lowest));
                assert_state(store, shard.model.applied(), shard.model.newest());
                store.reader().scrub(|_| {}).unwrap();
            }
        }
    }
}

/// A key starts with `*` if it is broadcast, and otherwise has its routing key after one byte.
fn route(key: &RowKey) -> Destination<'_> {
    match key.key().split_at(1) {
        (b"*", _) => Destination::Broadcast,
        (_, embedded) => Destination::OwnerOf(embedded),
    }
}

fn start_copy(
    database: &Database,
    parents: &[ShardStore],
    children: &[(u64, &'static str, &'static str)],
) -> ReshardCopy {
    let children = children.iter().map(|&(id, start, end)| ShardInit {
        group: GroupId(id),
        replica: ReplicaId(id),
        membership: membership(),
        span: ShardSpan::ALL.within(1, start.into(), end.into()),
        shard_epoch: 1,
    });
    let parents = parents.iter().map(ShardStore::reader).collect();
    let mut copy = ReshardCopy::start(database, parents, children.collect(), route).unwrap();
    assert!(copy.copy(|_| true).unwrap());
    copy
}

fn finish_copy(mut copy: ReshardCopy) -> Result<Vec<ShardStore>, StorageError> {
    copy.copy(|_| true)?;
    let inherited: State = copy.broadcast_rows().iter().flat_map(State::clone).collect();
    copy.finish((log_id(2), stamp(2)), &Vec::from_iter(inherited), &Arc::default())
}

fn rows(keys: &'static str) -> impl Iterator<Item = (RowKey, Bytes)> {
    [RowKind::Intent, RowKind::Decision, RowKind::Expiry].into_iter().flat_map(move |kind| {
        keys.split(' ').map(move |key| (RowKey::new(kind, 1, key.as_bytes()), key.into()))
    })
}

fn puts(keys: &'static str) -> impl Iterator<Item = Write> {
    rows(keys).map(|(key, record)| Write::Put(key, record))
}

#[test]
fn splits_and_merges_route_by_embedded_keys_and_follow_deletions() {
    let mut shard = Shard::new();
    shard.apply(puts("1a 1z 2a 2z *1 *2"));
    let parents = std::slice::from_ref(&shard.store);
    let split = start_copy(&shard.database, parents, &[(8, "", "m"), (9, "m", "")]);
    shard.apply(rows("1a 2z *1").map(|(key, _)| Write::Delete(key)).chain(puts("3z *3")));
    let halves = finish_copy(split).unwrap();
    assert_state(&halves[0], 2, &rows("2a *2 *3").collect());
    assert_state(&halves[1], 2, &rows("1z 3z *2 *3").collect());
    let merged = finish_copy(start_copy(&shard.database, &halves, &[(10, "", "")])).unwrap();
    assert_state(&merged[0], 2, shard.model.newest());
}

#[test]
fn a_copy_with_a_changed_row_fails_its_digest_check() {
    for (kept, record) in rows("1a *1") {
        let mut shard = Shard::new();
        let others = rows("1a *1").filter(|(key, _)| *key != kept);
        shard.apply(others.map(|(key, record)| Write::Put(key, record)));
        shard.apply([Write::Put(kept, [&record[..], b"sound"].concat().into())]);
        checkpoint(&mut shard.store);
        let tree = shard.database.tree(shard.store.header().tree_name().as_bytes()).unwrap();
        assert_eq!(rot::rewrite(&tree, b"sound", b"wrong"), 1);
        let copy = start_copy(&shard.database, std::slice::from_ref(&shard.store), &[(8, "", "")]);
        assert!(finish_copy(copy).unwrap_err().is_damage());
    }
}

#[test]
fn a_copy_that_lacks_any_new_row_fails_its_digest_check() {
    let mut shard = Shard::with_versions();
    shard.apply(puts("1a *1"));
    checkpoint(&mut shard.store);
    let tree = shard.database.tree(shard.store.header().tree_name().as_bytes()).unwrap();
    let stored: Vec<_> = tree.range::<&[u8]>(..).map(Result::unwrap).collect();
    assert_eq!(stored.len(), 6);
    for (key, value) in stored {
        tree.remove(&key).unwrap();
        let copy = start_copy(&shard.database, std::slice::from_ref(&shard.store), &[(8, "", "")]);
        assert!(finish_copy(copy).unwrap_err().is_damage());
        tree.insert(&key, &value).unwrap();
    }
}

#[test]
fn a_transaction_keeps_few_of_the_large_records_that_it_reads() {
    let mut shard = Shard::new();
    let large = |key: u8| Bytes::from(vec![key; 1 << 20]);
    shard.apply((0..9).map(|key| Write::Put(user([key]), large(key))));
    checkpoint(&mut shard.store);

    let mut entry = shard.store.begin(log_id(2), stamp(2));
    let mut read = || Vec::from_iter((0..9).map(|key| entry.get(&user([key])).unwrap().unwrap()));
    let (first, again) = (read(), read());
    assert!(first == again && first.iter().zip(0..).all(|(record, key)| *record == large(key)));
    assert_eq!(first.iter().filter(|record| !record.is_unique()).count(), 4);
    drop(entry);

    // The counts and the digest must not depend on which records were kept.
    shard.apply((0..9).map(|key| match key % 2 {
        0 => Write::Delete(user([key])),
        _ => Write::Put(user([key]), vec![key].into()),
    }));
    assert_state(&shard.store, 2, shard.model.newest());
}
