//! Reads and writes in named keyspaces through every node, with plain gRPC.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::lane::Lane;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_proto::v1::{
    AppendRequest, CancelRequest, CreateKeyspaceRequest, GetRequest, ListPartition,
    OpenSessionRequest, Outcome, Partitioner, PutRequest, Reason, WriteSession,
};
use quorate_tests::raw::{failure, seen, within};
use quorate_tests::{Cluster, ClusterOptions};

fn keyspace(name: &str, partitioner: Partitioner) -> CreateKeyspaceRequest {
    let (name, partitioner) = (name.into(), partitioner.into());
    CreateKeyspaceRequest { name, partitioner, ..Default::default() }
}

fn put(keyspace: &str, key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), keyspace: keyspace.into(), ..Default::default() }
}

async fn open_session(cluster: &Cluster, keyspace: &str) -> WriteSession {
    let request = OpenSessionRequest { keyspace: keyspace.into(), ..Default::default() };
    let id = cluster.kv(1).open_session(request).await.expect("a session").into_inner().session_id;
    WriteSession { id, sequence: 1, ..Default::default() }
}

/// One of the four nodes has no replica of the meta group, and one has none of the shard.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_node_follows_a_keyspace_that_is_dropped_and_created_again() {
    let mut cluster = Cluster::start(ClusterOptions::of(4, 1, &[])).await;
    let client = cluster.client();
    let eu = ListPartition { name: "eu".into(), values: vec!["de".into()], placement: None };
    let users =
        CreateKeyspaceRequest { partitions: vec![eu], ..keyspace("users", Partitioner::List) };
    let all_reject = async |request: &PutRequest, reason| {
        for node in cluster.ids() {
            let status = cluster.kv(node).put(request.clone()).await.expect_err("rejected");
            assert_eq!(failure(&status).reason(), reason, "node {node}: {status}");
        }
    };

    client.create_keyspace(users.clone()).await.expect("created");
    let session = Some(open_session(&cluster, "users").await);
    let write = PutRequest { session, ..put("users", "de/1") };
    let mut token = None;
    for node in cluster.ids() {
        let response = cluster.kv(node).put(write.clone()).await.expect("written").into_inner();
        assert_eq!(response.replayed, token.is_some());
        token = response.token;
    }
    all_reject(&put("users", "jp/1"), Reason::NoPartition).await;

    client.drop_keyspace("users").await.expect("dropped");
    all_reject(&write, Reason::BadKeyspace).await;
    client.create_keyspace(users).await.expect("created again");
    all_reject(&write, Reason::BadToken).await;
    let (key, keyspace) = (write.key, write.keyspace);
    let get = GetRequest { key, keyspace, read: seen(token), ..Default::default() };
    for node in cluster.ids() {
        assert!(!cluster.kv(node).get(get.clone()).await.expect("read").into_inner().found);
    }

    // Without the meta group, no node can know that a keyspace does not exist.
    let meta = cluster.newest_map().await.expect("a map").meta_replicas;
    assert_eq!(meta.len(), 3);
    let killed = [meta[0].node_id, meta[1].node_id];
    cluster.kill_together(&killed);
    for node in cluster.ids().into_iter().filter(|node| !killed.contains(node)) {
        let request = within(Duration::from_secs(5), put("other", "k"));
        let failure = failure(&cluster.kv(node).put(request).await.expect_err("rejected"));
        assert_eq!((failure.reason(), failure.outcome()), (Reason::NoLeader, Outcome::NotApplied));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_that_missed_the_creation_of_a_keyspace_serves_it() {
    let cluster = Cluster::start(ClusterOptions::of(4, 1, &[])).await;
    let meta = cluster.newest_map().await.expect("a map").meta_replicas;
    let (voters, others): (Vec<_>, Vec<_>) =
        cluster.ids().into_iter().partition(|id| meta.iter().any(|it| it.node_id == *id));
    let mut kv = cluster.kv(others[0]);
    kv.put(put("", "k")).await.expect("connected");

    cluster.pause(others[0]);
    let create = within(Duration::from_secs(30), keyspace("logs", Partitioner::Range));
    KeyspacesClient::new(cluster.channel(voters[0]))
        .create_keyspace(create)
        .await
        .expect("created");
    cluster.client_of(&voters).keyspace("logs").put("k", "v").await.expect("written");
    cluster.resume(others[0]);
    let get = GetRequest { key: "k".into(), keyspace: "logs".into(), ..Default::default() };
    assert_eq!(kv.get(get).await.expect("read").into_inner().value, "v");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_keeps_its_key_at_every_node_and_after_a_restart() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let events = CreateKeyspaceRequest { lanes: 3, ..keyspace("events", Partitioner::RoundRobin) };
    cluster.client().create_keyspace(events).await.expect("created");
    let session = open_session(&cluster, "events").await;
    let append = |sequence| AppendRequest {
        keyspace: "events".into(),
        session: Some(WriteSession { sequence, ..session.clone() }),
        ..Default::default()
    };
    let mut keys = Vec::new();
    for sequence in 1..=3 {
        keys.push(cluster.kv(1).append(append(sequence)).await.expect("appended").into_inner().key);
    }
    let lanes: BTreeSet<_> = keys.iter().filter_map(|key| Some(Lane::of_key(key)?.0)).collect();
    assert_eq!(lanes, BTreeSet::from([0, 1, 2]));

    cluster.kill_all();
    cluster.start_all().await;
    for node in cluster.ids() {
        let mut kv = cluster.kv(node);
        for (key, sequence) in keys.iter().zip(1..) {
            let retry = kv.append(append(sequence)).await.expect("replayed").into_inner();
            assert_eq!((&retry.key, retry.replayed), (key, true));
            let (session_id, keyspace) = (session.id.clone(), "events".into());
            let cancel = CancelRequest { session_id, sequence, keyspace, ..Default::default() };
            assert_eq!(kv.cancel(cancel).await.expect("settled").into_inner().appended_key, key);
        }
    }
}
