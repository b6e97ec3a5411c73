//! Planned downtime of a node.

use std::time::{Duration, Instant};

use quorate_proto::v1::{ClusterMap, MemberState};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::fill;
use quorate_tests::{Cluster, Exit, until, until_async};

use super::gossip::{all_see, is};
use super::membership::{holders, is_whole, kvctl, map_where, says, start, will_say};

fn will_measure(cluster: &Cluster, id: u64, series: &str, value: f64) {
    until(series, TIMEOUT, || (cluster.find_metric(id, series) == Some(value)).then_some(()));
}

async fn will_lead(cluster: &Cluster, id: u64) {
    until_async("the node leads a group", 3 * TIMEOUT, || async {
        cluster.leaders().await.values().any(|leader| *leader == id).then_some(())
    })
    .await;
}

/// Returns the map once n4 has replicas and balancing has ended.
async fn balanced(cluster: &Cluster) -> ClusterMap {
    kvctl(cluster, "balance now", 0);
    says(cluster, "moves --wait", 0, "nothing moves");
    map_where(cluster, "a replica on n4", |map| holders(map).contains(&4)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_nodes_at_a_time_gives_up_its_leaders() {
    let cluster = start(3, 3, &[]).await;
    cluster.wait_converged().await;
    let id = cluster.leader(0).await;
    let other = id % 3 + 1;
    kvctl(&cluster, &format!("transfer 1 {id}"), 0);
    says(&cluster, &format!("node maintain {id} --for 8d"), 2, "1 s to 7 days");
    kvctl(&cluster, "keyspace create strict --shards 1 --ack all", 0);
    says(&cluster, &format!("node maintain {id} --for 45m --dry-run"), 0, "writes fail in strict");
    kvctl(&cluster, "keyspace drop strict --yes", 0);
    says(&cluster, &format!("node maintain {id} --for 45m"), 0, "can be stopped");
    assert!(cluster.leaders().await.values().all(|leader| *leader != id));
    says(&cluster, "status --output table", 0, &format!("n{id} is in maintenance until"));
    let series = format!("quorate_node_maintenance{{peer=\"{id}\"}}");
    will_measure(&cluster, other, &series, 1.0);
    will_measure(&cluster, id, &format!("quorate_node_info{{peer=\"{id}\"}}"), 1.0);

    let second = format!("node maintain {other} --for 45m --dry-run");
    says(&cluster, &second, 5, &format!("no majority: n{id} is in maintenance"));
    says(&cluster, &format!("node maintain {id} --end"), 0, "has ended");
    kvctl(&cluster, &second, 0);
    will_measure(&cluster, other, &series, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_stop_for_longer_than_the_repair_delay_copies_nothing() {
    let mut cluster = start(4, 8, &["--repair-after=1s"]).await;
    // Every copy is a new replica, and so takes an id.
    let first_id = balanced(&cluster).await.next_replica_id;
    kvctl(&cluster, "node maintain 4 --for 45m", 0);
    assert_eq!(cluster.stop(4), Exit::Code(0));
    all_see(&cluster, "the departure", is(4, MemberState::Left)).await;
    // Without the maintenance, the delay and a round of the scheduler would fit in this time.
    let stopped = Instant::now();
    while stopped.elapsed() < Duration::from_secs(5) {
        fill(&cluster.client(), "during", 20).await;
        says(&cluster, "moves", 0, "nothing moves");
    }
    says(&cluster, "nodes", 0, "maintenance");

    cluster.start_all().await;
    says(&cluster, "node maintain 4 --end", 0, "has ended");
    will_lead(&cluster, 4).await;
    is_whole(&cluster).await;
    assert_eq!(balanced(&cluster).await.next_replica_id - first_id, 0, "copies");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_repair_begins_when_the_maintenance_expires() {
    let mut cluster = start(4, 4, &["--repair-after=1s"]).await;
    balanced(&cluster).await;
    kvctl(&cluster, "node maintain 4 --for 45m", 0);
    cluster.kill(4);
    kvctl(&cluster, "node maintain 4 --for 2s", 0);
    will_say(&cluster, "events", "the maintenance of n4 has expired");
    map_where(&cluster, "the repair", |map| holders(map) == [1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_second_failure_ends_the_wait() {
    let mut cluster = start(6, 1, &["--repair-after=0ms"]).await;
    kvctl(&cluster, "cluster set replicas 5", 0);
    says(&cluster, "moves --wait", 0, "nothing moves");
    let voters = holders(&map_where(&cluster, "five voters", |it| holders(it).len() == 5).await);
    kvctl(&cluster, &format!("node maintain {} --for 45m", voters[0]), 0);
    cluster.kill(voters[0]);
    // Longer than gossip takes, so that the second node is not yet due for its own repair.
    kvctl(&cluster, "cluster set repair-after 15s", 0);
    let killed = Instant::now();
    while killed.elapsed() < Duration::from_secs(15) {
        fill(&cluster.client(), "during", 20).await;
        says(&cluster, "moves", 0, "nothing moves");
    }
    cluster.kill(voters[1]);
    all_see(&cluster, "the failure", is(voters[1], MemberState::Down)).await;
    map_where(&cluster, "the repair", |map| !holders(map).contains(&voters[0])).await;
}
