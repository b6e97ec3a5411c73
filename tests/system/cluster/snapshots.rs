//! A follower that falls behind the compacted log catches up from a snapshot.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use quorate_proto::v1::{GetRequest, ReadLevel, ReplicaStatus};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::raw::{at, key_in};
use quorate_tests::{Cluster, ClusterOptions, Exit, until_async};

use crate::cluster::membership::kvctl;

async fn replica(cluster: &Cluster, id: u64, shard: u64) -> Option<ReplicaStatus> {
    let status = cluster.status(id).await?;
    status.replicas.into_iter().find(|replica| replica.shard == shard)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_away_while_the_others_compacted_catches_up_by_snapshot() {
    // Little memory makes short logs.
    let flags = ["--memory=128MiB", "--default-retention=10m"];
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &flags)).await;
    fill(&cluster.client(), "before", 20).await;
    cluster.wait_converged().await;
    let had = replica(&cluster, 3, 1).await.expect("node 3 answers").last;
    assert_eq!(cluster.kill(3), Exit::Signal(9));

    let client = cluster.client();
    let mut written = 0u32;
    until_async("the others drop what node 3 lacks from their logs", TIMEOUT * 2, || {
        let (client, cluster) = (client.clone(), &cluster);
        let first = written;
        written += 16;
        async move {
            let puts = (first..first + 16).map(|number| {
                // A few keys: their last values are what the snapshot has to carry.
                let key = key_in(1, 2, &format!("away{}", number % 32));
                let value = number.to_string().repeat(60_000 / number.to_string().len());
                let client = client.clone();
                async move { client.put(key, value).await.expect("two of three go on") }
            });
            futures::future::join_all(puts).await;
            for id in [1, 2] {
                let base = replica(cluster, id, 1).await?.log_base;
                if base <= had {
                    return None;
                }
            }
            Some(())
        }
    })
    .await;

    cluster.start_node(3);
    cluster.wait_ready().await;
    cluster.wait_converged().await;
    let installed = cluster.metric(3, "quorate_snapshots_installed_total");
    assert!(installed >= 1.0, "{installed} snapshots were installed");
    let sent: f64 =
        [1, 2].map(|id| cluster.metric(id, "quorate_snapshots_sent_total")).iter().sum();
    assert!(sent >= installed, "{sent} sent, {installed} installed");
    let base = replica(&cluster, 3, 1).await.expect("node 3 answers").log_base;
    assert!(base > had, "its log begins behind the snapshot, not at {base}");
    let mut there = cluster.kv(3);
    for number in written.saturating_sub(32)..written {
        let key = key_in(1, 2, &format!("away{}", number % 32));
        let request =
            GetRequest { key: key.into(), read: at(ReadLevel::Stale), ..GetRequest::default() };
        let got = there.get(request).await.expect("its own replica").into_inner();
        let value = number.to_string();
        assert!(got.value.starts_with(value.as_bytes()), "{number}");
        assert_eq!(got.receipt.expect("a receipt").node_id, 3);
    }
    check(&client, "before", 20).await;
    kvctl(&cluster, "verify", 0);
}

/// Keys and bytes of what the snapshot has to carry.
const LARGE_KEYS: u32 = 800;
const LARGE_BYTES: usize = 60_000;
/// Between two writes of the load, which is 5 MB/s.
const LOAD_INTERVAL: Duration = Duration::from_millis(12);

/// While the snapshot travels more is written than a log keeps for a follower that is slow, and
/// less than it keeps for one that receives a snapshot: a quarter of the log's share over the
/// shards, and over the peers; here 2 MiB and 32 MiB.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_follower_that_needs_a_snapshot_catches_up_under_steady_load() {
    let shards = 30;
    let mut cluster = Cluster::start(ClusterOptions::of(3, shards, &["--memory", "1GiB"])).await;
    let client = cluster.client();
    let put = |number: u32| {
        let key = key_in(1, shards, &format!("steady{}", number % LARGE_KEYS));
        let put = client.put(key, vec![number as u8; LARGE_BYTES]).timeout(TIMEOUT);
        async move { put.await.map(drop).expect("two of three go on") }
    };
    let had = replica(&cluster, 3, 1).await.expect("node 3 answers").last;
    assert_eq!(cluster.kill(3), Exit::Signal(9));
    futures::stream::iter((0..LARGE_KEYS).map(put)).buffer_unordered(16).collect::<Vec<()>>().await;
    for id in [1, 2] {
        until_async("node 3 needs a snapshot", TIMEOUT, || async {
            (replica(&cluster, id, 1).await?.log_base > had).then_some(())
        })
        .await;
    }

    // From now on writes never pause.
    let written = AtomicU64::new(0);
    let load = async {
        let interval = tokio::time::interval(LOAD_INTERVAL);
        let numbers = futures::stream::unfold((interval, 0), |(mut interval, number)| async move {
            interval.tick().await;
            Some((number, (interval, number + 1)))
        });
        let mut puts = std::pin::pin!(numbers.map(put).buffer_unordered(32));
        while puts.next().await.is_some() {
            written.fetch_add(1, Ordering::Relaxed);
        }
    };
    cluster.start_node(3);
    let catches_up = async {
        // Three times: what is committed now is applied there soon, whatever is written meanwhile.
        for _ in 0..3 {
            let begun = written.load(Ordering::Relaxed);
            until_async("the load continues", TIMEOUT, || async {
                (written.load(Ordering::Relaxed) > begun).then_some(())
            })
            .await;
            let committed = until_async("the leader answers", TIMEOUT, || async {
                let leader = *cluster.leaders().await.get(&1)?;
                (leader != 3).then_some(replica(&cluster, leader, 1).await?.commit)
            })
            .await;
            until_async("node 3 has applied it", TIMEOUT, || async {
                (replica(&cluster, 3, 1).await?.applied >= committed).then_some(())
            })
            .await;
        }
    };
    tokio::select! {
        () = load => unreachable!("it does not end"),
        () = catches_up => {}
    }
    let installed = cluster.metric(3, "quorate_snapshots_installed_total");
    eprintln!("{installed} snapshots, {} writes meanwhile", written.load(Ordering::Relaxed));
    assert!(installed >= 1.0, "it needed one");
    // A second one where leadership moved meanwhile.
    assert!(installed <= 2.0, "{installed} snapshots followed each other");
    cluster.wait_ready().await;
    cluster.wait_converged().await;
}
