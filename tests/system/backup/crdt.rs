//! CRDT keyspaces in backups.

#![cfg(feature = "full")]

use futures::TryStreamExt;
use quorate_client::Client;
use quorate_proto::v1::backup_client::BackupClient;
use quorate_proto::v1::{
    CrdtRow, CrdtValue, ExportCrdtRequest, ExportCrdtResponse, ImportRequest, KeyspaceMode,
    KeyspaceVersion, MapShard, Reason, SetModeRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use quorate_tests::{Cluster, ClusterOptions, until_async};

use super::support::{kvctl, kvctl_fails, small_cluster, two_clusters};
use crate::crdt::{create, partition, start};

/// The name, type and updates of each keyspace.
const KEYSPACES: [(&str, &str, &[&str]); 8] = [
    ("votes", "counter", &["incr a 9223372036854775807", "incr a 9", "incr a -2", "incr zero 0"]),
    ("hits", "counter --grow-only", &["incr a 3", "seal a", "seal unused"]),
    ("stock", "bounded", &["incr a 10", "incr a -3"]),
    ("carts", "set", &["add a milk tea jam", "remove a milk"]),
    ("ids", "grow-set", &["add a 1 2", "add b 3", "erase b"]),
    ("notes", "register", &["put a walk", "put a swim", "put a walk"]),
    ("themes", "lww", &["put a light", "put a dark"]),
    ("profiles", "map", &["put a London --field city", "put a Ada --field name"]),
];

/// Returns what clients see, except for contexts.
async fn content(client: &Client, keyspace: &str) -> Vec<CrdtValue> {
    let mut values = client.crdt(keyspace).list().entries(100).all().await.expect("a listing");
    values.iter_mut().flat_map(|it| &mut it.entries).for_each(|entry| entry.context.clear());
    values
}

async fn only_shard(cluster: &Cluster) -> MapShard {
    cluster.newest_map().await.expect("the map").keyspace_shards.remove(0)
}

/// Exports a shard of the keyspace `k` through one node.
async fn export(
    cluster: &Cluster,
    node: u64,
    shard: u64,
) -> Result<Vec<ExportCrdtResponse>, Reason> {
    let request = ExportCrdtRequest { shard, keyspace: "k".into(), ..Default::default() };
    let mut stub = BackupClient::new(cluster.channel(node));
    let pages = async { stub.export_crdt(request).await?.into_inner().try_collect().await };
    pages.await.map_err(|status| failure(&status).reason())
}

async fn set_mode(client: &Client, mode: KeyspaceMode) -> quorate_client::Result<KeyspaceVersion> {
    let keyspaces = vec![client.map().await?.keyspace_named("k").expect("the keyspace").version()];
    let request = SetModeRequest { keyspaces, mode: mode.into(), ..Default::default() };
    Ok(client.set_mode(request).await?.keyspaces.remove(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_type_is_restored_and_can_be_updated() {
    let (source, target) = two_clusters().await;
    for (name, crdt_type, updates) in KEYSPACES {
        kvctl(&source, &format!("keyspace create {name} --type {crdt_type} --shards 1"));
        for update in updates {
            kvctl(&source, &format!("-k {name} {update}"));
        }
    }
    let location = source.directory().join("backups").display().to_string();
    kvctl(&source, &format!("backup create {location}"));
    kvctl(&source, "-k votes incr later 1");
    kvctl(&source, &format!("backup create {location} --incremental"));
    kvctl(&target, "keyspace create votes --type counter --shards 3");
    kvctl(&target, &format!("backup restore {location}"));
    let (old, new) = (source.client(), target.client());
    for (name, ..) in KEYSPACES {
        assert_eq!(content(&new, name).await, content(&old, name).await, "{name}");
    }
    kvctl_fails(&target, &format!("backup restore {location} -k carts"), 5);

    assert!(kvctl_fails(&target, "-k hits incr a 1", 5).contains("sealed"));
    assert!(kvctl_fails(&target, "-k stock incr a -8", 5).contains("below 0"));
    assert_eq!(kvctl(&target, "-k stock incr a -7"), "0");
    kvctl(&target, "-k carts remove a tea");
    assert_eq!(kvctl(&target, "-k carts get a"), "jam");

    let notes = new.crdt("notes");
    let stale = old.crdt("notes").get("a").entries().await.unwrap().remove(0).context;
    notes.clear("a").context(stale).timeout(TIMEOUT / 60).await.unwrap_err();
    let read = notes.get("a").entries().await.unwrap().remove(0);
    assert_eq!(read.values, ["walk", "swim", "walk"]);
    notes.put("a", "rest").context(read.context).await.unwrap();
    assert_eq!(notes.get("a").values().await.unwrap(), ["rest"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn modes_exclude_updates_and_a_restore_also_reads() {
    let cluster = small_cluster().await;
    create(&cluster, "k", "--type counter").await;
    let (client, shard) = (cluster.client(), only_shard(&cluster).await.id);
    assert_eq!(export(&cluster, 1, 0).await, Err(Reason::BadRequest));
    assert_eq!(export(&cluster, 1, 1).await, Err(Reason::BadRequest));

    let keyspace = Some(set_mode(&client, KeyspaceMode::Restoring).await.unwrap());
    let round = |round| ImportRequest { keyspace: keyspace.clone(), round, ..Default::default() };
    let row = |key: &'static str| CrdtRow {
        key: key.into(),
        increments: vec![7].into(),
        ..CrdtRow::default()
    };
    client.import(ImportRequest { crdt_rows: vec![row("cleared")], ..round(1) }).await.unwrap();
    while client.import(ImportRequest { clear: true, ..round(2) }).await.unwrap().more {}
    client.import(ImportRequest { crdt_rows: vec![row("a"); 2], ..round(3) }).await.unwrap();
    for command in ["incr a 1", "get a", "scan", "await a --increments 1"] {
        assert!(kvctl_fails(&cluster, &format!("-k k {command}"), 5).contains("restor"));
    }
    assert_eq!(export(&cluster, 1, shard).await, Err(Reason::WrongMode));

    set_mode(&client, KeyspaceMode::ReadOnly).await.unwrap();
    for command in ["incr a 1", "seal a", "erase a"] {
        assert!(kvctl_fails(&cluster, &format!("-k k {command}"), 5).contains("read-only"));
    }
    assert!(!client.crdt("k").increment("a", 1).explain().await.unwrap().available);
    assert_eq!(kvctl(&cluster, "-k k get a"), "7");
    assert_eq!(export(&cluster, 1, shard).await.unwrap()[0].rows, [row("a")]);

    set_mode(&client, KeyspaceMode::Active).await.unwrap();
    assert_eq!(kvctl(&cluster, "-k k incr a 1"), "8");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_behind_a_partition_makes_exports_inexact_and_prevents_a_restore() {
    let cluster = start(3, &[]).await;
    create(&cluster, "k", "--type counter").await;
    let shard = only_shard(&cluster).await.id;
    let summary = async |node| {
        let page = export(&cluster, node, shard).await.ok()?.remove(0);
        Some((page.rows.len(), page.exact))
    };
    partition(&cluster, &[&[1, 2]]);
    kvctl(&cluster, "-k k incr a 1 --node n3");
    assert_eq!(tokio::join!(summary(1), summary(3)), (Some((0, false)), Some((1, false))));
    let majority = cluster.client_of(&[1, 2]);
    until_async("the silent writer is reported", TIMEOUT, || async {
        let error = set_mode(&majority, KeyspaceMode::Restoring).await.unwrap_err();
        println!("{error}");
        error.to_string().contains("cannot tell whether").then_some(())
    })
    .await;

    cluster.links().heal();
    let exact = || async { summary(1).await.filter(|(_, exact)| *exact) };
    assert_eq!(until_async("an export is exact", TIMEOUT, exact).await, (1, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_streams_one_state_of_a_large_shard() {
    const KEYS: usize = 600;
    let mut cluster = Cluster::start(ClusterOptions::of(4, 1, &[])).await;
    create(&cluster, "k", "--type lww").await;
    let (registers, shard) = (cluster.client().crdt("k"), only_shard(&cluster).await);
    for key in 0..KEYS {
        registers.put(format!("{key:03}"), vec![1; 32 << 10]).timeout(TIMEOUT).await.unwrap();
    }
    let holders: Vec<_> = shard.replicas.iter().map(|replica| replica.node_id).collect();
    let other = cluster.ids().into_iter().find(|id| !holders.contains(id)).unwrap();
    let request = ExportCrdtRequest { shard: shard.id, keyspace: "k".into(), ..Default::default() };
    let mut stub = BackupClient::new(cluster.channel(other));
    let mut pages = stub.export_crdt(request.clone()).await.unwrap().into_inner();
    let mut rows = pages.try_next().await.unwrap().unwrap().rows;
    registers.put("later", "").copies(3).await.unwrap();
    while let Some(page) = pages.try_next().await.unwrap() {
        rows.extend(page.rows);
    }
    assert!(rows.into_iter().map(|row| row.key).eq((0..KEYS).map(|key| format!("{key:03}"))));

    let location = cluster.directory().join("backups").display().to_string();
    kvctl(&cluster, &format!("backup create {location} -k k"));
    kvctl(&cluster, &format!("backup restore {location} -k k --as copy"));
    let client = cluster.client();
    assert!(content(&client, "copy").await == content(&client, "k").await);

    let pages = stub.export_crdt(request).await.unwrap().into_inner();
    cluster.kill_together(&holders);
    assert!(pages.try_collect::<Vec<_>>().await.is_err(), "a part of an export looks complete");
}
