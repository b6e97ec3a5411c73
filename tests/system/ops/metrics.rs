//! Every registered metric changes during a mixed workload, and released metrics keep their types
//! and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_auth::AccessRule;
use quorate_client::txn;
use quorate_proto::raft::v1::AskRequest;
use quorate_proto::raft::v1::peer_client::PeerClient;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{
    GetRequest, MultiGetRequest, PutRequest, PutResponse, Reason, ScanRequest,
};
use quorate_tests::binaries::repository;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RawCodec, failure, key_in, methods, within};
use quorate_tests::{Cluster, ClusterOptions, frozen, until_async};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use crate::cluster::membership::{kvctl, will_say};
use crate::durability::crash_points::{arm, disarm, use_seeded};
use crate::guards::probes::{self, Input};

/// Metrics that do not move, and why.
const CONSTANT: &[(&str, &str)] = &[
    ("quorate_throttled_seconds", "the suite `api::overload` checks it"),
    ("quorate_etcd_watchers", "the suite `etcd::watches` checks it"),
    ("quorate_etcd_watch_events", "the same"),
    ("quorate_etcd_watchers_compacted", "the same"),
    ("quorate_imported_rows", "the suite `backup::modes` checks it"),
    ("quorate_imported_bytes", "the same"),
    ("quorate_backup_last_timestamp_seconds", "the suite `backup::service` checks it"),
    ("quorate_mirror_lag_seconds", "the same"),
    ("quorate_history_hold_age_seconds", "the same"),
    ("quorate_keyspace_mode", "the same"),
    ("quorate_protection_gap", "the suite `backup::gaps` checks it"),
    ("quorate_watches", "the suite `watch::long_lived` checks it"),
    ("quorate_watch_feeds", "the same"),
    ("quorate_watch_events", "the same"),
    ("quorate_watch_lag_seconds", "the same"),
    ("quorate_watch_buffer_bytes", "the same"),
    ("quorate_watch_catch_up_pages", "the same"),
    ("quorate_fresh_cuts", "the same"),
    ("quorate_closing_ticks", "the same"),
    ("quorate_history_bytes", "the same"),
    ("quorate_history_oldest_seconds", "the same"),
    ("quorate_history_trims", "the same"),
    ("quorate_history_early_trims", "the same"),
    ("quorate_leases", "the same"),
    ("quorate_leases_granted", "the same"),
    ("quorate_lease_renewals", "the same"),
    ("quorate_leases_revoked", "the same"),
    ("quorate_leases_expired", "the same"),
    ("quorate_locks_acquired", "the same"),
    ("quorate_lock_waiters", "the same"),
    ("quorate_watch_remote_pages", "no keyspace has a change history here"),
    ("quorate_watch_compacted", "the same"),
    ("quorate_strict_cut_aborts", "the same"),
    ("quorate_background_failures", "no shard is lost here; the suite `leases` checks it"),
    ("quorate_lease_expiry_lag_seconds", "there are no leases here"),
    ("quorate_journal_bytes", "the suite `crdt::replication` checks it"),
    ("quorate_journal_unsettled", "the same"),
    ("quorate_journal_oldest_seconds", "the same"),
    ("quorate_journal_full", "the same"),
    ("quorate_journal_handovers", "the same"),
    ("quorate_escrow_overspends", "no directory is restored from a copy here"),
    ("quorate_txn_prepared", "another test in this file checks it"),
    ("quorate_txn_decisions", "the same"),
    ("quorate_txn_waiters", "the same"),
    ("quorate_txn_recoveries", "the same"),
    ("quorate_txn_aborts", "the same"),
    ("quorate_txn_oldest_intent_seconds", "the same"),
    ("quorate_intent_waits", "the same"),
    ("quorate_resolved_time_lag_seconds", "the same"),
    ("quorate_expired_keys", "the same"),
    ("quorate_expiry_lag_seconds", "the same"),
    ("quorate_log_time_ahead_seconds", "the same"),
    ("quorate_idempotency_replays", "the suite `http::retries` checks it"),
    ("quorate_idempotency_table_bytes", "the same"),
    ("quorate_idempotency_used_percent", "the same"),
    ("quorate_ack_all", "the suite `keyspaces::replication` checks it"),
    ("quorate_ack_all_failures", "the same"),
    ("quorate_ack_leader", "the same"),
    ("quorate_ack_leader_fallbacks", "the same"),
    ("quorate_reader_reads", "the same"),
    ("quorate_auth_unauthenticated", "callers are not checked here, as in the suite `security`"),
    ("quorate_auth_denied", "the same; a test of the guard counts it"),
    ("quorate_auth_limited", "the same"),
    ("quorate_auth_unconfirmed", "the same"),
    ("quorate_audit_lines", "there is no audit log here; a test of it counts both"),
    ("quorate_audit_missed", "the same"),
    ("quorate_certificate_expiry_seconds", "there is no TLS here; the suite `security` has it"),
    ("quorate_moves", "nothing moves here; the suite `shape` looks at it"),
    ("quorate_shards_under_replicated", "no node is lost here; the suite `shape` looks at it"),
    ("quorate_shards_misplaced", "there are no labels here; `keyspaces::placement` checks it"),
    ("quorate_node_failures_tolerated", "no replica moves here; the suite `placement` checks it"),
    ("quorate_groups_at_zone_risk", "there are no zones here; the suite `placement` checks it"),
    ("quorate_cluster_version_held", "nothing is upgraded here; `upgrade::hold` checks it"),
    ("quorate_sharding_problems", "no shard is oversized here; another test in this file has one"),
    ("quorate_node_info", "it is constant; the suite `cluster::maintenance` checks it"),
    ("quorate_node_maintenance", "the suite `cluster::maintenance` checks it"),
    ("quorate_gossip_members_down", "the suite `cluster::gossip` checks it"),
    ("quorate_gossip_members_unreachable", "the same"),
    ("quorate_gossip_suspicions", "the same"),
    ("quorate_disk_slow", "the suite `cluster::leader_eviction` checks it"),
    ("quorate_peer_link_cut", "the same"),
    ("quorate_leader_evictions", "the same"),
    ("quorate_node_slow", "the suite `cluster::slow_nodes` checks it"),
    ("quorate_build", "the version of the program"),
    ("quorate_disk_level", "the disk has room; the suite `small_disk` looks at others"),
    ("quorate_replicas_damaged", "no replica is damaged here; the suite `damage` looks at it"),
    ("quorate_replica_repairs", "the same; the suite `repairs` looks at it"),
    ("quorate_backlog_bytes", "the shards are small here; the suite `etcd::scale` checks it"),
    ("quorate_backlog_appends", "the same"),
    ("quorate_term_jumps", "no peer that knows the secret does it; a test of the engine does"),
];

/// More scans than the share of `--memory` for answers has room for, if each waits with a message.
const SCANS: usize = 20;

/// More connections without a request than the listener keeps, which is 64 and 256, by more than
/// a burst of the log, which is 50.
const SILENT: usize = 400;

const SHARDS: u32 = 2;

/// The names of the metrics that the code registers. A family without a series is not on a node's
/// page, so the page cannot say what is missing from it.
fn registered() -> BTreeSet<String> {
    let read = |file: &str| fs::read_to_string(repository().join(file)).expect("a source file");
    let mut names = BTreeSet::new();
    for file in [
        "crates/core/auth/src/metrics.rs",
        "crates/server/shard-leader/src/metrics.rs",
        "crates/server/etcd/src/metrics.rs",
        "crates/server/crdt-replica/src/metrics.rs",
        "crates/server/shard-leader/src/lease/metrics.rs",
        "crates/server/watch/src/metrics.rs",
        "crates/core/multiraft/src/metrics.rs",
        "crates/server/router/src/metrics.rs",
        "crates/server/router/src/metrics/keyspaces.rs",
        "crates/server/router/src/metrics/requests.rs",
        "crates/server/router/src/metrics/shed.rs",
        "crates/server/node/src/metrics.rs",
        "crates/server/node/src/metrics/backup.rs",
        "crates/server/node/src/metrics/gossip.rs",
        "crates/server/node/src/metrics/keyspaces.rs",
    ] {
        let text = read(file);
        for line in text.lines() {
            // A row of `metrics!`.
            let row = line.trim().strip_suffix(',').and_then(|row| row.split_once(": "));
            if let Some((name, "counter" | "gauge" | "latency" | "count" | "bytes")) = row {
                names.insert(format!("quorate_{name}"));
            }
        }
        for call in ["registered(", ".register("] {
            for (at, _) in text.match_indices(call) {
                let Some((before, rest)) = text[at + call.len()..].split_once('"') else {
                    continue;
                };
                let is_argument = |c: char| c.is_lowercase() || c.is_whitespace() || c == ',';
                if let Some((name, _)) =
                    rest.split_once('"').filter(|_| before.chars().all(is_argument))
                {
                    names.insert(format!("quorate_{name}"));
                }
            }
        }
    }
    let process = read("crates/common/metrics/src/process.rs");
    let literals = process.split('"').skip(1).step_by(2);
    names.extend(literals.filter(|name| name.starts_with("process_")).map(str::to_owned));
    names
}

/// What the pages of all nodes have shown so far.
struct Seen {
    registered: BTreeSet<String>,
    /// Everything is registered at zero, so what was seen with another value has moved.
    moved: BTreeSet<String>,
    /// Methods of which a request was counted.
    counted: BTreeSet<String>,
    /// Types and labels.
    shapes: BTreeSet<String>,
}

impl Seen {
    fn look(&mut self, cluster: &Cluster) {
        for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
            let (code, page) = cluster.page(id, "/metrics");
            assert_eq!(code, 200, "{page}");
            for line in page.lines() {
                match line.strip_prefix("# ") {
                    None => self.note(line),
                    Some(about) => {
                        self.shapes.extend(about.strip_prefix("TYPE ").map(str::to_owned));
                    }
                }
            }
        }
    }

    fn note(&mut self, line: &str) {
        let (series, value) = line.rsplit_once(' ').expect("a series and its value");
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let before_values = labels.split("=\"").filter(|part| !part.ends_with('}'));
        let names = before_values.map(|part| part.rsplit(|c| !is_name(c)).next().unwrap_or(part));
        self.shapes.insert(format!("{name}{{{}}}", names.collect::<Vec<_>>().join(",")));
        let endings = ["", "_total", "_sum", "_count", "_bucket", "_info"];
        let families = endings.iter().filter_map(|ending| name.strip_suffix(ending));
        let family = families.into_iter().find(|family| self.registered.contains(*family));
        let family = family.unwrap_or_else(|| panic!("{name} is registered where no test looks"));
        if value.parse::<f64>().expect("a number") == 0.0 {
            return;
        }
        self.moved.insert(family.to_owned());
        if let Some((_, rest)) =
            labels.split_once("method=\"").filter(|_| name.ends_with("requests_total"))
        {
            self.counted.extend(rest.split_once('"').map(|(method, _)| method.to_owned()));
        }
    }

    /// The metrics that have not moved, and the methods that were not counted.
    fn still(&self) -> Vec<String> {
        let is_constant = |name: &&String| CONSTANT.iter().any(|(constant, _)| constant == name);
        let metrics = self.registered.difference(&self.moved).filter(|name| !is_constant(name));
        let methods = methods().into_iter().map(|(method, _)| method);
        let methods = methods.filter(|method| !self.counted.contains(method));
        metrics.cloned().chain(methods).collect()
    }

    /// Looks until these have moved.
    async fn wait(&mut self, cluster: &Cluster, names: Option<&[&str]>) {
        let began = Instant::now();
        loop {
            self.look(cluster);
            let still = self.still();
            let waited_for =
                |name: &&String| names.is_none_or(|names| names.contains(&name.as_str()));
            let still: Vec<&String> = still.iter().filter(waited_for).collect();
            if still.is_empty() {
                return;
            }
            assert!(began.elapsed() < TIMEOUT * 2, "these never moved: {still:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Calls every method of the client API. Most refuse, because the probes' keyspaces do not exist,
/// but each call is counted.
async fn call_every_method(cluster: &Cluster) {
    let input = Input { key: "method".into(), value: "1".into(), ..Input::default() };
    let mut grpc = Grpc::new(cluster.channel(1));
    for probe in probes::all(&input).into_iter().filter(|it| it.method.service() != "Etcd") {
        let path = PathAndQuery::from_static(AccessRule::of(probe.method).path);
        grpc.ready().await.expect("a connection");
        let _ = grpc.unary(within(TIMEOUT, Bytes::from(probe.message)), path, RawCodec).await;
    }
}

/// Reads and writes, and moves the metrics that a refused call does not.
async fn read_and_write(cluster: &Cluster, kv: &mut KvClient<Channel>) {
    let key = || Bytes::from("method");
    let put =
        PutRequest { key: key(), value: "1".into(), after: u64::MAX, ..PutRequest::default() };
    kv.put(put).await.expect("a put");
    kv.get(GetRequest { key: key(), ..GetRequest::default() }).await.expect("a get");
    let many = MultiGetRequest { keys: vec![key(), key()], ..MultiGetRequest::default() };
    let mut answers = kv.multi_get(many).await.expect("a read of many keys").into_inner();
    while answers.message().await.expect("its results").is_some() {}
    let scan = kv.scan(ScanRequest::default()).await.expect("a scan");
    let mut answers = scan.into_inner();
    while answers.message().await.expect("an answer of the scan").is_some() {}
    let client = cluster.client();
    client.info().await.expect("the facts of a node");
    client.map().await.expect("the map");
    client.txn().then(txn::put(key(), "1")).await.expect("a transaction");
    client.put("session", "1").await.expect("a write of a session");
    cluster.status(1).await.expect("the status");
}

/// Moves the metrics of leadership, quotas, CRDTs and authentication.
async fn administer(cluster: &Cluster) {
    let client = cluster.client();
    let _ = client.transfer_leader(1, 2).await;
    kvctl(cluster, "keyspace create full --shards 1 --max-bytes 1", 0);
    kvctl(cluster, "-k full put key value", 0);
    kvctl(cluster, "keyspaces", 0);
    kvctl(cluster, "keyspace create votes --shards 1 --type counter", 0);
    kvctl(cluster, "-k votes incr yes 1 --copies 2", 0);
    // The large values that follow need no change history.
    kvctl(cluster, "keyspace alter default --retention 0", 0);
    cluster.change_auth(Change::AddRole("role".into())).await;
    let _ = client.login("user", "password").await;
}

/// Writes large values into shard 1, until a follower that is away needs a snapshot.
async fn write_until_node_3_needs_a_snapshot(cluster: &Cluster, had: u64) {
    let client = cluster.client();
    until_async("the others drop what node 3 lacks from their logs", TIMEOUT * 2, || {
        let client = client.clone();
        async move {
            let puts = (0..16).map(|number| {
                let key = key_in(1, SHARDS, &format!("away{number}"));
                let client = client.clone();
                async move { client.put(key, "x".repeat(60_000)).await.expect("two of three") }
            });
            futures::future::join_all(puts).await;
            for id in [1, 2] {
                let status = cluster.status(id).await?;
                let replica = status.replicas.into_iter().find(|replica| replica.shard == 1)?;
                if replica.log_base <= had {
                    return None;
                }
            }
            Some(())
        }
    })
    .await;
}

/// Begins scans of megabytes that are not read, which have no room together, and a request that
/// never ends; until the node has given all of them up.
async fn stand_still(cluster: &Cluster, seen: &mut Seen) {
    let client = cluster.client();
    for number in 0..12 {
        let key = key_in(1, SHARDS, &format!("large{number}"));
        client.put(key, "x".repeat(700_000)).await.expect("a large value");
    }
    let leader = cluster.leader(1).await;
    let scans = (0..SCANS).map(|_| {
        let mut kv = cluster.kv(leader);
        async move { kv.scan(ScanRequest::default()).await.expect("a scan begins") }
    });
    let unread = futures::future::join_all(scans).await;
    let mut half = Grpc::new(cluster.channel(leader));
    half.ready().await.expect("a connection");
    let codec = ProstCodec::<PutRequest, PutResponse>::default();
    let path = PathAndQuery::from_static("/quorate.v1.Kv/Put");
    let begun = Request::new(futures::stream::pending());
    let half = half.client_streaming(begun, path, codec);
    let given_up = ["quorate_bodies_refused", "quorate_requests_overdue", "quorate_answers_unread"];
    let (half, ()) = tokio::join!(half, seen.wait(cluster, Some(&given_up)));
    let failure = failure(&half.expect_err("it never came"));
    assert_eq!(failure.reason(), Reason::Overloaded, "{failure:?}");
    drop(unread);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_registered_metric_moves() {
    // Little memory makes short logs, and an idle client is soon asked to leave.
    let arguments =
        ["--memory=128MiB", "--max-connection-idle=5s", "--max-connections=64"].map(str::to_owned);
    let options =
        ClusterOptions { shards: SHARDS, arguments: arguments.into(), ..ClusterOptions::default() };
    let (mut cluster, port) = (Cluster::prepare(options), quorate_tests::ports::lease(1).remove(0));
    cluster.set_env(1, "QUORATE_HTTP_LISTEN", port.address());
    cluster.start_all().await;
    quorate_tests::http::get(&port.address(), "/", TIMEOUT).expect("the console");
    let (moved, counted, shapes) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut seen = Seen { registered: registered(), moved, counted, shapes };
    // They never ask anything, and are closed for it: the first of them because there are too many,
    // with more lines in the log than one place of the code may write at once.
    let connect = |_| TcpStream::connect(cluster.endpoint(1)).expect("a connection");
    let _silent: Vec<TcpStream> = (0..SILENT).map(connect).collect();
    let mut idle = cluster.kv(1);
    read_and_write(&cluster, &mut idle).await;
    call_every_method(&cluster).await;
    administer(&cluster).await;
    // Not a node: it has no secret.
    let stranger = AskRequest { nonce: vec![1; 32].into(), ..AskRequest::default() };
    let place = format!("http://{}", cluster.peer_address(1));
    let mut peer = PeerClient::connect(place).await.expect("the listener of the peers");
    let mut answers = peer
        .ask(futures::stream::iter([stranger, AskRequest::default()]))
        .await
        .expect("a call")
        .into_inner();
    // To the end: a call that is dropped before the node has read its question is not counted.
    answers.message().await.expect("a challenge");
    assert_eq!(answers.message().await.expect_err("no proof").code(), Code::Unauthenticated);
    // A node that does not lead a shard passes its calls on.
    for id in cluster.ids() {
        let put = PutRequest { key: "forward".into(), ..PutRequest::default() };
        cluster.kv(id).put(put).await.expect("a put at any node");
    }
    seen.look(&cluster);

    cluster.wait_converged().await;
    let status = cluster.status(3).await.expect("node 3 answers");
    let had = status.replicas.iter().find(|replica| replica.shard == 1).expect("its replica").last;
    cluster.kill(3);
    write_until_node_3_needs_a_snapshot(&cluster, had).await;
    seen.wait(&cluster, Some(&["quorate_replication_lag_entries"])).await;
    stand_still(&cluster, &mut seen).await;
    cluster.kill(2);
    seen.wait(&cluster, Some(&["quorate_groups_without_leader"])).await;
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.wait_ready().await;
    cluster.wait_converged().await;

    // Under load: the gauges of what waits are set once a second, and mostly nothing waits then.
    let mut writers: Vec<_> = (0..64)
        .map(|writer| {
            let client = cluster.client();
            tokio::spawn(async move {
                for number in 0..=u64::MAX {
                    let _ = client
                        .put(format!("load-{writer}-{}", number % 8), "x".repeat(9_000))
                        .await;
                }
            })
        })
        .collect();
    // Calls with less time than a write takes are refused at once.
    let mut kv = cluster.kv(1);
    writers.push(tokio::spawn(async move {
        for milliseconds in (1..20).cycle() {
            let put =
                PutRequest { key: key_in(1, SHARDS, "hasty").into(), ..PutRequest::default() };
            let _ = kv.put(within(Duration::from_millis(milliseconds), put)).await;
        }
    }));
    seen.wait(&cluster, None).await;
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    frozen::check("metrics", seen.shapes);
    let listed: BTreeMap<_, _> = CONSTANT.iter().copied().collect();
    let unknown = listed.keys().find(|name| !seen.registered.contains(**name));
    assert_eq!(unknown, None, "the list of constant metrics names one that does not exist");
}

/// Returns the sum of a series over all nodes.
pub fn total(cluster: &Cluster, series: &str) -> f64 {
    cluster.ids().into_iter().map(|id| cluster.metric(id, series)).sum()
}

/// Waits until the sum of `quorate_SERIES` satisfies `holds`.
pub async fn wait_for(cluster: &Cluster, series: &str, holds: impl Fn(f64) -> bool) {
    let series = format!("quorate_{series}");
    until_async(&series, TIMEOUT, || async { holds(total(cluster, &series)).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn metrics_follow_a_transaction_that_blocks_an_expiry() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, SHARDS, &[]));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    let (client, ttl) = (cluster.client(), Duration::from_secs(2));
    let [anchor, locked, free] =
        [(1, "anchor"), (2, "locked"), (2, "free")].map(|(shard, it)| key_in(shard, SHARDS, it));
    let add = |key: &String| txn::increment(key.clone(), 1);
    let transaction = || client.txn().then(add(&anchor)).then(add(&locked));
    arm(&cluster, 1, "HoldResolve");
    client.put(locked.clone(), "0").ttl(ttl).await.expect("a put");
    transaction().await.expect("a commit");
    client.put(free.clone(), "0").ttl(ttl).await.expect("a put");

    let commits = r#"txn_commits_total{path="cross_shard"}"#;
    for series in [commits, "txn_prepared", "txn_decisions", "expired_keys_total", "txn_waiters"] {
        wait_for(&cluster, series, |value| value == 1.0).await;
    }
    assert!(!client.get(free).await.expect("a get").found, "the locked key delays no other");
    let short = Duration::from_millis(300);
    client.get(locked.clone()).timeout(short).await.expect_err("the key is locked");
    transaction().timeout(short).await.expect_err("the key is locked");
    let ages = ["txn_oldest_intent_seconds", "resolved_time_lag_seconds", "expiry_lag_seconds"];
    let aborts = r#"txn_aborts_total{cause="conflict"}"#;
    for series in ages.into_iter().chain([aborts, "intent_waits_total", "txn_recoveries_total"]) {
        wait_for(&cluster, series, |value| value > 0.0).await;
    }

    disarm(&cluster, 1, "HoldResolve");
    wait_for(&cluster, "expired_keys_total", |value| value == 2.0).await;
    for series in ages.into_iter().chain(["txn_prepared", "txn_decisions", "txn_waiters"]) {
        wait_for(&cluster, series, |value| value == 0.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_shard_that_cannot_be_split_is_reported_until_it_shrinks() {
    let cluster = Cluster::start(ClusterOptions::of(3, 1, &["--shard-split-bytes=1MiB"])).await;
    let (client, series) = (cluster.client(), r#"sharding_problems{kind="oversized_shard"}"#);
    let keys = ["{tag}a", "{tag}b", "{tag}c", "{tag}d"];
    for key in keys {
        client.put(key, "x".repeat(700_000)).await.expect("a large value");
    }
    wait_for(&cluster, series, |value| value == 1.0).await;
    will_say(&cluster, "status", "OVERSIZED_SHARD: shard ");
    for key in keys {
        client.delete(key).await.expect("a delete");
    }
    wait_for(&cluster, series, |value| value == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_log_time_ahead_of_the_clock_is_reported() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, SHARDS, &[]));
    cluster.start_node_with(1, &["--clock-offset-ms", "3600000"]);
    cluster.wait_ready().await;
    cluster.client().put("key", "value").await.expect("a put");
    assert_eq!(total(&cluster, "quorate_log_time_ahead_seconds"), 0.0);
    cluster.stop(1);
    cluster.start_all().await;
    wait_for(&cluster, "log_time_ahead_seconds", |it| (3_000.0..3_600.0).contains(&it)).await;
}
