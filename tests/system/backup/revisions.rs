//! Raising a keyspace's `min_revision` renews its shards at a higher index.

#![cfg(feature = "full")]

use std::process::Command;
use std::time::{Duration, Instant};

use quorate_client::api::{
    ClusterMap, GetRequest, IncrementRequest, OpenSessionRequest, SetModeRequest, WriteSession,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::raw::{key_in, seen, within};
use quorate_tests::{Cluster, ClusterOptions, frozen, programs, until, until_async};
use tokio::task::block_in_place;

use crate::cluster::membership::{is_whole, kvctl, map_where, says, start};
use crate::durability::crash_points::{CRASHED, arm, use_seeded};

const HIGH: u64 = 1_800_000_000_000_000;
const STEP: u64 = 1 << 32;

/// Raises all keyspaces and abandons the request, so that the cluster must finish by itself.
async fn begin_raise(cluster: &Cluster, min_revision: u64) {
    let client = cluster.client();
    until_async("the raise is committed", TIMEOUT, || async {
        let map = client.map().await.ok()?;
        if map.all_keyspaces().all(|it| it.min_revision == min_revision) {
            return Some(());
        }
        let keyspaces = map.all_keyspaces().map(|it| it.version()).collect();
        let request = SetModeRequest { keyspaces, min_revision, ..SetModeRequest::default() };
        let _ = tokio::time::timeout(Duration::from_secs(2), client.set_mode(request)).await;
        None
    })
    .await;
}

async fn raised(cluster: &Cluster, min_revision: u64) -> ClusterMap {
    map_where(cluster, "the shards are raised", |map| {
        map.reshardings.is_empty() && map.all_shards().all(|it| it.min_revision == min_revision)
    })
    .await
}

async fn raise(cluster: &Cluster, min_revision: u64) -> ClusterMap {
    begin_raise(cluster, min_revision).await;
    raised(cluster, min_revision).await
}

async fn put(cluster: &Cluster, keyspace: &str, key: &str) -> u64 {
    let client = cluster.client().keyspace(keyspace);
    client.put(key.to_owned(), "value").timeout(TIMEOUT).await.expect("a put").revision
}

#[tokio::test(flavor = "multi_thread")]
async fn every_partitioner_is_raised_while_a_node_is_down() {
    // Without repairs, the node must recover all replicas that it has missed.
    let mut cluster = start(3, 1, &["--repair-after=0ms"]).await;
    for command in [
        "balance off",
        "keyspace create range --partition range --split-at m",
        "keyspace create list --partition list --list eu=de",
        "keyspace create lanes --partition round-robin --lanes 1",
    ] {
        kvctl(&cluster, command, 0);
    }
    let (mut kv, lanes) = (cluster.kv(1), cluster.client().keyspace("lanes"));
    let opened = kv.open_session(OpenSessionRequest::default()).await.expect("a session");
    let id = opened.into_inner().session_id;
    let session = Some(WriteSession { id, sequence: 1, answered_below: 1, ..Default::default() });
    let add = IncrementRequest { key: "n".into(), delta: 1, session, ..Default::default() };
    let first = kv.increment(add.clone()).await.expect("an increment").into_inner();
    let early = lanes.append("early").timeout(TIMEOUT).await.expect("an append");
    assert!(first.revision < STEP);

    cluster.kill(3);
    kvctl(&cluster, "keyspace create hash --shards 1", 0);
    raise(&cluster, HIGH).await;
    kvctl(&cluster, "keyspace alter list --list eu=fr", 0);
    let keys = [
        ("list", "fr/1"),
        ("list", "de/1"),
        ("default", "a"),
        ("hash", "a"),
        ("range", "a"),
        ("range", "z"),
    ];
    for (keyspace, key) in keys {
        assert!(put(&cluster, keyspace, key).await > HIGH, "{keyspace} {key}");
    }
    let late = lanes.append("late").timeout(TIMEOUT).await.expect("an append by the old route");
    assert!(late.revision > HIGH && late.key > early.key, "{late:?}");
    let again = kv.increment(add).await.expect("a retry").into_inner();
    assert_eq!((again.number, again.replayed), (1, true));
    let revision = put(&cluster, "default", "a").await;
    says(&cluster, "get a -o json", 0, &format!("\"revision\":{revision}"));
    for id in [1, 2] {
        let lag = cluster.metric(id, "quorate_replication_lag_entries");
        assert!(lag < 10_000.0, "n{id} counts the skipped indexes as lag: {lag}");
    }

    cluster.start_all().await;
    is_whole(&cluster).await;
    let get = GetRequest { key: "n".into(), read: seen(first.token), ..GetRequest::default() };
    let got = cluster.kv(3).get(within(TIMEOUT, get)).await.expect("a read with an old token");
    assert_eq!(got.get_ref().revision, first.revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_empty_shards_are_raised_together() {
    let cluster = Cluster::start(ClusterOptions::of(3, 64, &[])).await;
    kvctl(&cluster, "balance off", 0);
    let (before, started) = (cluster.newest_map().await.expect("the map"), Instant::now());
    let changes = raise(&cluster, HIGH).await.epoch - before.epoch;
    println!("64 shards: {:?}, {changes} map changes", started.elapsed());
    assert!(changes < 2 * 64, "one after another, each shard takes two map changes");
    for shard in 1..=64 {
        assert!(put(&cluster, "default", &key_in(shard, 64, "key")).await > HIGH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raise_survives_killing_all_nodes_at_each_step() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 4, &[]));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    let steps = ["RowsCopied", "SealApplied", "ChildrenWritten", "ChildBorn", "ReplicaEnded"];
    for (step, round) in steps.into_iter().zip(0..) {
        let (min_revision, victim) = (HIGH + round * STEP, round % 3 + 1);
        fill(&cluster.client(), step, 20).await;
        arm(&cluster, victim, step);
        let crash =
            until_async(step, TIMEOUT, || async { cluster.has_exited(victim).then_some(()) });
        let begin = async {
            begin_raise(&cluster, min_revision).await;
            std::future::pending::<()>().await;
        };
        tokio::select! { () = crash => {}, () = begin => {} }
        assert_eq!(cluster.wait_exit(victim), CRASHED);
        cluster.kill_all();
        cluster.start_all().await;
        raised(&cluster, min_revision).await;
        for shard in 1..=4 {
            assert!(put(&cluster, "default", &key_in(shard, 4, "key")).await > min_revision);
        }
        cluster.wait_converged().await;
    }
    for step in steps {
        check(&cluster.client(), step, 20).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raise_coexists_with_writes_splits_merges_moves_and_read_replicas() {
    let cluster = start(5, 4, &["--move-rate=1MiB"]).await;
    let client = cluster.client();
    kvctl(&cluster, "keyspace alter default --readers 1", 0);
    cluster.settle().await.expect("the read replicas are added");
    for shard in 1..=4 {
        let put = client.put(key_in(shard, 4, "large"), vec![7; 1_000_000]);
        put.timeout(TIMEOUT).await.expect("a put");
    }
    for command in ["shard split 1", "shard merge 2", "node decommission 5"] {
        kvctl(&cluster, &format!("{command} --no-wait"), 0);
    }
    assert!(!cluster.newest_map().await.expect("the map").reshardings.is_empty());
    let count = async {
        for expected in 1.. {
            let counted = client.increment("counter", 1).timeout(TIMEOUT).await.expect("a sum");
            assert_eq!(counted.number, expected);
            if counted.revision > HIGH {
                break;
            }
        }
    };
    tokio::join!(raise(&cluster, HIGH), count);
    let map = map_where(&cluster, "the read replicas are back, and node 5 is gone", |map| {
        map.shards.iter().all(|it| it.replicas.len() == 4) && map.nodes[4].is_gone()
    })
    .await;
    assert!(map.children_of(1).len() == 2 && map.children_of(2) == map.children_of(3));
    for shard in 1..=4 {
        let key = key_in(shard, 4, "large");
        let got = client.get(key.clone()).timeout(TIMEOUT).await.expect("a read");
        assert_eq!(got.value.len(), 1_000_000);
        assert!(put(&cluster, "default", &key).await > HIGH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn released_clients_follow_a_raise() {
    let cluster = start(1, 1, &[]).await;
    for (version, round) in frozen::releases_to_run(1).into_iter().zip(0..) {
        let run = |line: &str| {
            let mut command = Command::new(programs::released(&version, "kvctl"));
            command.args(["--endpoints", &cluster.endpoints()]).args(line.split(' '));
            command.arg("--token-file").arg(cluster.directory().join(format!("token-{round}")));
            let attempt = || command.output().ok().filter(|it| it.status.success());
            String::from_utf8(block_in_place(|| until(line, TIMEOUT, attempt)).stdout)
                .expect("text")
        };
        run("put key old");
        raise(&cluster, HIGH + round * STEP).await;
        assert_eq!(run("get key --consistency session").trim(), "old");
        let revision = put(&cluster, "default", "key").await;
        assert!(run("get key -o json").contains(&revision.to_string()));
        run(&format!("put key new --if-revision {revision}"));
        assert_eq!(run("get key --consistency session").trim(), "new");
    }
}
