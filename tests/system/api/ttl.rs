//! Keys that expire, and the log time that writes pass on, under failures and wrong clocks.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_client::Client;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::{
    BatchOperation, BatchRequest, DeleteAction, GetRequest, GetResponse, MultiGetRequest,
    PutAction, PutRequest, ReadLevel, ReadOptions, Reason,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, at, failure, key_in, seen, within, within_age};
use quorate_tests::{Cluster, ClusterOptions, until_async};

use crate::cluster::clocks::write_alone;
use crate::cluster::membership::{kvctl, map_where};

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
/// A node underestimates the other clocks by the transit time of their reports.
const TRANSIT_MS: u64 = 250;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_millis() as u64
}

/// A key with a TTL.
struct Expiring {
    key: String,
    revision: u64,
    /// The earliest true time at which it may expire.
    not_before_ms: u64,
}

impl Expiring {
    async fn put(client: &Client, key: &str, seconds: u64) -> Self {
        let not_before_ms = now_ms() + seconds * 1_000 - TRANSIT_MS;
        let put = client.put(key.to_owned(), "1").ttl(Duration::from_secs(seconds));
        let revision = put.timeout(TIMEOUT).await.expect("it is written").revision;
        Self { key: key.to_owned(), revision, not_before_ms }
    }

    /// Waits until every running node has deleted the key. Stale reads wake no quiescent shard.
    async fn expires(&self, cluster: &Cluster) {
        for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
            until_async(&format!("{} expires on node {id}", self.key), TIMEOUT, || async {
                let read = get(cluster, id, &self.key, at(ReadLevel::Stale)).await;
                (!read.found && read.receipt?.index > self.revision).then_some(())
            })
            .await;
            assert!(now_ms() >= self.not_before_ms, "{} expired early", self.key);
        }
    }

    /// Checks that the key is present, with the deadline that correct clocks give.
    async fn remains(&self, cluster: &Cluster, id: u64) {
        let deadline = get(cluster, id, &self.key, None).await.expires_at_ms;
        let expected = self.not_before_ms..self.not_before_ms + TIMEOUT.as_millis() as u64;
        assert!(expected.contains(&deadline), "{}: {deadline} is not in {expected:?}", self.key);
    }
}

async fn get(cluster: &Cluster, id: u64, key: &str, read: Option<ReadOptions>) -> GetResponse {
    let get = GetRequest { key: key.to_owned().into(), read, ..Default::default() };
    let attempt = || async { cluster.kv(id).get(within(RPC_TIMEOUT, get.clone())).await.ok() };
    until_async("the key is read", TIMEOUT, attempt).await.into_inner()
}

/// Writes a key without a session, and returns the log time of the response's token.
async fn put_after(cluster: &Cluster, key: &str, after: u64) -> u64 {
    let put = PutRequest { key: key.to_owned().into(), after, ..Default::default() };
    let attempt = || async { cluster.kv(2).put(within(RPC_TIMEOUT, put.clone())).await.ok() };
    let written = until_async("the key is written", TIMEOUT, attempt).await.into_inner();
    written.token.expect("a token").log_time
}

fn start_with_offset(cluster: &mut Cluster, id: u64, offset_ms: i64) {
    cluster.start_node_with(id, &["--clock-offset-ms", &offset_ms.to_string()]);
}

/// Starts three nodes that have one unreplicated shard each, with a wrong clock on node 1.
/// Returns the shards of nodes 1 and 2.
async fn unreplicated(offset_ms: i64) -> (Cluster, [u64; 2]) {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 3, &["--replicas=1"]));
    start_with_offset(&mut cluster, 1, offset_ms);
    cluster.start_all().await;
    let map = map_where(&cluster, "the first map", |_| true).await;
    let shard_of = |id| map.shards.iter().find(|it| it.has_voter_on(id)).expect("a shard").id;
    (cluster, [1, 2].map(shard_of))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_and_read_level_agrees_on_expiry() {
    let cluster = Cluster::start(ClusterOptions::of(3, 1, &["--rest-after=200ms"])).await;
    let client = cluster.client();
    let long = Expiring::put(&client, "long", 3_600).await;
    client.increment("long", 1).await.unwrap();
    Expiring::put(&client, "overwritten", 1).await;
    client.put("overwritten", "2").await.unwrap();
    Expiring::put(&client, "extended", 1).await;
    let extended = Expiring::put(&client, "extended", 3_600).await;
    Expiring::put(&client, "short", 1).await.expires(&cluster).await;
    long.remains(&cluster, 1).await;
    extended.remains(&cluster, 1).await;

    let deadline = get(&cluster, 1, "long", None).await.expires_at_ms;
    let mut levels = vec![seen(Some(client.session_token())), within_age(TIMEOUT)];
    levels.extend([ReadLevel::Linearizable, ReadLevel::Lease, ReadLevel::Stale].map(at));
    for id in cluster.ids() {
        for read in &levels {
            assert!(!get(&cluster, id, "short", read.clone()).await.found, "{id}: {read:?}");
            let keys = ["short", "overwritten", "long"].map(Into::into).into();
            let many = MultiGetRequest { keys, read: read.clone(), ..Default::default() };
            let mut messages = cluster.kv(id).multi_get(many).await.unwrap().into_inner();
            let results = messages.message().await.unwrap().unwrap().results;
            let found: Vec<_> = results.iter().map(|it| (it.found, it.expires_at_ms)).collect();
            assert_eq!(found, [(false, 0), (true, 0), (true, deadline)], "{id}: {read:?}");
        }
    }
    cluster.wait_converged().await;
}

/// The TTL is longer than a clock report counts, so only pulses can keep the clocks known.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keys_expire_while_all_shards_are_quiescent() {
    let cluster = Cluster::start(ClusterOptions::of(3, 1, &["--rest-after=200ms"])).await;
    let key = Expiring::put(&cluster.client(), "key", 13).await;
    key.expires(&cluster).await;
    let tick = get(&cluster, 1, "key", at(ReadLevel::Stale)).await.receipt.unwrap();
    let late_ms = (tick.log_time >> 16).saturating_sub(key.not_before_ms + TRANSIT_MS);
    assert!(late_ms < 2_000, "it expired {late_ms} ms late");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn deadlines_survive_failovers_and_restarts() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let (client, leader) = (cluster.client(), cluster.leader(1).await);
    let long = Expiring::put(&client, "long", 3_600).await;
    let key = Expiring::put(&client, "failover", 2).await;
    cluster.kill(leader);
    key.expires(&cluster).await;

    let key = Expiring::put(&client, "in the log", 2).await;
    cluster.kill_all();
    cluster.start_all().await;
    key.expires(&cluster).await;

    let key = Expiring::put(&client, "in a checkpoint", 6).await;
    cluster.ids().into_iter().for_each(|id| cluster.send_sigterm(id));
    for id in cluster.ids() {
        cluster.wait_exit(id);
    }
    cluster.start_all().await;
    key.expires(&cluster).await;
    long.remains(&cluster, leader).await;
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn deadlines_follow_splits_and_merges() {
    let cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let client = cluster.client();
    let long = Expiring::put(&client, "long", 3_600).await;
    for (command, shards) in [("shard split 1", 2), ("shard merge 2", 1)] {
        let left = Expiring::put(&client, &key_in(1, 2, command), 6).await;
        let right = Expiring::put(&client, &key_in(2, 2, command), 6).await;
        kvctl(&cluster, command, 0);
        map_where(&cluster, command, |map| map.shards.len() == shards).await;
        tokio::join!(left.expires(&cluster), right.expires(&cluster));
        long.remains(&cluster, 1).await;
    }
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn one_wrong_clock_expires_nothing_early() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let client = cluster.client();
    let long = Expiring::put(&client, "long", 600).await;
    for offset_ms in [YEAR_MS, -HOUR_MS] {
        cluster.kill(1);
        start_with_offset(&mut cluster, 1, offset_ms);
        cluster.wait_ready().await;
        for leader in [1, 2] {
            let transfer = || async { client.transfer_leader(1, leader).await.ok() };
            until_async("the leader changes", TIMEOUT, transfer).await;
            // With only two clocks, one of them wrong, a deadline may be late.
            until_async("the leader knows all clocks", TIMEOUT, || async {
                Expiring::put(&client, "probe", 600).await;
                let deadline = get(&cluster, leader, "probe", None).await.expires_at_ms;
                assert!(deadline >= long.not_before_ms, "{offset_ms} ms, leader {leader}");
                (deadline <= now_ms() + 601_000).then_some(())
            })
            .await;
            Expiring::put(&client, "short", 2).await.expires(&cluster).await;
            long.remains(&cluster, leader).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_wrong_clock_of_a_shards_only_voter_expires_nothing_early() {
    let mut cluster = Cluster::start(ClusterOptions::of(6, 6, &["--replicas=1"])).await;
    let map = map_where(&cluster, "the first map", |_| true).await;
    // This node shares no group with another one, so it gets no heartbeats.
    let is_alone = |id: &u64| map.meta_replicas.iter().all(|replica| replica.node_id != *id);
    let id = cluster.ids().into_iter().find(is_alone).unwrap();
    let shard = map.shards.iter().find(|shard| shard.has_voter_on(id)).unwrap().id;
    let client = cluster.client();
    let long = Expiring::put(&client, &key_in(shard, 6, "long"), 600).await;
    let short = Expiring::put(&client, &key_in(shard, 6, "short"), 5).await;
    cluster.kill(id);
    start_with_offset(&mut cluster, id, 24 * HOUR_MS);
    cluster.wait_ready().await;
    short.expires(&cluster).await;
    long.remains(&cluster, id).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn log_time_a_year_ahead_expires_no_key_and_lifts_no_other_shard() {
    let (mut cluster, shards) = unreplicated(YEAR_MS).await;
    let [wrong, other] = shards.map(|shard| key_in(shard, 3, "key"));
    let ahead = write_alone(&mut cluster, &wrong, YEAR_MS).await;
    assert!(ahead >> 16 > now_ms() + YEAR_MS as u64 / 2);
    assert!(put_after(&cluster, &other, ahead).await >> 16 <= now_ms());
    assert!(cluster.metric(2, "quorate_after_ignored_total") >= 1.0);

    // The clock is corrected, and the shard's log time stays ahead.
    cluster.kill(1);
    cluster.start_all().await;
    let client = cluster.client();
    let long = Expiring::put(&client, &wrong, 600).await;
    Expiring::put(&client, &key_in(shards[0], 3, "short"), 1).await.expires(&cluster).await;
    long.remains(&cluster, 1).await;
    assert!(client.session_token().log_time > ahead);
    assert!(client.put(other, "in a session").await.unwrap().log_time >> 16 <= now_ms());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_token_orders_writes_under_skew() {
    let (cluster, shards) = unreplicated(1_500).await;
    let [fast, slow] = shards.map(|shard| key_in(shard, 3, "key"));
    until_async("without a token, the later write gets the earlier time", TIMEOUT, || async {
        (put_after(&cluster, &fast, 0).await > put_after(&cluster, &slow, 0).await).then_some(())
    })
    .await;

    let (writer, reader) = (cluster.client(), cluster.client());
    let first = writer.put(fast.clone(), "1").await.unwrap().log_time;
    assert!(writer.put(slow.clone(), "2").await.unwrap().log_time > first);
    let read = put_after(&cluster, &fast, first + 1_000).await;
    reader.get(fast).await.unwrap();
    assert!(reader.delete(slow).await.unwrap().receipt.unwrap().log_time > read);
}

pub async fn a_bad_ttl_is_refused_and_changes_nothing(cluster: &Cluster) {
    let batch = async |action, ttl| {
        let put = Some(Action::Put(PutAction::default()));
        let valid = BatchOperation { key: "key".into(), action: put, ..Default::default() };
        let other = BatchOperation { key: "b".into(), action: Some(action), ttl, ..valid.clone() };
        let batch = BatchRequest { operations: vec![valid, other], ..Default::default() };
        let refused = failure(&cluster.kv(1).batch(batch).await.unwrap_err());
        assert_eq!((refused.reason(), &*refused.field), (Reason::BadRequest, "operations[1].ttl"));
        refused.message
    };
    let too_short = [(0, 0), (0, 999_999_999), (-5, 0), (i64::MIN, i32::MIN)].map(|it| (it, "1 s"));
    let too_long = [(315_576_000, 1), (i64::MAX, 0)].map(|it| (it, "10 years"));
    for ((seconds, nanos), limit) in too_short.into_iter().chain(too_long) {
        let ttl = Some(prost_types::Duration { seconds, nanos });
        let put = PutRequest { key: "key".into(), ttl, ..Default::default() };
        let refused = failure(&cluster.kv(1).put(put).await.unwrap_err());
        assert_eq!((refused.reason(), &*refused.field), (Reason::BadRequest, "ttl"));
        assert!(refused.message.contains(limit), "{refused:?}");
        assert!(batch(Action::Put(PutAction::default()), ttl).await.contains(limit));
    }
    let message = batch(Action::Delete(DeleteAction {}), TIMEOUT.try_into().ok()).await;
    assert!(message.contains("only a put, an increment or an expire"), "{message}");
    assert!(!get(cluster, 1, "key", None).await.found);
    Expiring::put(&cluster.client(), "key", 315_576_000).await.remains(cluster, 1).await;
}
