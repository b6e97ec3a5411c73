//! Acknowledgement levels and read replicas.

use std::time::{Duration, Instant};

use quorate_client::Order;
use quorate_harness::links::Link;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{
    AckLevel, Condition, CreateKeyspaceRequest, DeleteRequest, Failure, GetRequest, GetResponse,
    KeyspaceSettings, LabelMatch, OpenSessionRequest, Outcome, Placement, PutRequest, PutResponse,
    ReadLevel, ReadOptions, ReaderPlacement, Reason, WriteSession,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, at, failure, seen, within, within_age};
use quorate_tests::{Cluster, ClusterOptions, Network, slots, until_async};

const KEYSPACE: &str = "acks";
/// The timeout of a write that is expected to miss its deadline.
const SHORT: Duration = Duration::from_millis(800);
/// The node that holds the read replica, if there are four.
const READER: u64 = 4;

/// A keyspace of one shard. Node 1 leads it, nodes 2 and 3 follow, and any fourth is a reader.
struct Fixture {
    cluster: Cluster,
    shard: u64,
}

impl Fixture {
    async fn start(nodes: u64, settings: KeyspaceSettings) -> Self {
        let options = ClusterOptions::of(nodes, 1, &["--rest-after", "1s"]);
        let mut cluster = Cluster::prepare(ClusterOptions { network: Network::Proxies, ..options });
        for id in cluster.ids() {
            cluster.start_node_with(id, &["--locality", &format!("host=h{id}")]);
        }
        cluster.wait_ready().await;
        let hosts = |ids: &[u64]| {
            let values = ids.iter().map(|id| format!("h{id}")).collect();
            vec![LabelMatch { key: "host".into(), values }]
        };
        let reader = ReaderPlacement { labels: hosts(&[READER]), count: 1 };
        let placement = Placement {
            required: hosts(&[1, 2, 3]),
            leaders: hosts(&[1]),
            readers: Vec::from_iter((nodes == READER).then_some(reader)),
            ..Placement::default()
        };
        let request = CreateKeyspaceRequest {
            name: KEYSPACE.into(),
            shards: 1,
            settings: Some(KeyspaceSettings { placement: Some(placement), ..settings }),
            ..CreateKeyspaceRequest::default()
        };
        cluster.admin_request(Order::CreateKeyspace(request)).await.expect("a keyspace");
        let shard = cluster.newest_map().await.expect("the map").keyspace_shards[0].id;
        let it = Self { cluster, shard };
        until_async("node 1 leads all voters", TIMEOUT, || async {
            let written = it.put(1, put("first", AckLevel::All)).await.ok()?;
            written.receipt.filter(|receipt| receipt.node_id == 1)
        })
        .await;
        it.wait_for_local_copy(nodes, "first").await;
        it
    }

    async fn put(&self, node: u64, request: PutRequest) -> Result<PutResponse, Failure> {
        self.put_within(RPC_TIMEOUT, node, request).await
    }

    async fn put_within(
        &self,
        timeout: Duration,
        node: u64,
        request: PutRequest,
    ) -> Result<PutResponse, Failure> {
        let response = self.cluster.kv(node).put(within(timeout, request)).await;
        response.map(tonic::Response::into_inner).map_err(|status| failure(&status))
    }

    async fn get(&self, node: u64, key: &str, read: Option<ReadOptions>) -> Option<GetResponse> {
        let response = self.cluster.kv(node).get(within(RPC_TIMEOUT, get(key, read))).await;
        response.ok().map(tonic::Response::into_inner)
    }

    async fn wait_for_local_copy(&self, node: u64, key: &str) {
        until_async("the node serves the key from its own replica", TIMEOUT, || async {
            let got = self.get(node, key, at(ReadLevel::Stale)).await?;
            got.receipt.filter(|receipt| got.found && receipt.node_id == node)
        })
        .await;
    }

    async fn session(&self) -> Option<WriteSession> {
        let request = OpenSessionRequest { keyspace: KEYSPACE.into(), ..Default::default() };
        let opened = self.cluster.kv(1).open_session(request).await.expect("a session");
        Some(WriteSession { id: opened.into_inner().session_id, sequence: 1, ..Default::default() })
    }

    /// Adds a one-way delay between all nodes.
    fn delay_peers(&self, millis: u64) {
        let (delay, ids) = (Duration::from_millis(millis), self.cluster.ids());
        let slow = Link::Slow { delay, jitter: Duration::ZERO, bytes_per_second: u64::MAX };
        for from in &ids {
            ids.iter().for_each(|to| self.cluster.links().set(*from, *to, slow));
        }
    }
}

fn with_async_lag(lag: Duration) -> KeyspaceSettings {
    KeyspaceSettings { async_lag: lag.try_into().ok(), ..KeyspaceSettings::default() }
}

fn put(key: &str, ack: AckLevel) -> PutRequest {
    let (key, keyspace) = (key.to_owned().into(), KEYSPACE.into());
    PutRequest { key, keyspace, ack: ack.into(), ..PutRequest::default() }
}

fn get(key: &str, read: Option<ReadOptions>) -> GetRequest {
    GetRequest { key: key.to_owned().into(), keyspace: KEYSPACE.into(), read, ..Default::default() }
}

/// The level, copies and replicas in the receipt.
fn delivered(response: &PutResponse) -> (AckLevel, u32, u32) {
    let receipt = response.receipt.as_ref().expect("a receipt");
    (receipt.ack(), receipt.copies, receipt.replicas)
}

/// Kafka's `acks=all` waits only for the in-sync replicas, which can shrink to the leader.
#[tokio::test(flavor = "multi_thread")]
async fn ack_all_never_means_the_leader_alone() {
    let mandatory = KeyspaceSettings { ack: AckLevel::All.into(), ..Default::default() };
    let it = Fixture::start(3, mandatory).await;
    for (node, ack) in [(1, AckLevel::Unspecified), (2, AckLevel::Leader), (3, AckLevel::Quorum)] {
        let written = it.put(node, put("a", ack)).await.expect("all voters are up");
        assert_eq!(delivered(&written), (AckLevel::All, 3, 3));
    }

    let write = PutRequest { session: it.session().await, ..put("b", AckLevel::All) };
    it.cluster.pause(3);
    let failed = it.put_within(2 * SHORT, 2, write.clone()).await.expect_err("node 3 is paused");
    assert_eq!((failed.reason(), failed.outcome()), (Reason::FewerCopies, Outcome::Applied));
    assert!(failed.message.contains("node 3"), "{}", failed.message);

    // The leader has now missed node 3 for longer than an election timeout.
    let refused = it.put(1, put("c", AckLevel::All)).await.expect_err("node 3 is silent");
    assert_eq!((refused.reason(), refused.outcome()), (Reason::NoQuorum, Outcome::NotApplied));
    assert!(!it.get(1, "c", None).await.expect("a read").found);
    let retried = it.put_within(SHORT, 1, write.clone()).await.expect_err("it waits again");
    assert_eq!(retried.reason(), Reason::FewerCopies);
    assert_eq!(it.cluster.metric(1, "quorate_ack_all_failures_total"), 3.0);

    let revision = it.get(1, "b", None).await.expect("a read").revision;
    it.cluster.resume(3);
    let replay = it.put(1, write).await.expect("node 3 is back");
    assert_eq!((replay.replayed, replay.revision), (true, revision));
    assert_eq!(delivered(&replay), (AckLevel::All, 3, 3));
    assert!(it.cluster.metric(1, "quorate_ack_all_total") >= 4.0);
}

/// MongoDB 3.6 let causal sessions depend on writes that were later rolled back.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_early_answer_carries_no_token() {
    let mut it = Fixture::start(3, with_async_lag(RPC_TIMEOUT)).await;
    let (early, session) = (put("a", AckLevel::Leader), it.session().await);
    it.delay_peers(60);
    for node in [1, 2] {
        let written = until_async("the leader's disk beats the network", TIMEOUT, || async {
            let written = it.put(node, early.clone()).await.expect("a write");
            (delivered(&written) == (AckLevel::Leader, 1, 3)).then_some(written)
        })
        .await;
        assert_eq!((written.applied, written.revision, written.token), (true, 0, None));
        let receipt = written.receipt.expect("a receipt");
        assert_eq!(receipt.level(), ReadLevel::Eventual);
        assert!(receipt.uncommitted_for.is_some());
    }
    assert_eq!(it.cluster.metric(1, "quorate_ack_leader_total"), 2.0);

    let condition = Some(Condition { expect: Some(Expect::Revision(0)) });
    for ineligible in [
        PutRequest { condition, ..early.clone() },
        PutRequest { return_previous: true, ..early.clone() },
        PutRequest { session, ..early.clone() },
        PutRequest { keyspace: String::new(), ..early.clone() },
        put("a", AckLevel::Unspecified),
    ] {
        let written = it.put(1, ineligible).await.expect("a write");
        assert_eq!(delivered(&written), (AckLevel::Quorum, 2, 3));
        assert!(written.token.is_some());
    }
    assert!(it.cluster.metric(1, "quorate_ack_leader_fallbacks_total") >= 3.0);

    let PutRequest { key, keyspace, ack, .. } = early;
    let delete = DeleteRequest { key, keyspace, ack, ..DeleteRequest::default() };
    it.cluster.kv(1).delete(delete).await.expect("a delete");
    it.cluster.stop(1);
    assert!(!it.get(2, "a", None).await.expect("a read").found, "a graceful stop loses nothing");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_failover_loses_at_most_the_async_lag_and_flush_reports_it() {
    let lag = Duration::from_millis(300);
    let mut it = Fixture::start(3, with_async_lag(lag)).await;
    let client = it.cluster.client().keyspace(KEYSPACE);
    it.delay_peers(20);
    client.put("kept", "").ack(AckLevel::Leader).await.expect("a write");
    assert!(client.flush().await.expect("a flush").is_committed());

    it.cluster.links().set_all(&[(1, 2), (1, 3), (2, 1), (3, 1)], Link::Blackhole);
    let lost = client.put("lost", "").ack(AckLevel::Leader).await.expect("an early answer");
    let (first_answered, mut sent) = (Instant::now(), Instant::now());
    while it.put_within(SHORT, 1, put("lost", AckLevel::Leader)).await.is_ok() {
        assert!(sent - first_answered < lag);
        sent = Instant::now();
    }
    assert!(!it.get(1, "lost", at(ReadLevel::Stale)).await.expect("a read").found);

    it.cluster.kill(1);
    it.cluster.leader(it.shard).await;
    let report = client.flush().await.expect("a flush");
    assert!(report.may_have_lost(&lost.receipt.expect("a receipt")));
    for (key, found) in [("kept", true), ("lost", false)] {
        assert_eq!(it.get(2, key, None).await.expect("a read").found, found, "{key}");
    }
}

/// In CockroachDB, a slow non-voter throttled the proposals of its range.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_delays_no_write() {
    let it = Fixture::start(READER, KeyspaceSettings::default()).await;
    let token = it.put(READER, put("a", AckLevel::Quorum)).await.expect("a write").token;
    for read in [seen(token), None, at(ReadLevel::Lease), within_age(TIMEOUT)] {
        let got = it.get(READER, "a", read).await.expect("a read");
        assert_eq!((got.found, got.receipt.expect("a receipt").node_id), (true, READER));
    }
    assert!(it.cluster.metric(READER, "quorate_reader_reads_total") >= 4.0);
    until_async("the reader knows its age", TIMEOUT, || async {
        it.get(READER, "a", at(ReadLevel::Stale)).await?.receipt?.age_bound
    })
    .await;

    // Write more than the leader may have in flight to one replica.
    it.cluster.isolate(READER);
    for _ in 0..10 {
        let large = PutRequest { value: vec![0; 1 << 20].into(), ..put("b", AckLevel::All) };
        let written = it.put(1, large).await.expect("no write needs the reader");
        assert_eq!(delivered(&written), (AckLevel::All, 3, 3));
    }
    let bounded = it.get(READER, "a", within_age(TIMEOUT)).await;
    assert!(bounded.expect("a bounded read needs no other node").found);
    for read in [None, within_age(Duration::from_millis(1))] {
        let outdated = it.cluster.kv(READER).get(within(SHORT / 4, get("b", read))).await;
        outdated.expect_err("the reader cannot meet the level");
    }
    it.cluster.reconnect(READER);
    it.wait_for_local_copy(READER, "b").await;
}

#[derive(Debug)]
struct Latency {
    median: Duration,
    min: Duration,
}

async fn measure(mut request: impl AsyncFnMut()) -> Latency {
    let mut latencies = Vec::new();
    for _ in 0..41 {
        // A proxy delays one chunk at a time, so earlier traffic would inflate the round trip.
        tokio::time::sleep(Duration::from_millis(30)).await;
        let started = Instant::now();
        request().await;
        latencies.push(started.elapsed());
    }
    latencies.sort();
    Latency { median: latencies[latencies.len() / 2], min: latencies[0] }
}

/// Prints the latency of each level, with a round trip of 20 ms between nodes.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn early_writes_and_local_reads_avoid_the_round_trip() {
    slots::run_alone();
    let it = Fixture::start(READER, with_async_lag(Duration::from_secs(1))).await;
    it.delay_peers(10);
    let (mut leader, mut reader) = (it.cluster.kv(1), it.cluster.kv(READER));
    let mut write =
        async |ack| measure(async || drop(leader.put(put("a", ack)).await.expect("a write"))).await;
    let all = write(AckLevel::All).await;
    let quorum = write(AckLevel::Quorum).await;
    let early = write(AckLevel::Leader).await;
    let mut read = async |options: Option<ReadOptions>| {
        let request = get("a", options);
        measure(async || drop(reader.get(request.clone()).await.expect("a read"))).await
    };
    let bounded = read(within_age(Duration::from_secs(5))).await;
    let linearizable = read(None).await;
    println!("put, all: {all:.2?}\nput, quorum: {quorum:.2?}\nput, leader: {early:.2?}");
    println!("leader / quorum, medians: {:.3}", early.median.div_duration_f64(quorum.median));
    println!("read replica, linearizable: {linearizable:.2?}");
    println!("read replica, bounded: {bounded:.2?}");
    // The minimum is the least affected by other tests that share the disk.
    assert!(early.min <= quorum.min / 4);
    assert!(bounded.median < Duration::from_millis(20));
}
