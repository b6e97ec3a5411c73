//! The fuzz target for incoming snapshots.

use std::cell::RefCell;
use std::sync::Arc;

use quorate_raft::*;

use super::storage::{Database, DatabaseOptions, DeltaBudget, ShardInit, ShardSpan, ShardStore};

fn members() -> Membership {
    Membership::of_voters([Replica { id: ReplicaId(4), node: NodeId(1) }])
}

/// An empty replica of shard 7, and its directory.
fn empty() -> (ShardStore, tempfile::TempDir) {
    let directory = tempfile::tempdir().expect("a directory");
    let database = Database::open(directory.path(), DatabaseOptions::default()).expect("sled");
    let (group, replica, range) = (GroupId(7), ReplicaId(4), ShardSpan::from_hashes(0, 9));
    let init = ShardInit { group, replica, membership: members(), span: range, shard_epoch: 1 };
    let store = ShardStore::create(&database, init, Arc::new(DeltaBudget::new(1 << 20)));
    (store.expect("a replica"), directory)
}

/// The bodies of chunks, each with a byte for its length; they get checksums that fit. What is
/// wrong with them ends the install, and never the node.
pub fn snapshot(mut data: &[u8]) {
    thread_local!(static REPLICA: RefCell<(ShardStore, tempfile::TempDir)> = empty().into());
    let last = LogId { term: Term(5), index: Index(1) };
    let meta = SnapshotMeta { last, stamp: 6, membership: members() };
    let installer = REPLICA.with_borrow_mut(|(store, _)| store.begin_install(meta));
    let mut installer = installer.expect("an install");
    while let [length, rest @ ..] = data {
        let body;
        (body, data) = rest.split_at(rest.len().min(usize::from(*length)));
        let length = (body.len() as u32).to_le_bytes();
        let checksum = crc32c::crc32c(&[&[1], &length[..], body].concat()).to_le_bytes();
        if let Err(error) = installer.write(&[&[1], &checksum[..], &length, body].concat()) {
            return assert!(!error.is_fatal(), "{error}");
        }
    }
}
