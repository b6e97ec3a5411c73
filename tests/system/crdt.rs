//! CRDT keyspaces.

mod access;
mod calm;
mod dev;
mod durability;
pub(crate) mod errors;
mod links;
pub(crate) mod operations;
mod replication;

use quorate_harness::links::Link;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::crdt_client::CrdtClient;
use quorate_proto::v1::{
    CrdtChange, Failure, JournalStatus, ReadRequest, ReadResponse, UpdateRequest, UpdateResponse,
    WriterState,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, failure, within};
use quorate_tests::{Cluster, ClusterOptions, Network, until_async};
use tonic::transport::Channel;

use crate::cluster::membership::kvctl;

/// Starts a cluster whose links can be cut.
pub async fn start(nodes: u64, flags: &[&str]) -> Cluster {
    let options = ClusterOptions::of(nodes, 1, flags);
    Cluster::start(ClusterOptions { network: Network::Proxies, ..options }).await
}

/// Creates a keyspace of one shard, and waits until its writers know each other.
pub async fn create(cluster: &Cluster, name: &str, flags: &str) {
    kvctl(cluster, &format!("keyspace create {name} --shards 1 {flags}"), 0);
    let map = cluster.newest_map().await.expect("the map");
    let shard = map.keyspace_shards.last().expect("the new shard");
    let is_open = |journal: &JournalStatus| {
        (journal.shard, journal.state()) == (shard.id, WriterState::Open)
            && journal.writer_nodes.len() >= shard.replicas.len()
    };
    for replica in &shard.replicas {
        until_async("the writer is open", TIMEOUT, || async {
            journals(cluster, replica.node_id).await.into_iter().find(is_open)
        })
        .await;
    }
}

/// Cuts the links between nodes of different groups.
pub fn partition(cluster: &Cluster, groups: &[&[u64]]) {
    for from in cluster.ids() {
        for to in cluster.ids().into_iter().filter(|to| *to != from) {
            if !groups.iter().any(|group| group.contains(&from) && group.contains(&to)) {
                cluster.links().set(from, to, Link::Cut);
            }
        }
    }
}

async fn journals(cluster: &Cluster, node: u64) -> Vec<JournalStatus> {
    until_async("the node's status", TIMEOUT, || cluster.status(node)).await.journals
}

pub fn stub(cluster: &Cluster, node: u64) -> CrdtClient<Channel> {
    CrdtClient::new(cluster.channel(node))
}

fn change(member: &str, action: Action) -> CrdtChange {
    CrdtChange { member: member.to_owned().into(), action: Some(action), ..CrdtChange::default() }
}

fn increment(amount: i64) -> CrdtChange {
    change("", Action::Increment(amount))
}

fn add(member: &str) -> CrdtChange {
    change(member, Action::Add(true))
}

fn remove(member: &str) -> CrdtChange {
    change(member, Action::Remove(true))
}

async fn update(
    cluster: &Cluster,
    node: u64,
    keyspace: &str,
    key: &str,
    change: CrdtChange,
) -> Result<UpdateResponse, Failure> {
    let (keyspace, key) = (keyspace.into(), key.to_owned().into());
    let request = UpdateRequest { keyspace, key, changes: vec![change], ..Default::default() };
    let response = stub(cluster, node).update(within(RPC_TIMEOUT, request)).await;
    response.map(tonic::Response::into_inner).map_err(|status| failure(&status))
}

async fn read(
    cluster: &Cluster,
    node: u64,
    keyspace: &str,
    key: &str,
) -> Result<ReadResponse, Failure> {
    let (keyspace, key) = (keyspace.into(), key.to_owned().into());
    let request = ReadRequest { keyspace, key, ..ReadRequest::default() };
    let response = stub(cluster, node).read(within(RPC_TIMEOUT, request)).await;
    response.map(tonic::Response::into_inner).map_err(|status| failure(&status))
}

async fn wait_for_count(cluster: &Cluster, node: u64, keyspace: &str, key: &str, count: i64) {
    until_async(&format!("node {node} counts {count}"), TIMEOUT, || async {
        // A node that has just started may not be listening yet.
        cluster.status(node).await?;
        let counter = read(cluster, node, keyspace, key).await.ok()?.value?.counter?;
        (counter.value == Some(count)).then_some(())
    })
    .await;
}
mod commands;
