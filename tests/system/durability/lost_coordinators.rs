//! `kvnode inspect` and `kvnode recover` with intents whose coordinators no survivor knows.

#![cfg(feature = "full")]

use std::sync::Arc;

use prost::Message;
use quorate_proto::raft::v1::{Command, KeyLock, LockSet, Prepare, TxnAttempt, command::Action};
use quorate_proto::version::TXN_LEVEL;
use quorate_raft::{Entry, EntryKind, GroupId};
use quorate_storage::{
    Database, DatabaseOptions, LogBackend, OrphanTree, RecordLog, Section, SectionKind, ShardStore,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions, Exit, until};
use serde_json::Value;

use crate::cluster::membership::{kvctl, map_where, recover, says};
use crate::keyspaces::recovery::inspect;

const SHARDS: u32 = 4;
const PARTICIPANT: GroupId = GroupId(1);

/// Returns the participant's key that is locked by the transaction with an anchor in `owner`.
fn locked_key(owner: u64) -> String {
    key_in(PARTICIPANT.0, SHARDS, &format!("locked-by-{owner}"))
}

fn prepare(owner: u64, (coordinator_shard, coordinator_term): (u64, u64)) -> Command {
    let attempt = TxnAttempt {
        id: vec![owner as u8; 16].into(),
        first_id: vec![owner as u8; 16].into(),
        anchor: key_in(owner, SHARDS, "anchor").into(),
        coordinator_shard,
        coordinator_term,
        ..TxnAttempt::default()
    };
    let lock = KeyLock { key: locked_key(owner).into(), exclusive: true, ..KeyLock::default() };
    let locks = LockSet { keys: vec![lock], ..LockSet::default() };
    Command {
        version: 1,
        feature_level: TXN_LEVEL,
        shard: PARTICIPANT.0,
        shard_epoch: 1,
        action: Some(Action::Prepare(Prepare { attempt: Some(attempt), locks: Some(locks) })),
        ..Command::default()
    }
}

/// Appends commands to the participant's log on the stopped node, and returns the open database.
fn append(cluster: &Cluster, commands: &[Command]) -> Database {
    let (dir, group) = (&cluster.node(1).data, PARTICIPANT);
    let database = Database::open(&dir.join("sled"), DatabaseOptions::default()).expect("it opens");
    let stores = ShardStore::open_all(&database, &Arc::default()).expect("the shards");
    let store = stores[&group].as_ref().expect("the participant");
    let (mut log, _) = RecordLog::open(LogBackend::File, &database, dir).expect("the log");
    let (mut at, mut stamp) = (store.applied(), store.log_time());
    let entries = commands.iter().map(|command| {
        (at.index, stamp) = (at.index.next(), stamp + 1);
        let payload = command.encode_to_vec().into();
        Entry { term: at.term, index: at.index, kind: EntryKind::Command, stamp, payload }
    });
    let kind = SectionKind::Append(entries.collect());
    log.append(&[Section { group, replica: store.header().replica, kind }]).expect("an append");
    log.close().expect("the log closes");
    database
}

/// Removes a replica's state, and the entries from which a recovery could rebuild it.
fn remove_replica(cluster: &Cluster, database: &Database, group: GroupId) {
    let store = ShardStore::reopen(database, group, Arc::default()).expect("it opens");
    let header = store.expect("the replica").header().clone();
    let dir = &cluster.node(1).data;
    let (mut log, _) = RecordLog::open(LogBackend::File, database, dir).expect("the log");
    let kind = SectionKind::Reset(header.applied());
    log.append(&[Section { group, replica: header.replica, kind }]).expect("a reset");
    log.close().expect("the log closes");
    OrphanTree::detach(database, group).expect("the state is removed");
}

/// Closes the database, and waits until its background threads have released the file.
fn close(database: Database) {
    let file = std::fs::File::open(database.dir().join("db")).expect("its file");
    drop(database);
    until("the database is closed", TIMEOUT, || file.try_lock().ok());
    file.unlock().expect("the lock is released");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_leaves_no_intent_blocked() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, SHARDS, &["--log-store=file"])).await;
    let (expiring, kept) = (key_in(PARTICIPANT.0, SHARDS, "ttl"), key_in(3, SHARDS, "kept"));
    kvctl(&cluster, &format!("put {expiring} 1 --ttl 1h"), 0);
    kvctl(&cluster, &format!("put {kept} value"), 0);
    assert_eq!(cluster.stop(1), Exit::Code(0));

    // The lost nodes took shard 2 to a later term, and replaced shard 3 by a descendant.
    close(append(&cluster, &[prepare(2, (2, 50)), prepare(3, (40, 1))]));
    assert_eq!(inspect(&cluster, 1, "--entries=1").matches("\"prepare\"").count(), 2);
    cluster.start_all().await;
    kvctl(&cluster, &format!("get {expiring}"), 0);
    assert_eq!(cluster.stop(1), Exit::Code(0));
    let text = inspect(&cluster, 1, "--output=text");
    assert!(text.contains("shard 1: intents 2, decisions 0, expiring keys 1"), "{text}");
    let report: Value = serde_json::from_str(&inspect(&cluster, 1, "--output=json")).expect("JSON");
    assert_eq!(report["formats"]["shard_header"], 4);
    assert_eq!(report["pending"][0]["intents"], 2);

    // Shard 4 is lost entirely, and its transaction is only in the participant's log.
    let database = append(&cluster, &[prepare(4, (4, 50))]);
    remove_replica(&cluster, &database, GroupId(4));
    close(database);
    let plan = recover(&cluster, &["apply", "--accept-loss"], &[1], 0);
    assert!(plan.contains("void the atomicity of transactions"), "{plan}");

    cluster.start_all().await;
    for owner in 2..=4 {
        kvctl(&cluster, &format!("put {} free", locked_key(owner)), 0);
    }
    let map = map_where(&cluster, "the renewals end", |map| map.reshardings.is_empty()).await;
    assert_eq!(map.shards.iter().map(|shard| shard.id).collect::<Vec<_>>(), [1, 2, 41, 42]);
    says(&cluster, &format!("get {kept}"), 0, "value");
}
