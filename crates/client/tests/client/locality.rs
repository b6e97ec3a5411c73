//! Reads at the nearest replica, and at the keyspace's default level.

use quorate_client::Client;
use quorate_client::api::{MapReplicaRole, Partitioner, ReadLevel, Reason};
use quorate_fake_cluster::{FakeCluster, Step, failure};

use crate::config;

/// Node 1 leads. Node 3 is in the client's region, and node 4 is a read replica in its zone.
fn cluster() -> (FakeCluster, Client) {
    let fake = FakeCluster::start(4);
    let mut map = fake.map_of(1, 1);
    let places = [("eu", "b"), ("eu", "a"), ("us", "b"), ("us", "a")];
    for (node, (region, zone)) in map.nodes.iter_mut().zip(places) {
        node.labels.extend([("region".into(), region.into()), ("zone".into(), zone.into())]);
    }
    let reader = &mut map.shards[0].replicas[3];
    (reader.reader, reader.role) = (true, MapReplicaRole::Learner.into());
    fake.state().map = Some(map);
    let client = Client::new(config(&fake).locality([("region", "us"), ("zone", "a")]));
    (fake, client)
}

fn take_readers(fake: &FakeCluster) -> Vec<u64> {
    fake.state().reads.drain(..).map(|(node, _)| node).collect()
}

#[tokio::test]
async fn reads_that_need_no_leader_go_to_the_nearest_replica() {
    let (fake, client) = cluster();
    for level in [ReadLevel::Stale, ReadLevel::Session, ReadLevel::Linearizable] {
        client.get("k").level(level).await.unwrap();
    }
    client.scan().level(ReadLevel::Stale).count().await.unwrap();
    client.multi_get(["a", "b"]).level(ReadLevel::Stale).await;
    assert_eq!(take_readers(&fake), [4, 4, 1, 4, 4]);
}

#[tokio::test]
async fn a_read_falls_back_to_the_next_replica_or_to_the_leader() {
    let (fake, client) = cluster();
    for (reason, next) in [(Reason::Draining, 3), (Reason::TooStale, 1), (Reason::NoLeader, 1)] {
        fake.script(4, [Step::Refuse(reason)]);
        client.get("k").level(ReadLevel::Session).await.unwrap();
        assert_eq!(take_readers(&fake), [4, next], "{reason:?}");
    }
    fake.state().key_failures.insert("a".into(), [failure(Reason::TooStale)].into());
    assert!(client.multi_get(["a", "b"]).level(ReadLevel::Session).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn the_level_of_the_keyspace_applies_only_on_request() {
    let (fake, client) = cluster();
    fake.state()
        .create_keyspace("logs", Partitioner::Range)
        .settings
        .get_or_insert_default()
        .set_default_read(ReadLevel::Session);
    let logs = client.keyspace("logs");
    logs.get("a").await.unwrap();
    logs.get("a").keyspace_level().await.unwrap();
    client.get("a").keyspace_level().await.unwrap();
    let reads = fake.state().reads.clone();
    let asked: Vec<_> = reads.iter().map(|(node, read)| (*node, read.keyspace_default)).collect();
    assert_eq!(asked, [(1, false), (4, true), (1, true)]);
    logs.put("a", "").await.unwrap();
    logs.get("a").keyspace_level().await.unwrap();
    assert_eq!(fake.state().reads.pop().unwrap().1.token.unwrap().index_of(101), 1);
}
