//! Bootstrap: late nodes, wiped disks, and different cluster sizes.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig};
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{GetMapRequest, GetRequest, NodePhase, PutRequest, ReadLevel};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::ports::lease;
use quorate_tests::process::Process;
use quorate_tests::raw::{at, every_node_serves, within};
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, slots, until, until_async};

/// Waits until a node has logged this.
fn wait_logged(cluster: &Cluster, id: u64, sentence: &str) {
    until(&format!("node {id} logs {sentence:?}"), TIMEOUT, || {
        cluster.log(id).contains(sentence).then_some(())
    });
}
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_wiped_directory_has_no_vote_and_two_of_three_form_no_second_cluster() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    fill(&cluster.client(), "kept", 30).await;
    cluster.wait_converged().await;

    // One wiped: the members know it with another directory.
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.wipe(3);
    cluster.start_node(3);
    assert_eq!(cluster.wait_exit_within(3, TIMEOUT), Exit::Code(10));
    let log = cluster.log(3);
    assert!(log.contains("node 3 is already a member of cluster quorate"), "{log}");
    assert!(log.contains("it cannot be used as node 3"), "{log}");
    fill(&cluster.client(), "later", 10).await;

    // Two wiped and the third away: they wait for it, and found nothing.
    assert_eq!(cluster.stop(2), Exit::Code(0));
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.wipe(2);
    cluster.wipe(3);
    cluster.start_node(2);
    cluster.start_node(3);
    for id in [2, 3] {
        // The third sentence comes four seconds after the first: many rounds of questions.
        until(&format!("node {id} keeps waiting"), TIMEOUT, || {
            let log = cluster.log(id);
            let fresh = log.rsplit("node: listening").next().unwrap_or_default();
            (fresh.matches("waiting to form the cluster: node 1").count() >= 3).then_some(())
        });
        let status = cluster.status(id).await.expect("it says how it stands");
        assert_eq!(status.phase(), NodePhase::Forming, "{}", status.detail);
        assert!(!status.ready && status.live && status.cluster_id.is_empty());
        assert!(status.detail.contains("node 1"), "{}", status.detail);
        let mut kv = cluster.kv(id);
        let refused = kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await;
        assert!(refused.is_err(), "an unformed node takes no write");
    }

    // The one that remembers comes back: both are refused, and it has lost nothing.
    cluster.start_node(1);
    for id in [2, 3] {
        assert_eq!(cluster.wait_exit_within(id, TIMEOUT), Exit::Code(10), "node {id}");
    }
    let mut kv = cluster.kv(1);
    for number in 0..30 {
        let request = GetRequest {
            key: format!("kept-{number}").into(),
            read: at(ReadLevel::Stale),
            ..GetRequest::default()
        };
        let got = until_async("node 1 has opened its storage", TIMEOUT, || {
            let (mut kv, request) = (kv.clone(), request.clone());
            async move { kv.get(request).await.ok() }
        });
        assert_eq!(got.await.into_inner().value, format!("kept {number}"));
    }
    let alone = PutRequest { key: "alone".into(), ..PutRequest::default() };
    let refused = kv.put(within(Duration::from_secs(4), alone)).await;
    assert!(refused.is_err(), "one of three takes no write");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn formation_waits_for_the_last_node_and_for_equal_flags() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 2, &[]));
    cluster.start_node(1);
    cluster.start_node(2);
    let waiting = Instant::now();
    for id in [1, 2] {
        wait_logged(&cluster, id, "waiting to form the cluster: node 3: no answer from");
    }
    // Late by far more than any time-out between nodes.
    until_async("thirty seconds without node 3", TIMEOUT, || async {
        for id in [1, 2] {
            let status = cluster.status(id).await.expect("it listens while it waits");
            assert_eq!((status.phase(), status.ready), (NodePhase::Forming, false));
        }
        (waiting.elapsed() >= Duration::from_secs(30)).then_some(())
    })
    .await;

    // It comes, with other flags: everyone says who differs, and how.
    cluster.start_node_with(3, &["--shards", "4"]);
    for id in [1, 2] {
        wait_logged(&cluster, id, "node 3: it was started with other flags: it has --cluster-name");
    }
    wait_logged(&cluster, 3, "node 1: it was started with other flags");
    let log = cluster.log(1);
    assert!(
        log.contains("--shards 4 --replicas 3, this node has") && log.contains("--shards 2"),
        "{log}"
    );
    assert_eq!(cluster.status(1).await.expect("it answers").phase(), NodePhase::Forming);
    assert_eq!(cluster.stop(3), Exit::Code(0), "a node that waits can be stopped");

    cluster.start_node(3);
    cluster.wait_ready().await;
    wait_logged(&cluster, 1, "ready: 2 of 2 shards have leaders");
    fill(&cluster.client(), "formed", 10).await;

    // After formation the flags of the first start are history, but for the cluster's name.
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.start_node_with(3, &["--shards", "8", "--replicas", "5"]);
    wait_logged(&cluster, 3, "--shards 8 is ignored: the cluster was formed with 2");
    wait_logged(&cluster, 3, "--replicas 5 is ignored: the cluster was formed with 3");
    cluster.wait_ready().await;
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.start_node_with(3, &["--cluster-name", "another"]);
    assert_eq!(cluster.wait_exit_within(3, TIMEOUT), Exit::Code(10));
    let log = cluster.log(3);
    assert!(log.contains("this directory belongs to cluster quorate, but this node was started"));
    // Where a node is may change at each start.
    cluster.start_node_with(3, &["--locality", "region=north,zone=c"]);
    cluster.wait_ready().await;
    check(&cluster.client(), "formed", 10).await;
    until_async("the map has the labels of node 3", TIMEOUT, || async {
        let map = cluster.client().map().await.ok()?;
        let node = map.nodes.into_iter().find(|node| node.id == 3)?;
        let is_there =
            |label: &str, value: &str| node.labels.get(label).is_some_and(|v| v == value);
        (is_there("region", "north") && is_there("zone", "c")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_alone_is_a_cluster_of_one() {
    slots::reserve(1);
    let directory = tempfile::tempdir().expect("a directory");
    let data = directory.path().join("d1");
    let ports = lease(1);
    let address = ports[0].address();
    let start = || {
        let mut kvnode = Command::new(binaries::path("kvnode"));
        kvnode.arg("start").arg("--data-dir").arg(&data).args(["--listen", &address]);
        kvnode.stdin(Stdio::null()).stderr(Stdio::null());
        Process::spawn(&mut kvnode).expect("kvnode starts")
    };
    let client =
        || Client::new(ClientConfig::new([&address]).expect("an endpoint").timeout(TIMEOUT));
    let mut process = start();
    let put = client().put("alone", "and well").await.expect("one node is a quorum of one");
    assert!(put.applied);
    assert_eq!(process.terminate(), Exit::Code(0));
    let mut process = start();
    assert_eq!(client().get("alone").await.expect("a read").value, "and well");
    let unasked: Vec<_> = entries(&data);
    for name in ["IDENTITY", "LOCK", "README", "secret", "sled"] {
        assert!(unasked.iter().any(|entry| entry == name), "{unasked:?}");
    }
    assert_eq!(process.terminate(), Exit::Code(0));
}

fn entries(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("it is a directory").flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn five_nodes_with_five_replicas_lose_two_and_go_on() {
    let mut cluster = Cluster::start(ClusterOptions::of(5, 2, &["--replicas", "5"])).await;
    fill(&cluster.client(), "five", 20).await;
    let first = cluster.leader(1).await;
    let second = cluster.ids().into_iter().find(|id| *id != first).expect("there are others");
    for id in [first, second] {
        cluster.kill(id);
    }
    cluster.wait_ready().await;
    check(&cluster.client(), "five", 20).await;
    fill(&cluster.client(), "three", 20).await;
    every_node_serves(&cluster, 2).await;
    for id in [first, second] {
        cluster.start_node(id);
    }
    cluster.wait_ready().await;
    cluster.wait_converged().await;
    check(&cluster.client(), "three", 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn of_seven_nodes_two_are_outside_group_0_and_serve_all_the_same() {
    const SHARDS: u32 = 4;
    let mut cluster = Cluster::start(ClusterOptions::of(7, SHARDS, &[])).await;
    let statuses = cluster.statuses().await;
    let epoch = statuses[&1].map_epoch;
    let mut outside = Vec::new();
    for (id, status) in &statuses {
        assert!(status.map_epoch == epoch && epoch > 0, "node {id} has map {}", status.map_epoch);
        if !status.replicas.iter().any(|replica| replica.shard == 0) {
            outside.push(*id);
        }
    }
    assert_eq!(outside.len(), 2, "group 0 has five voters");
    let held: usize =
        statuses.values().flat_map(|s| &s.replicas).filter(|replica| replica.shard != 0).count();
    assert_eq!(held, 3 * SHARDS as usize, "three replicas of each shard");
    every_node_serves(&cluster, SHARDS).await;

    // A node outside of group 0 keeps the map over a restart.
    let id = outside[0];
    assert_eq!(cluster.stop(id), Exit::Code(0));
    cluster.start_node(id);
    cluster.wait_ready().await;
    let status = cluster.status(id).await.expect("it answers");
    assert!(status.map_epoch >= epoch);

    // It learns a newer one too: here a member comes back with another address for clients.
    let address = cluster.endpoint(1).replace("127.0.0.1", "localhost");
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_node_with(1, &["--advertise-client", &address]);
    cluster.wait_ready().await;
    for id in outside {
        until_async(&format!("node {id}, outside of group 0, learns it"), TIMEOUT, || async {
            let mut client = ClusterClient::new(cluster.channel(id));
            let map = client.get_map(GetMapRequest::default()).await.ok()?.into_inner().map?;
            map.nodes
                .iter()
                .any(|node| node.id == 1 && node.client_address == address)
                .then_some(())
        })
        .await;
    }
    every_node_serves(&cluster, SHARDS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_member_whose_storage_is_gone_stays_up_and_says_why() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    fill(&cluster.client(), "stay", 20).await;
    cluster.wait_converged().await;
    assert_eq!(cluster.stop(2), Exit::Code(0));
    let (sled, aside) = (cluster.node(2).data.join("sled"), cluster.directory().join("moved"));
    fs::rename(&sled, &aside).expect("the storage is moved away");
    cluster.start_node(2);
    let status = until_async("node 2 knows that its storage failed", TIMEOUT, || async {
        let status = cluster.status(2).await?;
        (status.phase() == NodePhase::StorageFailed).then_some(status)
    })
    .await;
    assert!(!status.ready && status.live, "{status:?}");
    assert!(status.detail.contains("sled is missing"), "{}", status.detail);
    assert_eq!((cluster.page(2, "/livez").0, cluster.page(2, "/readyz").0), (200, 503));
    let words = cluster.kvctl(&["status"]);
    let text = String::from_utf8_lossy(&words.stdout).into_owned();
    assert!(text.contains("sled is missing"), "kvctl status shows why: {text}");
    assert!(!sled.join("db").exists(), "nothing was made anew");
    let get = GetRequest { key: "stay-1".into(), ..GetRequest::default() };
    cluster.kv(2).get(get).await.expect_err("it serves nothing");
    // The others do not need it, and a client that tries it first finds them.
    fill(&cluster.client_of(&[2, 1, 3]), "go-on", 10).await;
    assert_eq!(cluster.stop(2), Exit::Code(0));

    fs::rename(&aside, &sled).expect("what was moved is put back");
    cluster.start_node(2);
    cluster.wait_ready().await;
    cluster.wait_converged().await;
    check(&cluster.client(), "stay", 20).await;
    check(&cluster.client(), "go-on", 10).await;
}
