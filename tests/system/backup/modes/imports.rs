//! Validation, routing and limits of imports.

#![cfg(feature = "full")]

use quorate_proto::limits::{IMPORT_ROWS_MAX, VALUE_BYTES_CEILING, VALUE_BYTES_MAX};
use quorate_proto::v1::CrdtRow;
use quorate_proto::v1::backup_client::BackupClient;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};
use quorate_tests::raw::failure;

use super::*;

fn numbered(count: usize, value: &str) -> Vec<ImportRow> {
    (0..count).map(|number| row(&number.to_string(), value)).collect()
}

fn deleted(row: ImportRow) -> ImportRow {
    ImportRow { key: row.key, deleted: true, ..Default::default() }
}

/// Sends an import once.
async fn send(cluster: &Cluster, request: ImportRequest) -> Result<(), Reason> {
    let response = BackupClient::new(cluster.channel(1)).import(request).await;
    response.map(drop).map_err(|status| failure(&status).reason())
}

async fn repeat_until_applied(client: &Client, request: ImportRequest) -> bool {
    let send =
        || async { client.import(request.clone()).await.inspect_err(|it| println!("{it}")).ok() };
    until_async("the import is applied", TIMEOUT, send).await.more
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_or_delayed_import_writes_nothing() {
    let cluster = small_cluster().await;
    let client = cluster.client();
    let active = set_mode(&client, "default", Active).await;
    assert_refused(client.import(import(&active, 1, vec![row("k", "v")])).await, Active);
    let version = set_mode(&client, "default", Standby).await;
    client.import(import(&version, 2, vec![row("k", "kept")])).await.unwrap();

    let with = |more: Vec<_>| import(&version, 3, [vec![row("k", "lost")], more].concat());
    let (largest, empty) = ("v".repeat(VALUE_BYTES_CEILING), import(&version, 3, vec![]));
    let recreated = KeyspaceVersion { id: 9, ..version.clone() };
    for (request, reason) in [
        (ImportRequest { round: 1, ..with(vec![]) }, Reason::WrongMode),
        (ImportRequest { keyspace: Some(active), ..with(vec![]) }, Reason::WrongMode),
        (ImportRequest { keyspace: Some(recreated), ..with(vec![]) }, Reason::WrongMode),
        (ImportRequest { clear: true, ..empty.clone() }, Reason::WrongMode),
        (ImportRequest { crdt_rows: vec![CrdtRow::default()], ..empty }, Reason::WrongKind),
        (ImportRequest { keyspace: None, ..with(vec![]) }, Reason::BadRequest),
        (ImportRequest { round: 0, ..with(vec![]) }, Reason::BadRequest),
        (ImportRequest { clear: true, ..with(vec![]) }, Reason::BadRequest),
        (with(vec![row("a", ""), row("k", "again")]), Reason::BadRequest),
        (with(vec![ImportRow { deleted: true, ..row("a", "v") }]), Reason::BadRequest),
        (with(vec![row("", "v")]), Reason::BadKey),
        (with(vec![row("a", &format!("{largest}v"))]), Reason::BadValue),
        (with(numbered(2, &largest)), Reason::TooLarge),
        (with(numbered(IMPORT_ROWS_MAX, "")), Reason::TooLarge),
    ] {
        assert_eq!(send(&cluster, request).await, Err(reason));
    }
    assert_eq!(contents(&client).await, [("k".into(), ("kept".into(), 0))].into());
    assert_eq!(cluster.metric(1, "quorate_imported_rows_total"), 1.0);
    assert_eq!(cluster.metric(1, "quorate_imported_bytes_total"), 9.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_partitioner_takes_imports_and_a_new_partition_has_the_mode() {
    let cluster = small_cluster().await;
    let client = cluster.client();
    for (name, options, keys) in [
        ("logs", "range --split-at m", ["a", "z"]),
        ("users", "list --list eu=de", ["de/a", "de/b"]),
        ("events", "round-robin --lanes 2", ["0000-00000000000000ff", "0001-0000000000000001"]),
    ] {
        kvctl(&cluster, &format!("keyspace create {name} --partition {options}"), 0);
        let version = set_mode(&client, name, Standby).await;
        client.import(import(&version, 1, keys.map(|key| row(key, "v")).into())).await.unwrap();
        assert_eq!(contents(&client.keyspace(name)).await.into_keys().collect::<Vec<_>>(), keys);
    }
    assert_refused(client.keyspace("events").append("v").await, Standby);

    let request = import(&set_mode(&client, "users", Standby).await, 1, vec![row("fr/a", "v")]);
    assert_eq!(send(&cluster, request.clone()).await, Err(Reason::NoPartition));
    kvctl(&cluster, "keyspace alter users --list eu=fr", 0);
    assert_refused(client.keyspace("users").put("fr/a", "v").await, Standby);
    client.import(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn large_imports_take_several_entries_and_ignore_the_quota() {
    let cluster = small_cluster().await;
    kvctl(&cluster, "keyspace create big --shards 1 --max-bytes 1", 0);
    let client = cluster.client().keyspace("big");
    let version = set_mode(&client, "big", Restoring).await;
    let large = numbered(20, &"v".repeat(VALUE_BYTES_MAX));
    for row in &large {
        repeat_until_applied(&client, import(&version, 1, vec![row.clone()])).await;
    }
    let is_full = || async {
        client.describe_keyspace("big").await.ok()?.keyspace.filter(|it| it.over_quota)
    };
    until_async("the quota is used up", TIMEOUT, is_full).await;
    repeat_until_applied(&client, import(&version, 2, numbered(IMPORT_ROWS_MAX, "small"))).await;
    repeat_until_applied(&client, import(&version, 2, vec![row("z", "small")])).await;
    let clear = ImportRequest { clear: true, ..import(&version, 3, vec![]) };
    // A large value that was not replaced would end the page earlier.
    assert!(repeat_until_applied(&client, clear).await);
    set_mode(&client, "big", Active).await;
    assert_eq!(contents(&client).await, [("z".into(), ("small".into(), 0))].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_continue_through_readers_splits_merges_and_kills() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    let client = cluster.client();
    let version = set_mode(&client, "default", Standby).await;
    let (rounds, mut progress) = tokio::sync::watch::channel(0);
    let importer = tokio::spawn(async move {
        let read = async || {
            while !rounds.is_closed() {
                let _ = client.txn().then(txn::scan(txn::range("", "")).limit(1)).await;
            }
        };
        tokio::join!(read(), read(), read(), async {
            for round in (1..).take_while(|round| rounds.send(*round).is_ok()) {
                let value = round.to_string();
                repeat_until_applied(&client, import(&version, round, numbered(300, &value))).await;
                let rows = client.scan().timeout(TIMEOUT).collect().await.unwrap();
                assert_eq!(rows.iter().filter(|row| row.value == value).count(), 300);
            }
        });
    });
    for (node, change) in [(1, "shard split 1"), (2, "shard merge 3 4"), (3, "shard split 2")] {
        kvctl(&cluster, change, 0);
        cluster.kill(node);
        let goal = *progress.borrow() + 5;
        progress.wait_for(|round| *round > goal).await.unwrap();
        cluster.start_all().await;
    }
    drop(progress);
    importer.await.unwrap();
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_at_its_reserve_imports_only_deletes() {
    if !met("a_disk_at_its_reserve_imports_only_deletes", Need::LoopMount) {
        return;
    }
    let disk = SmallDisk::new(420 << 20);
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.set_data_dir(1, disk.path().to_owned());
    cluster.start_all().await;
    let version = set_mode(&cluster.client(), "default", Standby).await;
    disk.leave_free(200 << 20);
    let put = || async { send(&cluster, import(&version, 1, vec![row("k", "v")])).await.err() };
    assert_eq!(until_async("the reserve is in use", TIMEOUT, put).await, Reason::DiskFull);
    assert_eq!(send(&cluster, import(&version, 2, vec![deleted(row("k", ""))])).await, Ok(()));
}
