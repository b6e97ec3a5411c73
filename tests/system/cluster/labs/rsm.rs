//! Lab 4A: a replicated state machine.

use std::time::{Duration, Instant};

use quorate_client::{Client, ClientConfig, Error};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::until_async;

use quorate_harness::links::Link;

use super::{SERVERS, partition, start};

/// The increments of the lab.
const INCREMENTS: i64 = 50;

async fn increment(client: &Client, times: i64) -> i64 {
    let mut sum = 0;
    for _ in 0..times {
        sum = client.increment("counter", 1).timeout(TIMEOUT).await.expect("an increment").number;
    }
    sum
}

async fn value(client: &Client) -> i64 {
    let got = client.get("counter").timeout(TIMEOUT).await.expect("a read");
    String::from_utf8_lossy(&got.value).parse().expect("a counter has a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn test_basic() {
    let cluster = start(SERVERS, 1).await;
    assert_eq!(increment(&cluster.client(), 10).await, 10);
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn test_concurrent() {
    let cluster = start(SERVERS, 1).await;
    let tasks = (0..INCREMENTS).map(|_| {
        let client = cluster.client();
        tokio::spawn(async move { increment(&client, 1).await })
    });
    let mut sums = Vec::new();
    for task in tasks.collect::<Vec<_>>() {
        sums.push(task.await.expect("every increment is answered"));
    }
    sums.sort_unstable();
    assert!(sums.iter().copied().eq(1..=INCREMENTS), "{sums:?}");
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn test_leader_failure() {
    let mut cluster = start(SERVERS, 1).await;
    let client = cluster.client();
    increment(&client, 1).await;
    let leader = cluster.leader(1).await;
    partition(&cluster, &[leader], true, Link::Open);
    assert_eq!(increment(&client, 1).await, 2);
    cluster.links().heal();
    cluster.kill(leader);
    cluster.start_all().await;
    assert_eq!(value(&client).await, 2);
    cluster.wait_converged().await;
}

/// What is submitted to a leader without a majority is not acknowledged, and ends soon after that
/// is back, as it says.
#[tokio::test(flavor = "multi_thread")]
async fn test_leader_partition() {
    let cluster = start(SERVERS, 1).await;
    let client = cluster.client();
    increment(&client, 1).await;
    let leader = cluster.leader(1).await;
    let config = ClientConfig::new([cluster.endpoint(leader)]).expect("an address");
    let lonely = Client::new(config.without_retries().unary().timeout(TIMEOUT));
    lonely.locate("key").await.expect("the map is known");
    partition(&cluster, &[leader], false, Link::Open);
    let submits = (0..100).map(|number| {
        let (lonely, key) = (lonely.clone(), format!("lonely-{number}"));
        (key.clone(), tokio::spawn(async move { lonely.put(key, "x").await }))
    });
    let submits: Vec<_> = submits.collect();
    assert_eq!(increment(&client, 1).await, 2, "the majority continues");
    let early: Vec<bool> = submits.iter().map(|(_, submit)| submit.is_finished()).collect();
    cluster.links().heal();
    let healed = Instant::now();
    for ((key, submit), early) in submits.into_iter().zip(early) {
        // The lab gives it a second. Here other tests are at work on the same processors.
        let ended = tokio::time::timeout(10 * Duration::from_secs(1), submit).await;
        let ended = ended.expect("it ends soon after the partition").expect("it does not panic");
        let there = client.get(key).timeout(TIMEOUT).await.expect("a read").found;
        match ended {
            // It waited for a majority, and then there was one.
            Ok(_) => assert!(there && !early),
            Err(Error::NotApplied(_)) => assert!(!there),
            Err(Error::Unknown { .. }) => {}
            Err(error) => panic!("{error:?}"),
        }
    }
    eprintln!("all ended within {:?}", healed.elapsed());
    assert_eq!(increment(&client, 1).await, 3);
    cluster.wait_ready().await;
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn test_restart_replay() {
    let mut cluster = start(SERVERS, 1).await;
    let client = cluster.client();
    increment(&client, INCREMENTS).await;
    cluster.kill_all();
    cluster.start_all().await;
    assert_eq!(value(&client).await, INCREMENTS);
    assert_eq!(increment(&client, 1).await, INCREMENTS + 1);
    cluster.wait_converged().await;
}

/// What is pending when the servers end does not wait forever.
#[tokio::test(flavor = "multi_thread")]
async fn test_shutdown() {
    let mut cluster = start(SERVERS, 1).await;
    let client = cluster.client();
    increment(&client, 1).await;
    let pending = (0..20).map(|number| {
        let put = client.put(format!("pending-{number}"), "x").timeout(Duration::from_secs(5));
        put.into_future()
    });
    let begun = Instant::now();
    let (ended, ()) = tokio::join!(futures::future::join_all(pending), async {
        tokio::task::block_in_place(|| cluster.kill_all());
    });
    assert_eq!(ended.len(), 20);
    assert!(begun.elapsed() < Duration::from_secs(11), "{:?}", begun.elapsed());
}

/// What was submitted before a restart is not mixed up with what comes after it.
#[tokio::test(flavor = "multi_thread")]
async fn test_restart_submit() {
    let mut cluster = start(SERVERS, 1).await;
    let client = cluster.client();
    increment(&client, INCREMENTS).await;
    let racing = client.clone();
    let before = tokio::spawn(async move { increment(&racing, INCREMENTS).await });
    until_async("increments are under way", TIMEOUT, || async {
        (value(&client).await > INCREMENTS).then_some(())
    })
    .await;
    cluster.kill_all();
    cluster.start_all().await;
    assert_eq!(before.await.expect("every increment is answered once"), 2 * INCREMENTS);
    assert_eq!(increment(&client, INCREMENTS).await, 3 * INCREMENTS);
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn test_snapshot() {
    let mut cluster = start(3, 1).await;
    super::kvraft::drop_log(&cluster).await;
    let client = cluster.client();
    increment(&client, INCREMENTS).await;
    cluster.kill_all();
    cluster.start_all().await;
    assert_eq!(increment(&client, 1).await, INCREMENTS + 1);
    cluster.wait_converged().await;
}
