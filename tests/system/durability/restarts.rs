//! Rolling restarts under load, and simultaneous restarts of several or all nodes.

#![cfg(feature = "full")]

use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig, Error};
use quorate_proto::v1::ScanRequest;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::raw::within;
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, until_async};
use tokio::sync::watch;
use tokio::task::JoinHandle;

const SHARDS: u32 = 8;
/// As many writes are under way when nodes are stopped together.
const WRITERS: usize = 32;
/// How long a stopping node waits for its calls. An orderly stop does not use all of it.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// Writers, each with a key of its own to which it puts growing numbers: until they are stopped, or
/// a write fails.
struct Load {
    stop: watch::Sender<bool>,
    acknowledged: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Written>>,
}

/// What became of the writes of one writer.
struct Written {
    key: String,
    /// The last number that was acknowledged.
    last: u64,
    /// Why the next one was not.
    failed: Option<Error>,
    slowest: Duration,
}

impl Load {
    /// A writer for each of these clients. Every second one writes in a session.
    fn start(clients: Vec<Client>) -> Self {
        let (stop, _) = watch::channel(false);
        let acknowledged = Arc::<AtomicU64>::default();
        let writer = |(number, client)| {
            tokio::spawn(write(client, number, stop.subscribe(), acknowledged.clone()))
        };
        let writers = clients.into_iter().enumerate().map(writer).collect();
        Self { stop, acknowledged, writers }
    }

    /// Waits until writes are acknowledged that begin now.
    async fn goes_on(&self) {
        let before = self.acknowledged.load(Ordering::Relaxed);
        let enough = before + 10 * self.writers.len() as u64;
        until_async("writes go on", TIMEOUT, || async {
            (self.acknowledged.load(Ordering::Relaxed) >= enough).then_some(())
        })
        .await;
    }

    async fn end(self) -> Vec<Written> {
        self.stop.send_replace(true);
        let written = futures::future::join_all(self.writers).await;
        written.into_iter().map(|written| written.expect("a writer does not panic")).collect()
    }
}

async fn write(
    client: Client,
    number: usize,
    stopped: watch::Receiver<bool>,
    acknowledged: Arc<AtomicU64>,
) -> Written {
    let key = format!("writer-{number}");
    let mut written = Written { key, last: 0, failed: None, slowest: Duration::ZERO };
    while !*stopped.borrow() && written.failed.is_none() {
        let began = Instant::now();
        let put = client.put(written.key.clone(), (written.last + 1).to_string());
        // Without a session a write is sent once: a lost answer would show.
        let put = if number.is_multiple_of(2) { put } else { put.without_session() };
        match put.timeout(Duration::from_secs(20)).await {
            Ok(put) => {
                assert!(put.applied);
                written.last += 1;
                acknowledged.fetch_add(1, Ordering::Relaxed);
                written.slowest = written.slowest.max(began.elapsed());
            }
            Err(error) => written.failed = Some(error),
        }
    }
    written
}

/// Checks that each key has the last number that was acknowledged, or one that was sent after it
/// and whose outcome is unknown.
async fn check_written(client: &Client, written: &[Written]) {
    for Written { key, last, failed, .. } in written {
        let got = client.get(key.clone()).await.expect("a linearizable read");
        let value = String::from_utf8(got.value.to_vec()).expect("a number");
        let unknown = failed.as_ref().is_some_and(Error::is_unknown);
        let may_be = unknown && value == (last + 1).to_string();
        assert!(may_be || value == last.to_string(), "{key} is {value}, not {last}: {failed:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_under_load_fails_no_write() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 4, &[])).await;
    let load = Load::start((0..12).map(|_| cluster.client()).collect());
    load.goes_on().await;
    for id in cluster.ids() {
        let began = Instant::now();
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
        assert!(began.elapsed() < FINISH_TIMEOUT, "node {id}: {:?}", began.elapsed());
        load.goes_on().await;
        cluster.start_node(id);
        cluster.wait_ready().await;
        load.goes_on().await;
    }
    let written = load.end().await;
    for Written { key, last, failed, slowest } in &written {
        println!("{key}: {last} writes, the slowest took {slowest:?}");
        assert!(failed.is_none(), "{key}: {failed:?}");
    }
    check_written(&cluster.client(), &written).await;
    cluster.wait_converged().await;
}

/// How many elections a node has won after it was asked to stop.
fn won_while_ending(cluster: &Cluster, id: u64) -> usize {
    let log = cluster.log(id);
    let asked = log.rfind("node: draining").expect("it was asked to stop");
    log[asked..].matches(r#""role":"leader""#).count()
}

/// Stops these nodes of three at once, under load, and starts them again.
async fn stop_together(cluster: &mut Cluster, stopped: &[u64]) {
    let endpoints = cluster.endpoints();
    let config = ClientConfig::new(endpoints.split(',')).expect("addresses are endpoints");
    // Each writer ends with its first failure, whose outcome is what a node has said.
    let client = |_| Client::new(config.clone().without_retries());
    let load = Load::start((0..WRITERS).map(client).collect());
    load.goes_on().await;
    for id in stopped {
        cluster.send_sigterm(*id);
    }
    let asked = Instant::now();
    for id in stopped {
        assert_eq!(cluster.wait_exit_within(*id, TIMEOUT), Exit::Code(0), "node {id}");
    }
    let took = asked.elapsed();
    for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
        // Whether a node is ready does not depend on a quorum.
        assert_eq!((cluster.page(id, "/livez").0, cluster.page(id, "/readyz").0), (200, 200));
    }
    // Well under a second, and two more for clients that do not close their connections.
    assert!(took < FINISH_TIMEOUT, "the end took {took:?}");
    let written = load.end().await;
    let failed = written.iter().filter_map(|written| written.failed.as_ref());
    let unknown: Vec<_> = failed.filter(|error| error.is_unknown()).collect();
    for error in &unknown {
        println!("{error}");
    }
    let unknown = unknown.len();
    let won: usize = stopped.iter().map(|id| won_while_ending(cluster, *id)).sum();
    println!(
        "nodes {stopped:?}: {took:?}, {unknown} writes unknown, {won} elections won meanwhile"
    );
    assert_eq!(unknown, 0, "nodes {stopped:?}");
    // One may happen on a noisy machine; a round would be one for each group.
    assert!(won <= SHARDS as usize / 2, "nodes {stopped:?} won {won} elections");
    cluster.start_all().await;
    check_written(&cluster.client(), &written).await;
    cluster.wait_converged().await;
}

/// A leadership that goes to a node which ends too only moves on, and a node that ends first takes
/// the vote along that the last writes of the others need.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_are_stopped_together_pass_no_leadership_round_and_leave_no_write_unknown() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &[])).await;
    stop_together(&mut cluster, &[1, 2, 3]).await;
    stop_together(&mut cluster, &[1, 2]).await;
}

/// A client that does not read its answers holds up the end of its node, which the others know:
/// none hands it a leadership, though it is the one that should lead.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_ends_slowly_gets_no_leadership_back() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &[])).await;
    let client = cluster.client();
    let value = "v".repeat(1 << 20);
    for number in 0..32 {
        client.put(format!("large{number}"), value.clone()).await.expect("a write");
    }
    // What it leads after a restart the others have handed to it.
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_node(1);
    let preferred = cluster.preferred(1).await;
    assert!(!preferred.is_empty());
    // All of it: a leadership that is on its way when the node is asked to stop still arrives.
    until_async("node 1 leads what it should", TIMEOUT, || async {
        let leaders = cluster.leaders().await;
        preferred.iter().all(|shard| leaders.get(shard) == Some(&1)).then_some(())
    })
    .await;

    // The scan keeps the node running until its page expires, after ten seconds.
    let unread = cluster.kv(1).scan(within(TIMEOUT, ScanRequest::default())).await.expect("a scan");
    cluster.send_sigterm(1);
    until_async("the other nodes lead every group", TIMEOUT, || async {
        let replicas = cluster.status(2).await?.replicas;
        replicas.iter().all(|replica| matches!(replica.leader_node_id, 2 | 3)).then_some(())
    })
    .await;
    let handed_over = Instant::now();
    assert_eq!(cluster.wait_exit_within(1, TIMEOUT), Exit::Code(0));
    drop(unread);
    // A leadership would return at the second check, and checks are a second apart.
    let window = handed_over.elapsed();
    assert!(window >= Duration::from_secs(3), "the node waited only {window:?} for its client");
    assert_eq!(won_while_ending(&cluster, 1), 0);
}

/// Asked to end at any moment of its start, a node ends in order.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_just_begun_ends_in_order() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    assert_eq!(cluster.stop(1), Exit::Code(0));
    for wait in [0, 0, 3, 10, 30, 100] {
        cluster.start_node(1);
        tokio::time::sleep(Duration::from_millis(wait)).await;
        assert_eq!(cluster.stop(1), Exit::Code(0), "after {wait} ms");
    }
}

/// Moves the log of a node to another store; the exit code and the sentence.
fn migrate_log(cluster: &Cluster, id: u64, store: &str) -> (Option<i32>, String) {
    let mut command = Command::new(binaries::path("kvnode"));
    command.args(["migrate-log", "--to", store, "--data-dir"]).arg(&cluster.node(id).data);
    let Output { status, stdout, stderr } = command.output().expect("it runs");
    (status.code(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned())
}

/// Stops all at once and kills all at once, and finds everything again; then refuses another store,
/// until the log was moved there.
async fn everything_stays(store: &str, other: &str) {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &["--log-store", store])).await;
    fill(&cluster.client(), "first", 40).await;
    let big = "b".repeat(700_000);
    cluster.client().put("big", big.clone()).timeout(TIMEOUT).await.expect("a large value");

    for id in cluster.ids() {
        cluster.send_sigterm(id);
    }
    let asked = Instant::now();
    for id in cluster.ids() {
        assert_eq!(cluster.wait_exit_within(id, TIMEOUT), Exit::Code(0), "node {id}");
    }
    // Five seconds for leaderships that no node can take, and the checkpoints of a noisy machine.
    assert!(asked.elapsed() < FINISH_TIMEOUT, "the end took {:?}", asked.elapsed());
    for id in cluster.ids() {
        cluster.start_node(id);
    }
    cluster.wait_ready().await;
    check(&cluster.client(), "first", 40).await;
    fill(&cluster.client(), "second", 40).await;
    for id in cluster.ids() {
        cluster.kill(id);
    }
    for id in cluster.ids() {
        cluster.start_node(id);
    }
    cluster.wait_ready().await;
    let client = cluster.client();
    check(&client, "first", 40).await;
    check(&client, "second", 40).await;
    assert_eq!(client.get("big").timeout(TIMEOUT).await.expect("a read").value, big);
    cluster.wait_converged().await;

    assert_eq!(cluster.stop(2), Exit::Code(0));
    cluster.start_node_with(2, &["--log-store", other]);
    assert_eq!(cluster.wait_exit_within(2, TIMEOUT), Exit::Code(2));
    let log = cluster.log(2);
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains(store) && last.contains("kvnode migrate-log"), "{last}");
    let (code, said) = migrate_log(&cluster, 1, other);
    assert!(code == Some(11) && said.contains("in use"), "{code:?}: {said}");
    let (code, said) = migrate_log(&cluster, 2, other);
    assert!(code == Some(0) && said.contains(" records, "), "{code:?}: {said}");
    let (code, said) = migrate_log(&cluster, 2, other);
    assert!(code == Some(0) && said.contains("already"), "{code:?}: {said}");
    cluster.start_node_with(2, &["--log-store", other]);
    cluster.wait_ready().await;
    check(&client, "second", 40).await;
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_stopped_or_killed_at_once_keep_everything_with_the_log_in_sled() {
    everything_stays("sled", "file").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_stopped_or_killed_at_once_keep_everything_with_the_log_in_a_file() {
    everything_stays("file", "sled").await;
}
