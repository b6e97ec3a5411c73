//! The copying that backups and mirrors share, and `kvctl keyspace mode`.

#![cfg(feature = "full")]

use std::assert_matches;
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use quorate_backup::transfer::{
    Cluster, DefineOptions, Error, Importer, Item, LeasedKeys, Source, restore_min_revision,
};
use quorate_client::api::{
    HoldRequest, ImportRow, KeyspaceMode, KeyspaceVersion, SetModeRequest, WatchEvent,
};
use quorate_client::{Client, ClientConfig};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::stepper::Stepper;
use quorate_tests::{ClusterOptions, slots, until_async};

use super::support::{assert_same, command, kvctl, kvctl_fails, kvctl_json, small_cluster};

fn enter(mode: KeyspaceMode, keyspace: KeyspaceVersion) -> SetModeRequest {
    SetModeRequest { keyspaces: vec![keyspace], mode: mode.into(), ..Default::default() }
}

fn hold(keyspace: &str) -> HoldRequest {
    HoldRequest { keyspaces: vec![keyspace.into()], name: "test".into(), ..Default::default() }
}

/// Holds a keyspace's history, and returns the time from which it can be read.
async fn open(cluster: &Cluster, name: &str) -> (Source, u64) {
    cluster.retry(|| cluster.client().hold(hold(name))).await.unwrap();
    let keyspaces = vec![cluster.keyspace(name).await.unwrap()];
    let cut = cluster.cut(&keyspaces, false).await.unwrap();
    (Source::new(cluster.clone(), cut.history, keyspaces), cut.time)
}

/// Copies the default keyspace. After each batch, it changes copied keys and calls `disturb`.
async fn copy_while_writing(client: Client, mut disturb: impl AsyncFnMut(usize)) {
    // The scan resumes at these keys, which have the greatest size.
    let key = |number: usize| format!("{number:04096}");
    for number in 0..10 {
        client.put(key(number), vec![0; 600_000]).await.unwrap();
    }
    let cluster = Cluster::new(client.clone());
    let (source, start) = open(&cluster, "default").await;
    let status = cluster.keyspaces().await.unwrap().remove(0);
    let copy = cluster.ensure_keyspace("copy", &status, DefineOptions::default()).await.unwrap();
    let standby = cluster.set_mode(enter(KeyspaceMode::Standby, copy.keyspace.version())).await;
    let mut importer = Importer::new(&cluster, standby.unwrap().remove(0), LeasedKeys::Omit);

    let mut items = source.copy(start, vec![0]);
    items.interval = Duration::ZERO;
    let (mut batches, mut changes) = (0, Vec::new());
    while let Some(item) = items.next().await.unwrap() {
        match item {
            Item::Rows { rows, .. } => {
                assert_eq!(changes.len(), 2 * batches, "a window follows each batch");
                let event = |row| WatchEvent { row: Some(row), ..Default::default() };
                importer.changes(rows.into_iter().map(event).collect()).await.unwrap();
                batches += 1;
                client.delete(key(2 * batches - 1)).await.unwrap();
                client.put(key(0), batches.to_string()).ttl(TIMEOUT * 10).await.unwrap();
                disturb(batches).await;
            }
            Item::Changes { events, .. } => changes.extend(events),
        }
    }
    importer.changes(changes).await.unwrap();
    importer.flush().await.unwrap();
    assert_same(&client, &client.keyspace("copy")).await;
    assert!(batches >= 4 && items.time() > start);
}

#[tokio::test]
async fn a_copy_is_exact_or_names_its_gap() {
    let nodes = small_cluster().await;
    copy_while_writing(nodes.client(), async |_| {}).boxed_local().await;

    kvctl(&nodes, "keyspace create gaps --shards 1");
    let cluster = Cluster::new(nodes.client());
    let (source, start) = open(&cluster, "gaps").await;
    let error =
        async |source: &Source, after| source.window(after, start).next().await.unwrap_err();
    assert_matches!(error(&source, 0).await, Error::Compacted { .. });
    let foreign = Source { history: "other".into(), ..source.clone() };
    assert_matches!(error(&foreign, start).await, Error::HistoryChanged);
    assert_matches!(foreign.cut(false).await, Err(Error::HistoryChanged));
    cluster.client().hold(HoldRequest { release: true, ..hold("gaps") }).await.unwrap();
    assert_matches!(source.cut(false).await, Err(Error::NotRecording { .. }));
    kvctl(&nodes, "keyspace drop gaps --yes");
    kvctl(&nodes, "keyspace create gaps --shards 1 --retention 1m");
    assert_matches!(error(&source, start - 1).await, Error::KeyspaceGone { .. });
    assert_matches!(source.scan(0).next().await, Err(Error::KeyspaceGone { .. }));
}

#[tokio::test]
async fn a_copy_outlasts_kills_and_a_window_gives_up() {
    let mut nodes = quorate_tests::Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    let client = nodes.client();
    let disturb = async |batch| {
        nodes.start_all().await;
        if batch == 2 {
            nodes.kill_all();
            nodes.start_missing();
        } else {
            nodes.kill(batch as u64 % 3 + 1);
        }
    };
    copy_while_writing(client, disturb).boxed_local().await;

    let (mut source, start) = open(&Cluster::new(nodes.client()), "default").await;
    source.cluster = source.cluster.with_patience(Duration::from_secs(1));
    nodes.start_all().await;
    nodes.kill_together(&[1, 2]);
    let mut window = source.window(start, u64::MAX);
    let ended = tokio::time::timeout(TIMEOUT * 2, window.next()).await.unwrap();
    assert_matches!(ended, Err(Error::Unavailable(_)));
}

#[tokio::test]
async fn a_frozen_node_does_not_delay_the_map() {
    slots::run_alone();
    let nodes = quorate_tests::Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let cluster = Cluster::new(nodes.client());
    cluster.keyspace("default").await.unwrap();
    nodes.pause(3);
    // A fetch that waits for the node takes more than a second each time.
    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        let started = std::time::Instant::now();
        cluster.keyspace("default").await.unwrap();
        fastest = fastest.min(started.elapsed());
    }
    assert!(fastest < Duration::from_millis(900), "{fastest:?}");
}

#[tokio::test]
async fn lost_messages_are_repeated_without_fencing_a_rival() {
    let nodes = small_cluster().await;
    let stepper = Stepper::new(&["CreateKeyspace", "SetMode"]);
    let config = ClientConfig::new([stepper.proxy(&nodes)]).unwrap().timeout(TIMEOUT);
    let (cluster, rival) = (Cluster::new(Client::new(config)), Cluster::new(nodes.client()));
    let version = async || rival.keyspace("copy").await.unwrap().version();
    let lose = async |step, has_rival: bool| {
        stepper.stop_at(step);
        until_async("the request stops", TIMEOUT, || async { stepper.stopped() }).await;
        if has_rival {
            rival.set_mode(enter(KeyspaceMode::Standby, version().await)).await.unwrap();
        }
        stepper.release(false);
    };
    let status = rival.keyspaces().await.unwrap().remove(0);
    let create = cluster.ensure_keyspace("copy", &status, DefineOptions::default());
    assert!(tokio::join!(lose(1, false), create).1.unwrap().created);

    let min_revision = restore_min_revision(0, 0, SystemTime::now());
    for (step, has_rival) in [(1, false), (0, false), (0, true), (1, true)] {
        let old = version().await;
        let request = SetModeRequest { min_revision, ..enter(KeyspaceMode::Standby, old.clone()) };
        match tokio::join!(lose(step, has_rival), cluster.set_mode(request)).1 {
            Ok(versions) if !has_rival => assert_eq!(versions, [version().await]),
            Err(Error::Fenced { .. }) if has_rival => {}
            result => panic!("step {step}, rival {has_rival}: {result:?}"),
        }
        let mut importer = Importer::new(&cluster, old, LeasedKeys::Omit);
        importer.write(vec![ImportRow { key: "k".into(), ..Default::default() }]).await.unwrap();
        assert_matches!(importer.flush().await, Err(Error::Fenced { .. }));
    }
}

#[tokio::test]
async fn kvctl_shows_modes_and_leaves_only_the_safe_ones() {
    let nodes = small_cluster().await;
    let cluster = Cluster::new(nodes.client());
    let show = || kvctl_json(&nodes, "keyspace show default");
    kvctl(&nodes, "keyspace mode default read-only --dry-run");
    assert!(kvctl(&nodes, "keyspaces -o tsv").ends_with("0\tnever"));
    assert!(kvctl_fails(&nodes, "keyspace mode missing active", 2).contains("does not exist"));

    let stepper = Stepper::new(&["SetMode"]);
    let mut freeze = command(&stepper.proxy(&nodes), "keyspace mode default read-only");
    assert_eq!(stepper.kill_at(0, &mut freeze).unwrap(), "before SetMode");
    assert_eq!(show()["mode"], "active");
    assert_eq!(stepper.kill_at(1, &mut freeze).unwrap(), "after SetMode");
    assert_eq!(show()["mode"], "read-only");
    assert_eq!(stepper.kill_at(2, &mut freeze), None);
    assert!(kvctl(&nodes, "status").contains("keyspace default is in read-only mode"));
    assert!(kvctl_fails(&nodes, "put k v", 5).contains("kvctl keyspace mode"));
    assert_eq!(kvctl(&nodes, "keyspace mode default active"), "keyspace default is active");
    kvctl(&nodes, "put k v");
    kvctl(&nodes, "del k");

    let (_, backed_up) = open(&cluster, "default").await;
    cluster.client().hold(HoldRequest { backed_up, ..hold("default") }).await.unwrap();
    assert_eq!(show()["backed_up_ms"], backed_up >> 16);
    assert!(kvctl(&nodes, "keyspace show default").contains("test: changes since 2"));

    for mode in [KeyspaceMode::Standby, KeyspaceMode::Promoting, KeyspaceMode::Restoring] {
        let version = cluster.keyspace("default").await.unwrap().version();
        cluster.set_mode(enter(mode, version)).await.unwrap();
        for wanted in ["active", "read-only"] {
            kvctl_fails(&nodes, &format!("keyspace mode default {wanted}"), 5);
        }
        assert!(kvctl(&nodes, "keyspaces").contains(mode.name()));
        assert_eq!(kvctl_json(&nodes, "status")["inactive_keyspaces"]["default"], mode.name());
    }
}
