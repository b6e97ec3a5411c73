//! Command lines and readiness checks for a Quorate cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::api::cluster_client::ClusterClient;
use quorate_client::api::{GetStatusRequest, GetStatusResponse, ReplicaRole};
use quorate_client::{Client, ClientConfig};

use super::{ClusterSetup, NodeAddresses, READY_TIMEOUT, StoreKind, create_data_dir, run};
use crate::error::KvbenchError;
use crate::store::OperationError;

/// A node that takes longer to report its status counts as not ready.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const ETCD_KEYSPACE: &str = "etcd";

const SECRET_FILE: &str = "secret";

/// Creates the secret and each node's directory, and returns each node's binary and arguments.
///
/// Other settings keep their defaults.
pub(super) fn commands(
    kind: StoreKind,
    setup: &ClusterSetup,
    home: &Path,
    addresses: &[NodeAddresses],
) -> Result<Vec<(PathBuf, Vec<String>)>, KvbenchError> {
    run(&setup.kvnode, &["secret", "--out", &home.join(SECRET_FILE).display().to_string()])?;
    let all: Vec<String> = (1..)
        .zip(addresses)
        .map(|(id, at): (usize, _)| format!("{id}={}", at.advertised()))
        .collect();
    let founder = |node| command(kind, setup, home, node, ("initial-cluster", all.join(",")));
    (1..).zip(addresses).map(founder).collect()
}

/// Creates a node's directory, and returns its binary and arguments. `seeds` is the flag by which
/// it finds the cluster.
pub(super) fn command(
    kind: StoreKind,
    setup: &ClusterSetup,
    home: &Path,
    (id, at): (usize, &NodeAddresses),
    seeds: (&str, String),
) -> Result<(PathBuf, Vec<String>), KvbenchError> {
    let mut flags = vec![
        ("node-id", id.to_string()),
        ("data-dir", create_data_dir(home, id)?),
        ("listen", at.client.clone()),
        ("peer-listen", at.peer.clone()),
        ("advertise", at.advertised()),
        ("advertise-client", at.client.clone()),
        ("metrics-listen", at.metrics.clone()),
        seeds,
        ("secret-file", home.join(SECRET_FILE).display().to_string()),
        ("log-format", "text".to_owned()),
    ];
    flags.extend((setup.shards > 0).then(|| ("shards", setup.shards.to_string())));
    flags.extend(setup.log_store.iter().map(|store| ("log-store", store.clone())));
    flags.extend(setup.memory.map(|memory| ("memory", memory.to_owned())));
    if let Some(tls) = &at.tls {
        let files = [("cert", &tls.certificate), ("key", &tls.key), ("peer-ca", &tls.authority)];
        flags.extend(files.map(|(name, file)| (name, file.display().to_string())));
    }
    if kind == StoreKind::QuorateEtcd {
        flags.push(("etcd-listen", format!("{}={ETCD_KEYSPACE}", at.etcd)));
    }
    let mut first = vec!["start".to_owned(), "--exit-with-parent".to_owned()];
    // The addresses are not loopback, but only this process can reach them.
    first.extend(setup.namespaces.then(|| "--insecure".to_owned()));
    let flags = flags.into_iter().map(|(name, value)| format!("--{name}={value}"));
    Ok((setup.kvnode.clone(), first.into_iter().chain(flags).collect()))
}

/// Returns the index of a node that is not ready, and the reason; or `None` once all nodes are
/// ready and every shard has a leader.
pub(super) async fn find_unready(
    addresses: &[&NodeAddresses],
    shards: u32,
) -> Option<(usize, String)> {
    let mut led = BTreeSet::new();
    for (at, node) in addresses.iter().enumerate() {
        let Some(status) = status(node).await else {
            return Some((at, "does not respond".to_owned()));
        };
        if !status.ready {
            return Some((at, format!("is not ready: {}", status.detail)));
        }
        led.extend(led_by(&status));
    }
    // Include shard 0, the meta group.
    let missing = (0..=u64::from(shards)).find(|shard| !led.contains(shard))?;
    Some((0, format!("knows no leader of shard {missing}")))
}

/// Returns the index of a node that may lead more than its share of the shards, and the reason.
pub(super) async fn find_overloaded(
    addresses: &[&NodeAddresses],
    shards: u32,
) -> Option<(usize, String)> {
    let share = (shards as usize).div_ceil(addresses.len());
    for (at, node) in addresses.iter().enumerate() {
        let Some(status) = status(node).await else {
            return Some((at, "does not respond".to_owned()));
        };
        let led = led_by(&status).filter(|shard| *shard != 0).count();
        if led > share {
            return Some((at, format!("leads {led} shards instead of {share}")));
        }
    }
    None
}

/// Creates the keyspace of the etcd listeners, which gets the next shard id.
pub(super) async fn create_etcd_keyspace(node: &NodeAddresses) -> Result<(), KvbenchError> {
    let create = async {
        let client = Client::new(ClientConfig::new([&node.client])?.timeout(READY_TIMEOUT));
        client.create_etcd_keyspace(ETCD_KEYSPACE).await?;
        client.keyspace(ETCD_KEYSPACE).get("any").await?;
        Ok(())
    };
    let trial = "creating the etcd keyspace".to_owned();
    create.await.map_err(|OperationError(why)| KvbenchError::Trial { trial, why })
}

/// Whether a node leads a shard.
pub(super) async fn leads(addresses: &NodeAddresses, shard: u32) -> bool {
    let status = status(addresses).await.unwrap_or_default();
    led_by(&status).any(|led| led == u64::from(shard))
}

/// The shards that a node leads.
fn led_by(status: &GetStatusResponse) -> impl Iterator<Item = u64> {
    let led = status.replicas.iter().filter(|one| one.role() == ReplicaRole::Leader);
    led.map(|one| one.shard)
}

async fn status(node: &NodeAddresses) -> Option<GetStatusResponse> {
    let ask = async {
        let mut stub = ClusterClient::new(node.connect().await.ok()?);
        Some(stub.get_status(GetStatusRequest::default()).await.ok()?.into_inner())
    };
    tokio::time::timeout(STATUS_TIMEOUT, ask).await.ok()?
}
