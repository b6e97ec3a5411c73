//! Tests of the client against scripted nodes.
#![allow(clippy::unwrap_used)]

mod ack_levels;
mod crdt;
mod deprecated;
mod keyspaces;
mod leases;
mod locality;
mod multi_get;
mod outcomes;
mod pipelined;
mod routing;
mod scans;
mod sessions;
mod snapshots;
mod transactions;
mod watches;

use quorate_client::{Client, ClientConfig};
use quorate_fake_cluster::FakeCluster;

/// A configuration with every node of the cluster as an endpoint.
fn config(fake: &FakeCluster) -> ClientConfig {
    ClientConfig::new(&fake.addresses).unwrap()
}

/// A connected client.
async fn client(fake: &FakeCluster) -> Client {
    Client::connect(config(fake)).await.unwrap()
}
