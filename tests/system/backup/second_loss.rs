//! The node on which a shard was recovered is lost before the shard has other replicas.

use quorate_client::api::{ReadLevel, Reason};
use quorate_harness::links::Link;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Network, until_async};

use super::backups::assert_mentions;
use super::support::{kvctl, kvctl_fails};
use crate::cluster::membership::{self, map_where, recover as recover_offline};
use crate::keyspaces::recovery::inspect;

async fn recover(cluster: &Cluster, lost: u64) {
    let command = format!("shard recover --stopped-for-good n{lost} --accept-loss");
    until_async("the recovery", TIMEOUT, || async {
        let output = cluster.kvctl(&Vec::from_iter(command.split(' ')));
        println!("{output:?}");
        let is_done = String::from_utf8_lossy(&output.stderr).contains("serves again");
        (output.status.success() && is_done).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_recovery_continues_from_a_kept_copy() {
    let options = ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(5, 1, &[]) };
    let mut cluster = Cluster::start(options).await;
    let placement = "--shards 1 --replicas 1 --place role=write --readers copy=y:2";
    for command in [
        "cluster set replicas 5",
        "node label 3 copy=y",
        "node label 4 copy=y",
        "node label 5 role=write",
        &format!("keyspace create one {placement}"),
        &format!("keyspace create votes --type counter {placement}"),
        "-k votes incr yes 5",
    ] {
        kvctl(&cluster, command);
    }
    cluster.settle().await.unwrap();
    let (one, value) = (cluster.client_of(&[1]).keyspace("one"), "v".repeat(4_096));
    one.put("old", value.clone()).await.unwrap();
    cluster.wait_converged().await;
    // Of equal logs, the one with the required label is chosen.
    cluster.kill(5);
    // If n5 led the meta group, the outcome of the first attempt can be unknown.
    membership::kvctl(&cluster, "node label 4 role=write", 0);
    // The new read replicas on n3 stay empty.
    cluster.links().set_all(&[(3, 4), (4, 3)], Link::Cut);
    recover(&cluster, 5).await;
    let lost = one.put("lost", "1").await.unwrap();
    let map = cluster.newest_map().await.unwrap();
    assert!(map.keyspace_shards.iter().all(|it| it.kept[0].node_id == 3), "{map:?}");

    cluster.kill_together(&[3, 4]);
    cluster.start_node(3);
    recover(&cluster, 4).await;

    assert_eq!(kvctl(&cluster, "-k one get old"), value);
    kvctl_fails(&cluster, "-k one get lost", 1);
    let session_read = one.get("lost").level(ReadLevel::Session).await;
    assert_eq!(session_read.unwrap_err().reason(), Some(Reason::TokenForeign));
    assert!(one.put("new", "1").await.unwrap().revision > lost.revision + (1 << 31));
    kvctl(&cluster, "-k votes incr yes");
    assert_eq!(kvctl(&cluster, "-k votes get yes --exact --timeout 60s"), "6");

    kvctl(&cluster, "node label 3 role=write");
    kvctl(&cluster, "node label 1 copy=y");
    kvctl(&cluster, "node label 2 copy=y");
    map_where(&cluster, "the copies go", |map| map.all_shards().all(|it| it.kept.is_empty())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_offline_recovery_keeps_copies_and_continues_from_them() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let value = "v".repeat(4_096);
    kvctl(&cluster, "keyspace create votes --type counter --shards 1");
    kvctl(&cluster, "-k votes incr yes 5 --copies 3");
    cluster.client().put("old", value.clone()).await.unwrap();
    cluster.wait_converged().await;
    cluster.kill_all();

    // Two nodes get no second voter.
    recover_offline(&cluster, &["apply", "--accept-loss"], &[1, 2], 0);
    (1..=2).for_each(|id| cluster.start_node(id));
    cluster.wait_ready().await;
    let lost = cluster.client().put("lost", "1").await.unwrap();
    let keeper = cluster.newest_map().await.unwrap().shards[0].kept[0].node_id;
    let status = String::from_utf8(cluster.kvctl(&["status"]).stdout).unwrap();
    assert_mentions(status, "from before a recovery stay on");
    cluster.kill_all();
    assert_mentions(inspect(&cluster, keeper, "--output=text"), "shards here: 1 (kept copy)");

    let plan = recover_offline(&cluster, &["apply", "--accept-loss"], &[keeper], 0);
    assert!(!plan.contains("all are"), "{plan}");
    cluster.start_node(keeper);
    map_where(&cluster, "the recovery", |map| map.all_shards().all(|it| it.recovery.is_none()))
        .await;
    assert_eq!(kvctl(&cluster, "get old"), value);
    assert!(cluster.client().put("new", "1").await.unwrap().revision > lost.revision + (1 << 31));
    assert_eq!(kvctl(&cluster, "-k votes get yes --exact --timeout 60s"), "5");
}
