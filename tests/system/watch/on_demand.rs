//! Watches and snapshot reads in keyspaces that set no retention.

use quorate_proto::v1::{Grant, Reason, Right, WatchRequest};
use quorate_tests::{Cluster, ClusterOptions};

use super::long_lived::RawWatch;
use super::watch_faults::{expect_writes, write_during};
use super::watcher::Watcher;
use crate::cluster::membership::kvctl;

#[tokio::test(flavor = "multi_thread")]
async fn a_fresh_read_starts_the_history_unless_it_is_turned_off() {
    let cluster = Cluster::start(ClusterOptions::of(1, 2, &[])).await;
    for (name, read) in [("a", "get k --snapshot"), ("b", "scan --snapshot"), ("c", "cut")] {
        kvctl(&cluster, &format!("keyspace create {name} --shards 2"), 0);
        let (client, read) = (cluster.client().keyspace(name), format!("-k {name} {read}"));
        let early = client.put("k", "early").await.unwrap().log_time;
        let refusal = async || client.get("k").at(early).await.unwrap_err();
        assert_eq!(refusal().await.reason(), Some(Reason::NotRecording));

        kvctl(&cluster, &read, 0);
        let time = client.put("k", "old").await.unwrap().log_time;
        client.delete("k").await.unwrap();
        assert_eq!(client.get("k").at(time).await.unwrap().value, "old");
        let message = refusal().await.to_string();
        assert!(
            message.contains("Z is compacted") && message.contains("starts at 20"),
            "{message}"
        );
        assert_eq!(client.describe_keyspace(name).await.unwrap().keyspace.unwrap().holds, []);

        let mut watch = client.watch().await.unwrap();
        kvctl(&cluster, &format!("keyspace alter {name} --retention 0"), 0);
        assert_eq!(watch.next().await.unwrap_err().reason(), Some(Reason::NotRecording));
        kvctl(&cluster, &read, 5);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_rights_of_a_watcher_suffice() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 2, &[]));
    cluster.secure();
    cluster.start_all().await;
    let grants = [Right::Read, Right::Watch].map(|right| Grant::of_prefix(right, b"a/"));
    cluster.add_user("ada", grants.into()).await;
    cluster.enable_auth().await;
    let ada =
        Cluster::channel_to(&cluster.endpoint(1), Some(&cluster.certificates().of_user("ada")));
    for (prefix, is_allowed) in [("b/", false), ("a/", true)] {
        let request = WatchRequest { prefix: prefix.into(), ..Default::default() };
        assert_eq!(RawWatch::open(&ada, request).await.is_ok(), is_allowed);
        let status = cluster.client().describe_keyspace("default").await.unwrap();
        assert_eq!(status.keyspace.unwrap().records_changes(), is_allowed);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_watch_survives_a_merge_a_split_and_the_loss_of_its_node() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    let node = cluster.leader(0).await;
    let request = WatchRequest { previous: true, ..Default::default() };
    let mut watcher = Watcher::open(&cluster, node, request).await;
    for order in ["shard merge 1", "shard split 3"] {
        let count = write_during(&mut cluster, async |cluster| _ = kvctl(cluster, order, 0)).await;
        expect_writes(&mut watcher, count).await;
    }
    let count = write_during(&mut cluster, async |cluster| _ = cluster.kill(node)).await;
    cluster.kill_all();
    cluster.start_all().await;
    watcher.resume(&cluster, node % 3 + 1).await;
    expect_writes(&mut watcher, count).await;
}
