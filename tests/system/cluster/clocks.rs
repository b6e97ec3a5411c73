//! One skewed clock does not block session writes: every shard accepts sessions from every node.

mod minority;

use std::process::Command;
use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_proto::v1::{OpenSessionRequest, PutRequest, Reason, WriteSession};
use quorate_tests::binaries;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, failure, key_in, within};
use quorate_tests::{Cluster, ClusterOptions, until_async};

/// The node whose clock is wrong.
const OFF: u64 = 1;

/// By how much, in milliseconds: seconds, an hour, a year.
pub const OFFSETS_MS: [i64; 5] = [-3_000, 3_000, -3_600_000, 3_600_000, 365 * 24 * 3_600_000];

/// Writes of one run, half of them in sessions of their own.
const WRITES: u32 = 300;

/// Tasks that write at the same time.
const TASKS: u32 = 8;

/// Starts a cluster whose clocks agree, and in which every shard has taken sessions.
pub async fn start_with_correct_clocks() -> Cluster {
    let cluster = Cluster::start(ClusterOptions::default()).await;
    all_lead(&cluster).await;
    every_shard_takes_the_sessions_of_every_node(&cluster, 0).await;
    cluster
}

/// Returns how many times as long writes take once one clock is off by `offset` milliseconds.
///
/// The writes alternate with those to `baseline`, whose clocks agree, so that a change in the
/// machine's speed affects both.
pub async fn slowdown_of_session_writes(baseline: &Cluster, offset: i64) -> f64 {
    let mut cluster = start_with_correct_clocks().await;
    cluster.stop(OFF);
    cluster.start_node_with(OFF, &["--clock-offset-ms", &offset.to_string()]);
    cluster.wait_ready().await;
    all_lead(&cluster).await;
    every_shard_takes_the_sessions_of_every_node(&cluster, offset).await;
    the_clock_is_named(&cluster, offset).await;
    each_kvctl_writes_through_the_wrong_node(&cluster, offset);

    let mut rounds = Vec::new();
    for _ in 0..9 {
        let usual = write_through_every_node(baseline, 0).await;
        rounds.push((write_through_every_node(&cluster, offset).await, usual));
    }
    cluster.wait_converged().await;
    println!("{offset} ms off, and the baseline: {rounds:.0?}");
    let slowdowns = rounds.iter().map(|(took, usual)| took.div_duration_f64(*usual));
    crate::timing::median("slowdowns", slowdowns.collect())
}

/// Writes an unreplicated key of node 1 while that knows only its own wrong clock, and then starts
/// the other nodes again. Returns the log time.
pub async fn write_alone(cluster: &mut Cluster, key: &str, offset_ms: i64) -> u64 {
    cluster.ids().into_iter().for_each(|id| _ = cluster.stop(id));
    cluster.start_node_with(OFF, &["--clock-offset-ms", &offset_ms.to_string()]);
    let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
    let attempt = || async { cluster.kv(OFF).put(within(RPC_TIMEOUT, put.clone())).await.ok() };
    let written = until_async("the key is written", TIMEOUT, attempt).await;
    cluster.start_all().await;
    written.into_inner().log_time
}

/// Waits until each node leads a shard, the one whose clock is off among them.
async fn all_lead(cluster: &Cluster) {
    until_async("every node leads a shard", TIMEOUT, || async {
        let leaders = cluster.leaders().await;
        let leads = |id: &u64| leaders.iter().any(|(shard, leader)| *shard != 0 && leader == id);
        cluster.ids().iter().all(leads).then_some(())
    })
    .await;
}

/// Without the client's retries: the first attempt in a new session is applied. A leader that was
/// just elected may have heard of one other clock only, and goes by the smaller of two; so this
/// holds once each leader has heard of all.
async fn every_shard_takes_the_sessions_of_every_node(cluster: &Cluster, offset: i64) {
    until_async("every shard takes the sessions of every node", TIMEOUT, || async {
        let refused = refused_first_attempts(cluster, offset).await;
        if !refused.is_empty() {
            eprintln!("{offset} ms off, (minted by, led by, reason): {refused:?}");
        }
        refused.is_empty().then_some(())
    })
    .await;
}

/// Of a session of each node at each shard those that are refused: (minted by, led by, reason).
async fn refused_first_attempts(cluster: &Cluster, offset: i64) -> Vec<(u64, u64, &'static str)> {
    let shards = ClusterOptions::default().shards;
    let mut refused = Vec::new();
    for minter in cluster.ids() {
        let open = within(RPC_TIMEOUT, OpenSessionRequest::default());
        let session = cluster.kv(minter).open_session(open).await.expect("a session").into_inner();
        for shard in 1..=u64::from(shards) {
            let put = PutRequest {
                key: key_in(shard, shards, "raw").into(),
                value: offset.to_string().into(),
                session: Some(WriteSession {
                    id: session.session_id.clone(),
                    sequence: shard,
                    answered_below: 1,
                    ..Default::default()
                }),
                ..PutRequest::default()
            };
            let leader = cluster.leader(shard).await;
            let answer = cluster.kv(leader).put(within(RPC_TIMEOUT, put)).await;
            if let Err(status) = answer {
                let reason = failure(&status).reason();
                // Leaderships may still be on their way back to the node that was started again.
                let known = [Reason::SessionFromFuture, Reason::NoLeader].contains(&reason);
                assert!(known, "{offset} ms off: {status}");
                refused.push((minter, leader, reason.as_str_name()));
            }
        }
    }
    refused
}

/// By `kvctl status`, and in the log of every node.
async fn the_clock_is_named(cluster: &Cluster, offset: i64) {
    let side = if offset < 0 { "behind" } else { "ahead of" };
    until_async("status names the clock", TIMEOUT, || async {
        let status = cluster.kvctl(&["status"]);
        let text = String::from_utf8_lossy(&status.stdout);
        let named = text.lines().find(|line| line.contains("the clock of n"))?;
        let right = named.contains("the clock of n1 is") && named.contains(side);
        assert!(right, "{offset} ms off: {text}");
        Some(())
    })
    .await;
    until_async("every node warns", TIMEOUT, || async {
        let warned = |id: &u64| {
            let log = cluster.log(*id);
            log.lines().any(|line| line.contains("clock: off") && ahead_in(line, offset))
        };
        cluster.ids().iter().all(warned).then_some(())
    })
    .await;
}

/// Whether a line of a log says that the first node's clock is ahead by so much, more or less.
fn ahead_in(line: &str, offset: i64) -> bool {
    let line: serde_json::Value = serde_json::from_str(line).expect("a line is JSON");
    let ahead = line["ahead_ms"].as_i64().expect("a number");
    line["node"] == OFF && (ahead - offset).abs() < 1_000
}

/// Each call opens a session of its own, at the node whose clock is wrong.
fn each_kvctl_writes_through_the_wrong_node(cluster: &Cluster, offset: i64) {
    for number in 0..24 {
        let put = Command::new(binaries::path("kvctl"))
            .args(["--endpoints", &cluster.endpoint(OFF), "put", &format!("kvctl-{number}"), "v"])
            .output()
            .expect("kvctl starts");
        let said = String::from_utf8_lossy(&put.stderr);
        assert_eq!(put.status.code(), Some(0), "{offset} ms off, put {number}: {said}");
    }
}

/// How long it takes to write through clients that are given one node each.
async fn write_through_every_node(cluster: &Cluster, offset: i64) -> Duration {
    let begun = Instant::now();
    for id in cluster.ids() {
        let client = cluster.client_of(&[id]);
        let tasks: Vec<_> =
            (0..TASKS).map(|task| tokio::spawn(write(client.clone(), id, offset, task))).collect();
        for task in tasks {
            task.await.expect("every write is answered");
        }
    }
    begun.elapsed()
}

async fn write(client: Client, id: u64, offset: i64, task: u32) {
    for number in (task..WRITES / 3).step_by(TASKS as usize) {
        let put = client.put(format!("through-{id}-{number}"), offset.to_string());
        let put = if number % 2 == 0 { put } else { put.one_shot() };
        let answer = put.timeout(TIMEOUT).await;
        let answer = answer.unwrap_or_else(|error| panic!("{offset} ms off, n{id}: {error}"));
        assert!(answer.applied);
    }
}
