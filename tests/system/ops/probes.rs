//! The probes by which an orchestrator starts and restarts nodes, and a balancer chooses one.

use std::process::Command;
use std::time::Duration;

use quorate_harness::links::Link;
use quorate_proto::v1::GetMapRequest;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_testkit::http;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::lease;
use quorate_tests::{
    Cluster, ClusterOptions, Network, WatchedProcess, binaries, until, until_async,
};
use tokio::task::block_in_place;

/// The readiness probe of the Helm chart.
const BOTH: &str = "--caught-up --serving";
const BOTH_PATH: &str = "/caughtupz?serving=true";

/// Waits until `kvnode health` exits with `code` and prints `words`.
pub fn probe_says(cluster: &Cluster, id: u64, flags: &str, code: i32, words: &str) {
    let probe = || {
        let mut command = Command::new(binaries::path("kvnode"));
        let output = command
            .args(["health", "--endpoint", &cluster.endpoint(id)])
            .args(flags.split(' '))
            .output();
        let output = output.expect("kvnode starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        eprint!("{text}");
        (output.status.code() == Some(code) && text.contains(words)).then_some(())
    };
    block_in_place(|| until(words, TIMEOUT, probe));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forming_node_says_why_and_kvctl_waits_for_it() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.start_node(1);
    probe_says(&cluster, 1, "--ready", 1, "not serving: forming: ");
    let output = cluster.kvctl(&["health", "--wait", "300ms"]);
    assert!(!output.status.success() && output.stderr.starts_with(b"waiting: "), "{output:?}");
    let mut kvctl = Command::new(binaries::path("kvctl"));
    kvctl.args(["--endpoints", &cluster.endpoints(), "health", "--wait"]);
    let mut waiting = WatchedProcess::spawn(&mut kvctl);
    cluster.start_all().await;
    waiting.line(&["1 of 1 shards serve"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_is_caught_up_once_it_has_every_link_and_entry_and_then_stays_so() {
    let options = ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(3, 1, &[]) };
    let mut cluster = Cluster::start(options).await;
    cluster.stop(3);
    let client = cluster.client_of(&[1, 2]);
    let mut revision = 0;
    for key in 0..16 {
        let value: Vec<u8> = std::iter::repeat_with(rand::random).take(256 << 10).collect();
        revision = client.put(key.to_string(), value).timeout(TIMEOUT).await.unwrap().revision;
    }
    let (delay, jitter) = (Duration::ZERO, Duration::ZERO);
    let slow = Link::Slow { delay, jitter, bytes_per_second: 30_000 };
    cluster.links().set(1, 3, slow);
    cluster.links().set(2, 3, Link::Cut);
    cluster.start_node(3);
    probe_says(&cluster, 3, "--caught-up", 1, "n2 has not connected to this node");
    cluster.links().set(2, 3, slow);
    probe_says(&cluster, 3, "--caught-up", 1, "is behind its leader");
    assert_eq!([cluster.page(3, "/readyz").0, cluster.page(3, "/caughtupz").0], [200, 503]);

    cluster.reconnect(3);
    probe_says(&cluster, 3, "--caught-up", 0, "caught up");
    let status = until_async("the status", TIMEOUT, || cluster.status(3)).await;
    assert!(status.replicas[1].applied >= revision, "{status:?}");

    cluster.kill_together(&[1, 2]);
    let is_leaderless = || cluster.metric(3, "quorate_groups_without_leader") == 2.0;
    until("the quorum is lost", TIMEOUT, || is_leaderless().then_some(()));
    assert_eq!(cluster.metric(3, "quorate_caught_up"), 1.0);
    // A node that stays down does not hold the others back.
    cluster.start_node(2);
    probe_says(&cluster, 2, "--caught-up", 0, "caught up");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_serves_with_one_cut_link_and_not_without_any() {
    let options = ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(3, 1, &[]) };
    let (mut cluster, port) = (Cluster::prepare(options), lease(1).remove(0));
    cluster.set_env(3, "QUORATE_HTTP_LISTEN", port.address());
    cluster.start_all().await;
    let on_http_port = || http::get(&port.address(), "/servingz", TIMEOUT).unwrap().0;
    let statuses = || [1, 2, 3].map(|id| cluster.page(id, "/servingz").0);
    let all_serve = || until("all serve", TIMEOUT, || (statuses() == [200; 3]).then_some(()));
    probe_says(&cluster, 3, "--caught-up", 0, "caught up");
    all_serve();

    cluster.cut_link(1, 3);
    until("the cut is known", TIMEOUT, || {
        assert_eq!((statuses(), on_http_port()), ([200; 3], 200));
        (cluster.metric(3, "quorate_gossip_members_unreachable") == 1.0).then_some(())
    });
    let (inward, outward) = ([(1, 3), (2, 3)], [(3, 1), (3, 2)]);
    for links in [&[inward, outward].concat()[..], &inward, &outward] {
        cluster.links().set_all(links, Link::Blackhole);
        probe_says(&cluster, 3, "--serving", 1, "no working link to n1, n2");
        assert_eq!((statuses(), on_http_port()), ([200, 200, 503], 503), "{links:?}");
        assert_eq!(cluster.metric(3, "quorate_serving"), 0.0);
        assert_eq!(["/livez", "/readyz", "/caughtupz"].map(|it| cluster.page(3, it).0), [200; 3]);
        assert_eq!(cluster.page(3, BOTH_PATH).0, 503);
        cluster.links().set_all(&[(2, 3), (3, 2)], Link::Open);
        if links.contains(&(3, 1)) {
            // It could serve, but not stand in for n2.
            probe_says(&cluster, 3, BOTH, 1, "cannot reach n1");
        }
        cluster.reconnect(3);
        probe_says(&cluster, 3, BOTH, 0, "caught up and serving");
        all_serve();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_shard_without_a_majority_holds_back_a_rollout_but_not_a_restart() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(5, 5, &[]));
    cluster.set_env(1, "QUORATE_ROLLOUT_ID", "first");
    cluster.start_all().await;
    probe_says(&cluster, 1, BOTH, 0, "caught up and serving");
    let map = ClusterClient::new(cluster.channel(1)).get_map(GetMapRequest::default()).await;
    let shards = map.unwrap().into_inner().map.unwrap().shards;
    let replicas = &shards.iter().find(|it| it.has_voter_on(1)).unwrap().replicas;
    let others: Vec<_> = replicas.iter().map(|it| it.node_id).filter(|it| *it != 1).collect();
    cluster.kill_together(&others);

    cluster.kill(1);
    cluster.start_node(1);
    probe_says(&cluster, 1, BOTH, 0, "caught up and serving");
    assert_eq!([BOTH_PATH, "/caughtupz"].map(|it| cluster.page(1, it).0), [200, 503]);

    cluster.kill(1);
    cluster.set_env(1, "QUORATE_ROLLOUT_ID", "second");
    cluster.start_node(1);
    probe_says(&cluster, 1, BOTH, 1, "too many of its voters are down");
    assert_eq!([BOTH_PATH, "/servingz"].map(|it| cluster.page(1, it).0), [503, 200]);

    // A stopped cluster starts, also in the middle of a rollout.
    let running: Vec<_> = (1..=5).filter(|it| !others.contains(it)).collect();
    cluster.kill_together(&running);
    cluster.start_all().await;
    (1..=5).for_each(|id| probe_says(&cluster, id, BOTH, 0, "caught up and serving"));
}
