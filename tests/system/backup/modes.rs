//! Keyspace modes, imports and holds, as the shards enforce them.

mod holds;
mod imports;

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, Error, txn};
use quorate_proto::v1::KeyspaceMode::{self, Active, ReadOnly, Restoring, Standby};
use quorate_proto::v1::txn_client::TxnClient;
use quorate_proto::v1::{
    AckLevel, CommitRequest, ImportRequest, ImportRow, KeyspaceVersion, OpenSessionRequest,
    Program, ReadLevel, Reason, SetModeRequest, WriteSession,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions, until_async};

use super::support::{contents, small_cluster};
use crate::cluster::membership::kvctl;

async fn set_mode(client: &Client, name: &str, mode: KeyspaceMode) -> KeyspaceVersion {
    until_async("the mode is set", TIMEOUT, || async {
        let keyspaces = vec![client.describe_keyspace(name).await.ok()?.keyspace?.version()];
        let request = SetModeRequest { keyspaces, mode: mode.into(), ..Default::default() };
        client.set_mode(request).await.inspect_err(|it| println!("{it}")).ok()?.keyspaces.pop()
    })
    .await
}

fn row(key: &str, value: &str) -> ImportRow {
    ImportRow { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn import(keyspace: &KeyspaceVersion, round: u64, rows: Vec<ImportRow>) -> ImportRequest {
    ImportRequest { keyspace: Some(keyspace.clone()), round, rows, ..Default::default() }
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, Error>, mode: KeyspaceMode) {
    let error = result.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::WrongMode), "{error}");
    assert!(error.to_string().contains(&format!("in {} mode", mode.name())), "{error}");
}

/// Returns a key in each of two shards.
fn pair(name: &str) -> [String; 2] {
    [1, 2].map(|shard| key_in(shard, 2, name))
}

fn increment_pair(name: &str) -> Program {
    let [first, second] = pair(name).map(|key| txn::increment(key, 1));
    txn::program().then(first).then(second).build()
}

fn read_pair(name: &str) -> Program {
    let [first, second] = pair(name).map(txn::get);
    txn::program().then(first).then(second).build()
}

async fn wait_for_keys(client: &Client, count: usize) {
    let is_reached = || async { (contents(client).await.len() == count).then_some(()) };
    until_async("the keys expire", TIMEOUT, is_reached).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_keyspace_refuses_writes_and_replays_earlier_ones() {
    let mut cluster = small_cluster().await;
    kvctl(&cluster, "keyspace alter default --async-lag 5s --retention 10m", 0);
    let client = cluster.client();
    let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap().id;
    let opened = cluster.kv(1).open_session(OpenSessionRequest::default()).await.unwrap();
    let id = opened.into_inner().session_id;
    let session = Some(WriteSession { id, sequence: 1, ..Default::default() });
    let once = CommitRequest { program: Some(increment_pair("a")), session, ..Default::default() };
    let mut txns = TxnClient::new(cluster.channel(1));
    assert!(!txns.commit(once.clone()).await.unwrap().get_ref().replayed);

    set_mode(&client, "default", ReadOnly).await;
    assert!(txns.commit(once).await.unwrap().get_ref().replayed);
    assert_refused(client.commit(increment_pair("a")).await, ReadOnly);
    assert_refused(client.put("k", "v").ack(AckLevel::Leader).without_session().await, ReadOnly);
    assert_refused(client.grant_lease(Duration::from_secs(5)).await, ReadOnly);
    assert_refused(client.revoke_lease(lease).await, ReadOnly);
    client.commit(read_pair("a")).await.unwrap();
    client.cut().strict().await.unwrap();

    kvctl(&cluster, "shard merge 1 2", 0);
    cluster.kill(1);
    cluster.start_all().await;
    let client = cluster.client();
    assert_refused(client.put("k", "v").await, ReadOnly);
    assert_eq!(contents(&client).await.len(), 2);
    set_mode(&client, "default", Active).await;
    client.put("k", "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_restoring_keyspace_serves_nothing_until_it_is_active() {
    let cluster = small_cluster().await;
    kvctl(&cluster, "keyspace alter default --retention 10m", 0);
    let client = cluster.client();
    let before = client.cut().await.unwrap().time;
    let mut running = client.watch().await.unwrap();
    let version = set_mode(&client, "default", Restoring).await;
    let due = ImportRow { expires_at_ms: 1, ..row("due", "v") };
    client.import(import(&version, 1, vec![row("k", "v"), due])).await.unwrap();

    for level in [ReadLevel::Linearizable, ReadLevel::Stale, ReadLevel::Snapshot] {
        assert_refused(client.get("k").level(level).await, Restoring);
        assert_refused(client.multi_get(pair("a")).level(level).await.remove(0), Restoring);
        assert_refused(client.scan().level(level).collect().await, Restoring);
    }
    assert_refused(client.scan().count().await, Restoring);
    assert_refused(client.batch().get("k").await, Restoring);
    assert_refused(client.txn().then(txn::get("k")).await, Restoring);
    assert_refused(client.commit(read_pair("a")).await, Restoring);
    assert_refused(client.cut().await, Restoring);
    assert_refused(client.watch().await.map(drop), Restoring);
    assert_refused(running.next().await, Restoring);

    set_mode(&client, "default", Active).await;
    wait_for_keys(&client, 1).await;
    assert_eq!(client.get("k").level(ReadLevel::Snapshot).await.unwrap().value, "v");
    assert_eq!(client.get("k").at(before).await.unwrap_err().reason(), Some(Reason::Compacted));
}

/// Writes in one of three ways until the mode refuses it. Returns the acknowledged keys.
async fn write_until_refused(client: &Client, writer: u64, next: &AtomicU64) -> Vec<String> {
    let mut keys = Vec::new();
    loop {
        let name = format!("w{}-", next.fetch_add(1, Relaxed));
        let put = client.put(name.clone(), "1").timeout(TIMEOUT);
        let written = match writer % 3 {
            0 => put.await.map(|_| vec![name]),
            1 => put.ack(AckLevel::Leader).without_session().await.map(|_| vec![name]),
            _ => client
                .commit(increment_pair(&name))
                .timeout(TIMEOUT)
                .await
                .map(|_| pair(&name).into()),
        };
        let Ok(written) = written else {
            assert_refused(written, ReadOnly);
            return keys;
        };
        keys.extend(written);
    }
}

async fn check_final_cuts(nodes: u64, rounds: u32) {
    let cluster = Cluster::start(ClusterOptions::of(nodes, 2, &[])).await;
    kvctl(&cluster, "keyspace alter default --async-lag 5s --retention 10m", 0);
    let (client, next, mut acknowledged) = (cluster.client(), AtomicU64::new(0), Vec::new());
    for _ in 0..rounds {
        set_mode(&client, "default", Active).await;
        let goal = next.load(Relaxed) + 60;
        // An election may lose writes that were acknowledged early, so only one node takes them.
        let writers = (0..12).filter(|writer| nodes == 1 || writer % 3 != 1);
        let writers = join_all(writers.map(|writer| write_until_refused(&client, writer, &next)));
        let (written, cut) = tokio::join!(writers, async {
            let is_busy = || async { (next.load(Relaxed) > goal).then_some(()) };
            until_async("the writers are busy", TIMEOUT, is_busy).await;
            set_mode(&client, "default", ReadOnly).await;
            client.cut().await.unwrap().time
        });
        acknowledged.extend(written.concat());
        acknowledged.sort();
        let rows = client.scan().at(cut).collect().await.unwrap();
        assert!(rows.iter().map(|row| &row.key).eq(&acknowledged), "the cut has other writes");
        assert!(rows == client.scan().collect().await.unwrap(), "a key changed after the cut");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_first_read_only_cut_has_exactly_the_acknowledged_writes() {
    check_final_cuts(1, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_first_read_only_cut_is_final_on_three_nodes() {
    check_final_cuts(3, 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn expiry_pauses_without_log_entries() {
    let cluster = small_cluster().await;
    kvctl(&cluster, "keyspace create clock --shards 1", 0);
    let (client, ttl) = (cluster.client(), Duration::from_secs(8));
    let lease = client.grant_lease(ttl).await.unwrap().id;
    client.put("ttl", "v").ttl(ttl).await.unwrap();
    for key in pair("leased") {
        client.put(key, "v").lease(lease).await.unwrap();
    }
    set_mode(&client, "default", ReadOnly).await;
    let state = async || {
        let (keys, receipts) = client.scan().count_with_receipts().await.unwrap();
        (keys, receipts.iter().map(|receipt| receipt.index).sum::<u64>())
    };
    let (_, entries) = state().await;
    let clock = client.keyspace("clock");
    clock.put("later", "v").ttl(ttl + Duration::from_secs(1)).await.unwrap();
    wait_for_keys(&clock, 0).await;
    assert_eq!(state().await, (3, entries));
    set_mode(&client, "default", Active).await;
    wait_for_keys(&client, 0).await;
}
