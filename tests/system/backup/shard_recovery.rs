//! `kvctl shard recover`, with writes that only the lost nodes have.

#![cfg(feature = "full")]

use quorate_client::api::{ReadLevel, Reason};
use quorate_proto::etcdserverpb::WatchCreateRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, Network, until_async};
use tokio::time::timeout;

use super::backups::{assert_mentions, location};
use super::rollback::until_mirrored;
use super::support::{assert_same, kvctl, kvctl_fails, kvctl_json, small_cluster, spawn};
use crate::compat::frozen::commands::check_json_since;
use crate::etcd;

const RECOVER: &str = "shard recover --stopped-for-good n4,n5";

/// Starts five nodes. The default keyspace is on n1 to n3, and `hurt` on n1, n4 and n5.
async fn start() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions {
        network: Network::Proxies,
        ..ClusterOptions::of(5, 1, &[])
    });
    cluster.serve_etcd(etcd::KEYSPACE);
    cluster.start_all().await;
    for labels in ["1 a=y b=y", "2 a=y two=y", "3 a=y", "4 b=y", "5 b=y five=y"] {
        kvctl(&cluster, &format!("node label {labels}"));
    }
    kvctl(&cluster, "keyspace alter default --place a=y");
    kvctl(&cluster, "keyspace create hurt --shards 1 --place b=y --retention 1h");
    cluster
}

async fn settle(cluster: &Cluster) {
    cluster.settle().await.expect("the moves end");
    cluster.wait_converged().await;
}

/// Waits until a dry run says `words`.
async fn until_planned(cluster: &Cluster, words: &str) {
    let arguments = Vec::from_iter(RECOVER.split(' ').chain(["--dry-run"]));
    until_async(words, TIMEOUT, || async {
        let output = cluster.kvctl(&arguments);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).ok()?;
        println!("{text}");
        text.contains(words).then_some(())
    })
    .await;
}

async fn recover(cluster: &mut Cluster, plan: &str) {
    cluster.kill_together(&[4, 5]);
    cluster.links().heal();
    until_planned(cluster, plan).await;
    kvctl(cluster, &format!("{RECOVER} --accept-loss"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_continues_from_its_survivor_and_clients_notice_the_loss() {
    let mut cluster = start().await;
    let (hurt, spared) = (cluster.client_of(&[2]).keyspace("hurt"), cluster.client_of(&[2]));
    let value = "v".repeat(4_096);
    hurt.put("kept", value.clone()).await.unwrap();
    settle(&cluster).await;
    let old = hurt.map().await.unwrap().keyspace_shards[0].id;
    assert_mentions(kvctl_fails(&cluster, &format!("{RECOVER} {old}"), 5), "needs no recovery");

    let mut watch = hurt.watch().await.unwrap();
    cluster.isolate(1);
    let lost =
        until_async("a write without n1", TIMEOUT, || async { hurt.put("lost", "1").await.ok() })
            .await;
    spared.put("other", "1").await.unwrap();
    watch.next().await.unwrap().unwrap();

    // Nodes that are only cut off are not given up.
    cluster.kill(5);
    cluster.isolate(4);
    cluster.links().set_all(&[(1, 2), (2, 1), (1, 3), (3, 1)], Default::default());
    until_planned(&cluster, "n4 still responds to clients").await;
    cluster.links().set_all(&[(3, 4), (4, 3)], Default::default());
    // The meta group's leader moves to n3, and from there sees a majority of the shard.
    crate::cluster::leader_eviction::lead_across_cut(&cluster, 0, 2, 4).await;
    until_planned(&cluster, "n4 was reachable from n3").await;
    cluster.kill(4);
    cluster.links().heal();
    until_planned(&cluster, "writes after 20").await;
    assert_mentions(kvctl_fails(&cluster, "shard recover", 5), "--stopped-for-good n4,n5");
    assert_mentions(kvctl_fails(&cluster, RECOVER, 2), "--accept-loss");
    assert!(cluster.newest_map().await.unwrap().nodes.iter().all(|node| node.is_member()));

    let command = format!("{RECOVER} {old} --accept-loss");
    let report = kvctl_json(&cluster, &command);
    check_json_since(4, "shard recover", &report);
    assert_eq!([&report["shards"][0]["node_id"], &report["shards"][0]["keys"]], [1, 1]);
    assert_mentions(kvctl(&cluster, &command), "no shard needs");
    assert_eq!(kvctl(&cluster, "-k hurt get kept"), value);
    kvctl_fails(&cluster, "-k hurt get lost", 1);

    let session_read = hurt.get("lost").level(ReadLevel::Session).await;
    assert_eq!(session_read.unwrap_err().reason(), Some(Reason::TokenForeign));
    spared.get("other").level(ReadLevel::Session).await.unwrap();
    let end = async {
        loop {
            if let Err(error) = watch.next().await {
                break error.reason();
            }
        }
    };
    assert_eq!(timeout(TIMEOUT, end).await.unwrap(), Some(Reason::Compacted));
    let new = hurt.put("new", "1").await.unwrap();
    assert!(new.revision > lost.revision + (1 << 31) && new.log_time > lost.log_time);
    assert!(hurt.map().await.unwrap().keyspace_shards[0].id > old);

    cluster.start_missing();
    for id in [4, 5] {
        assert_eq!(cluster.wait_exit(id), Exit::Code(10));
        cluster.wipe(id);
    }
    cluster.kill(1);
    cluster.start_all().await;
    settle(&cluster).await;
    assert_eq!(cluster.newest_map().await.unwrap().keyspace_shards[0].replicas.len(), 3);
    assert_eq!(kvctl(&cluster, "-k hurt scan --count"), "2");
    kvctl(&cluster, "verify");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_shard_is_recovered() {
    let mut cluster = start().await;
    for command in [
        "keyspace create k8s --etcd --place b=y",
        "keyspace create votes --type counter --shards 1 --place b=y",
        "keyspace create single --shards 1 --replicas 1 --place five=y",
        "keyspace create read --shards 1 --place b=y --readers two=y:1",
        "-k votes incr yes 5",
        "-k single put gone 1",
    ] {
        kvctl(&cluster, command);
    }
    settle(&cluster).await;
    let node = etcd::connect(&cluster, 2);
    etcd::wait_serving(&node).await;
    let (mut watch, _) =
        etcd::Watch::open(&node, WatchCreateRequest { key: "k".into(), ..Default::default() })
            .await;
    let put = async || {
        KvClient::new(node.clone())
            .put(etcd::put("k", "v"))
            .await
            .ok()
            .map(|it| etcd::revision(it.into_inner().header))
    };

    cluster.isolate(1);
    let lost = until_async("a write without n1", TIMEOUT, &put).await;
    assert!(!watch.next().await.events.is_empty());
    kvctl(&cluster, "-k read put newest 1 --timeout 60s");
    let fence = |cluster: &Cluster| {
        kvctl(cluster, "-k read lock job -- printenv QUORATE_FENCE").parse::<u64>().unwrap()
    };
    let lost_fence = fence(&cluster);
    kvctl(&cluster, "keyspace mode hurt read-only --timeout 60s");
    recover(&mut cluster, "and 4 more shards").await;

    assert_eq!(kvctl(&cluster, "-k read get newest"), "1", "the read replica had it");
    assert!(fence(&cluster) > lost_fence + (1 << 31));
    assert_mentions(kvctl_fails(&cluster, "-k hurt put a 1", 5), "read-only");
    kvctl_fails(&cluster, "-k single get gone", 1);
    kvctl(&cluster, "-k single put new 1");
    kvctl(&cluster, "-k votes incr yes");
    assert_eq!(kvctl(&cluster, "-k votes get yes --exact --timeout 60s"), "6");
    assert!(until_async("a new write", TIMEOUT, &put).await > lost + (1 << 31));
    let mut response = watch.next().await;
    while response.events.iter().flat_map(|it| &it.kv).any(|kv| kv.mod_revision <= lost) {
        response = watch.next().await;
    }
    assert!(response.compact_revision > lost, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_mirrors_notice_a_recovery() {
    let (mut cluster, other) = tokio::join!(start(), small_cluster());
    kvctl(&other, "keyspace create inbound --shards 1");
    kvctl(&cluster, "keyspace create inbound --shards 1 --place b=y");
    let (at, client) = (location(&cluster), cluster.client_of(&[2]));
    let back_up = format!("backup create --keyspaces hurt {at} --incremental --timeout 60s");
    let run = format!("mirror run hurt --ignore-placement --from {}", cluster.endpoints());
    let mut outbound = spawn(&other, &run);
    let mut inbound = spawn(&cluster, &format!("mirror run inbound --from {}", other.endpoints()));
    until_mirrored(&other.client().keyspace("inbound"), &client.keyspace("inbound")).await;
    kvctl(&cluster, "-k hurt put kept 1");
    kvctl(&cluster, &back_up);
    cluster.settle().await.unwrap();

    cluster.isolate(1);
    kvctl(&cluster, "-k hurt put lost 1 --timeout 60s");
    until_mirrored(&client.keyspace("hurt"), &other.client().keyspace("hurt")).await;
    let cut = kvctl(&cluster, &format!("{back_up} -o raw"));
    recover(&mut cluster, " and shard ").await;

    outbound.line(&["the standby keeps its data"]);
    assert_eq!(outbound.wait_exit(), Exit::Code(5));
    assert_mentions(kvctl_fails(&other, &run, 5), "lost in a recovery");
    assert_eq!(kvctl(&other, "-k hurt get lost"), "1");
    assert_eq!(inbound.wait_exit(), Exit::Code(5));
    kvctl_fails(&cluster, "mirror promote inbound", 5);

    kvctl(&cluster, &back_up);
    kvctl(&other, &format!("backup restore {at} --as copy --ignore-placement"));
    assert_same(&client.keyspace("hurt"), &other.client().keyspace("copy")).await;
    kvctl_fails(&cluster, "-k hurt get lost", 1);
    kvctl(&cluster, &format!("-k hurt revert lost --to {cut} --from {at}"));
    assert_eq!(kvctl(&cluster, "-k hurt get lost"), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_exceeds_a_recovery_that_its_mirror_never_saw() {
    let (mut cluster, other) = tokio::join!(start(), small_cluster());
    let at = location(&cluster);
    // After a restore, the revisions are near the clock, and so near the standby's.
    kvctl(&cluster, "-k hurt put kept 1");
    kvctl(&cluster, &format!("backup create --keyspaces hurt {at} --timeout 60s"));
    kvctl(&cluster, "keyspace drop hurt --yes");
    kvctl(&cluster, &format!("backup restore {at}"));
    let run = format!("mirror run hurt --ignore-placement --from {}", cluster.endpoints());
    spawn(&other, &run).line(&["hurt: following"]);
    settle(&cluster).await;

    let put = async |client: quorate_client::Client| {
        client.keyspace("hurt").put("new", "1").timeout(TIMEOUT).await.unwrap().revision
    };
    let lost = put(cluster.client_of(&[2])).await;
    recover(&mut cluster, "writes after 20").await;
    let recovered = put(cluster.client_of(&[2])).await;
    kvctl(&other, "mirror promote hurt");
    let promoted = put(other.client()).await;
    assert!(lost < recovered && recovered < promoted, "{lost}, {recovered}, {promoted}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_waits_for_cluster_version_6() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.start_node_with(1, &["--feature-level", "5"]);
    cluster.wait_ready().await;
    let refusal = kvctl_fails(&cluster, "shard recover --accept-loss", 5);
    assert_mentions(refusal, "shard recoveries require cluster version 6");
}
