//! One wrong clock where a shard's voters cannot outvote it.

#![cfg(feature = "full")]

use quorate_client::txn;

use super::*;
use crate::cluster::membership::{kvctl, says, start};

const HOUR_MS: i64 = 3_600_000;

/// Restarts all nodes but the third, and gives the first a wrong clock.
async fn restart_with_offset(cluster: &mut Cluster, offset_ms: i64) {
    cluster.kill_all();
    cluster.start_node_with(OFF, &["--clock-offset-ms", &offset_ms.to_string()]);
    let others = cluster.ids().into_iter().filter(|id| ![OFF, 3].contains(id));
    others.for_each(|id| cluster.start_node(id));
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_lasts_as_long_as_its_renewals_whatever_one_clock_shows() {
    let ttl = Duration::from_secs(3);
    // The offset at the grant, and afterwards.
    for (nodes, offsets) in [(1, [HOUR_MS, 0]), (3, [HOUR_MS; 2]), (3, [0, -HOUR_MS])] {
        let mut cluster = start(nodes, 2, &[]).await;
        restart_with_offset(&mut cluster, offsets[0]).await;
        let client = cluster.client();
        let lease = client.grant_lease(ttl).await.unwrap().id;
        for shard in [1, 2] {
            client.put(key_in(shard, 2, "key"), "v").lease(lease).await.unwrap();
        }
        restart_with_offset(&mut cluster, offsets[1]).await;
        let (started, mut renewed) = (Instant::now(), Instant::now());
        while started.elapsed() < 3 * ttl {
            renewed = Instant::now();
            kvctl(&cluster, &format!("lease keep-alive {lease} --once"), 0);
            tokio::time::sleep(ttl / 10).await;
        }
        until_async("the keys are deleted", TIMEOUT, || async {
            let is_found = async |shard| client.get(key_in(shard, 2, "key")).await.unwrap().found;
            (!is_found(1).await && !is_found(2).await).then_some(())
        })
        .await;
        assert!(renewed.elapsed() >= ttl, "{nodes} nodes, {offsets:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_and_cuts_continue_and_log_time_does_not_jump() {
    for (nodes, replicas, offset_ms) in [(3, 3, -HOUR_MS), (3, 3, HOUR_MS), (2, 1, HOUR_MS)] {
        let arguments = [&format!("--replicas={replicas}"), "--default-retention=10m"];
        let mut cluster = start(nodes, 2, &arguments).await;
        let (client, keys) = (cluster.client(), [1, 2].map(|shard| key_in(shard, 2, "key")));
        client.put(keys[0].clone(), "old").await.unwrap();
        let first = kvctl(&cluster, "cut", 0);
        let before = client.put(keys[1].clone(), "old").await.unwrap().log_time;

        restart_with_offset(&mut cluster, offset_ms).await;
        let (client, [a, b]) = (cluster.client(), keys.map(|key| txn::put(key, "new")));
        let time = client.txn().then(a).then(b).timeout(TIMEOUT).await.unwrap().log_time;
        assert!((time - before) >> 16 < 600_000, "{replicas} replicas, {offset_ms} ms");
        kvctl(&cluster, "cut --strict", 0);
        says(&cluster, "scan --snapshot", 0, "new");
        says(&cluster, &format!("scan --at {}", first.trim()), 0, "old");
    }
}
