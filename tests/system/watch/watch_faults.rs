//! Watches through elections, restarts, partitions, moves, splits and merges.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1::{Reason, WatchRequest};
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions, Network};
use tokio::sync::oneshot;

use super::watcher::{Watcher, cut, keys, row, start};
use crate::cluster::membership::kvctl;

/// Opens a plain and an ordered watch at each node.
async fn watchers(cluster: &Cluster, nodes: &[u64]) -> Vec<Watcher> {
    let mut watchers = Vec::new();
    for (node, ordered) in nodes.iter().flat_map(|node| [(*node, false), (*node, true)]) {
        let request = WatchRequest { ordered, previous: true, ..WatchRequest::default() };
        watchers.push(Watcher::open(cluster, node, request).await);
    }
    watchers
}

/// Writes during and after `fault`, and returns the number of writes.
pub async fn write_during(cluster: &mut Cluster, fault: impl AsyncFnOnce(&mut Cluster)) -> usize {
    let (client, (stop, mut stopped)) = (cluster.client(), oneshot::channel());
    let writer = tokio::spawn(async move {
        let (mut count, mut is_last) = (0, false);
        while !is_last {
            is_last = stopped.try_recv() != Err(oneshot::error::TryRecvError::Empty);
            for key in 0..8 {
                let put = client.put(format!("key-{key}"), "").timeout(Duration::from_secs(30));
                put.await.expect("a put");
                count += 1;
            }
        }
        count
    });
    fault(cluster).await;
    stop.send(()).expect("the writer runs");
    writer.await.expect("the writer ends")
}

/// Checks that there are `count` events, each of which follows the one before it on its key.
pub async fn expect_writes(watcher: &mut Watcher, count: usize) {
    let mut revisions = BTreeMap::new();
    for event in watcher.take(count).await {
        if let Some(before) = revisions.insert(row(&event).key.clone(), row(&event).revision) {
            assert_eq!(event.previous.map(|it| it.revision), Some(before));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_survives_leader_kills_and_restarts() {
    let mut cluster = start(ClusterOptions::of(4, 1, &[])).await;
    let leader = cluster.leader(1).await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let mut watchers = watchers(&cluster, &others).await;
    let count = write_during(&mut cluster, async |cluster| _ = cluster.kill(leader)).await;
    for watcher in &mut watchers {
        expect_writes(watcher, count).await;
    }
    let count = write_during(&mut cluster, async |_| {}).await;
    cluster.kill_all();
    cluster.start_all().await;
    let until = cut(&cluster, others[0], "").await;
    for watcher in &mut watchers {
        watcher.request.until = until;
        watcher.resume(&cluster, leader).await;
        expect_writes(watcher, count).await;
        assert_eq!(watcher.end().await, None);
    }
}

/// The shards start on different nodes, so the first merge also moves one.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_watch_and_its_tokens_survive_moves_splits_and_merges() {
    let mut cluster = start(ClusterOptions::of(3, 2, &["--replicas=1"])).await;
    kvctl(&cluster, "balance off", 0);
    let (mut watchers, mut tokens) = (watchers(&cluster, &[1, 2, 3]).await, Vec::new());
    for order in ["merge 1", "split 3", "split 5", "merge 4"] {
        tokens.extend(watchers[..2].iter().map(|watcher| (watcher.request.clone(), 0)));
        let reshard =
            async |cluster: &mut Cluster| _ = kvctl(cluster, &format!("shard {order}"), 0);
        let count = write_during(&mut cluster, reshard).await;
        tokens.iter_mut().for_each(|(_, missed)| *missed += count);
        for watcher in &mut watchers {
            expect_writes(watcher, count).await;
        }
    }
    let until = cut(&cluster, 1, "").await;
    for (request, missed) in tokens {
        let mut watcher = Watcher::open(&cluster, 3, WatchRequest { until, ..request }).await;
        expect_writes(&mut watcher, missed).await;
        assert_eq!(watcher.end().await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_stale_replica_is_exchanged_and_an_isolated_node_ends_its_watches() {
    let options = ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(3, 1, &[]) };
    let cluster = start(options).await;
    let leader = cluster.leader(1).await;
    let (follower, client) = (leader % 3 + 1, cluster.client_of(&[leader]));
    let mut watcher = Watcher::open(&cluster, follower, WatchRequest::default()).await;
    for (from, to) in [(leader, follower), (follower, leader)] {
        cluster.links().set(from, to, quorate_harness::links::Link::Cut);
    }
    client.put("relayed", "").await.unwrap();
    assert_eq!(keys(&watcher.take(1).await), ["relayed"]);

    cluster.isolate(follower);
    assert_eq!(watcher.end().await.unwrap().reason(), Reason::NoLeader);
    client.put("missed", "").await.unwrap();
    watcher.resume(&cluster, leader).await;
    assert_eq!(keys(&watcher.take(1).await), ["missed"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_failed_shard_delays_only_ordered_watches() {
    let mut cluster = start(ClusterOptions::of(3, 2, &["--replicas=1"])).await;
    let (up, down) = (cluster.leader(1).await, cluster.leader(2).await);
    let mut watchers = watchers(&cluster, &[up]).await;
    cluster.kill(down);
    cluster.client_of(&[up]).put(key_in(1, 2, "key"), "").await.unwrap();
    let events = watchers[0].take(1).await;
    assert_eq!(watchers[1].next().await.unwrap(), Some(Vec::new()));
    cluster.start_node(down);
    assert_eq!(watchers[1].take(1).await, events);
}
