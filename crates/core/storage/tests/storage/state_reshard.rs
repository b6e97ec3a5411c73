//! Copying rows to the children of a split or merge.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quorate_raft::{GroupId, Index, LogId, Membership, ReplicaId, Term};
use quorate_storage::{
    Database, DatabaseOptions, Destination, ReshardCopy, RowKey, RowKind, ShardInit, ShardSpan,
    ShardStore, SyncHook,
};

fn init(group: u64, range: ShardSpan) -> ShardInit {
    let (group, replica, membership) = (GroupId(group), ReplicaId(group), Membership::default());
    ShardInit { group, replica, membership, span: range, shard_epoch: 1 }
}

fn key(number: u32) -> RowKey {
    RowKey::new(RowKind::Session, 0, &number.to_be_bytes())
}

fn rows(numbers: Range<u32>, record: &[u8]) -> impl Iterator<Item = (RowKey, Bytes)> + use<> {
    let record = Bytes::copy_from_slice(record);
    numbers.map(move |number| (key(number), record.clone()))
}

/// One entry that writes these session rows, or deletes them.
fn set(store: &mut ShardStore, numbers: Range<u32>, record: Option<&[u8]>) {
    let index = Index(store.applied().index.0 + 1);
    let mut entry = store.begin(LogId::new(Term(1), index), index.0);
    for key in numbers.map(key) {
        match record {
            Some(record) => entry.put(&key, record).unwrap(),
            None => entry.delete(&key).unwrap(),
        }
    }
    entry.commit();
}

#[test]
fn children_keep_the_given_session_rows_and_the_end_writes_only_what_differs() {
    const LONG: &[u8] = &[1; 7_000];
    let (dir, syncs) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(0)));
    let counted = syncs.clone();
    let before_sync: SyncHook = Arc::new(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(())
    });
    let options = DatabaseOptions { before_sync, ..DatabaseOptions::default() };
    let database = Database::open(dir.path(), options).unwrap();
    let [mut first, mut second] = [1, 2]
        .map(|id| ShardStore::create(&database, init(id, ShardSpan::ALL), Arc::default()).unwrap());
    set(&mut first, 0..300, Some(LONG));
    set(&mut second, 290..310, Some(b"second"));
    let halves = [(3, 0, 9), (4, 10, u64::MAX)]
        .map(|(id, first, last)| init(id, ShardSpan::from_hashes(first, last)));
    let parents = vec![first.reader(), second.reader()];
    let mut copy =
        ReshardCopy::start(&database, parents, halves.into(), |_| Destination::Broadcast).unwrap();
    assert!(!copy.copy(|_| false).unwrap());
    assert!(copy.copy(|_| true).unwrap());

    // Rows of two pieces become short, or go and leave those of the other parent.
    set(&mut first, 0..2, Some(b"short"));
    set(&mut first, 295..300, None);
    set(&mut second, 310..314, Some(b"second"));
    set(&mut second, 400..401, Some(b"last"));
    assert!(copy.copy(|_| true).unwrap());
    assert_eq!(copy.broadcast_rows().iter().map(|rows| rows.len()).collect::<Vec<_>>(), [295, 25]);

    // The first and the last row are dropped and some between, one changes, and one is new.
    let runs: [(_, &[u8]); 5] = [
        (1..2, b"short"),
        (2..3, b"joined"),
        (4..295, LONG),
        (295..312, b"second"),
        (314..315, b"new"),
    ];
    let kept: Vec<_> =
        runs.into_iter().flat_map(|(numbers, record)| rows(numbers, record)).collect();
    database.sync().unwrap();
    let before = syncs.load(Ordering::Relaxed);
    let at = (LogId::new(Term(1), Index(9)), 9);
    let children = copy.finish(at, &kept, &Arc::default()).unwrap();
    assert_eq!(syncs.load(Ordering::Relaxed) - before, 3, "one for the rows, one for each header");
    for child in children {
        let found: Vec<_> = child.rows(RowKind::Session).unwrap().map(Result::unwrap).collect();
        assert!(found == kept, "{} has other rows", child.header().group);
        child.reader().verify().unwrap();
    }
}
