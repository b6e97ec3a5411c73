//! Command lines and readiness checks for an etcd cluster.

use std::path::{Path, PathBuf};

use super::{ClusterSetup, NodeAddresses, create_data_dir};
use crate::error::KvbenchError;
use crate::http;

/// etcd's backend quota in bytes. A long run would exceed the default of 2 GiB, and raising it
/// costs nothing.
const QUOTA: u64 = 32 << 30;

/// Creates each node's directory and returns its binary and arguments.
///
/// Other settings keep etcd's defaults, including full durability and no automatic compaction.
pub(super) fn commands(
    setup: &ClusterSetup,
    home: &Path,
    addresses: &[NodeAddresses],
) -> Result<Vec<(PathBuf, Vec<String>)>, KvbenchError> {
    let missing = || KvbenchError::Usage("no etcd binary specified (--etcd)".to_owned());
    let program = setup.etcd.clone().ok_or_else(missing)?;
    let all: Vec<String> = (1..)
        .zip(addresses)
        .map(|(id, at): (usize, _)| format!("n{id}=http://{}", at.advertised()))
        .collect();
    let command = |(id, at): (usize, &NodeAddresses)| {
        let data = create_data_dir(home, id)?;
        let flags = [
            ("name", format!("n{id}")),
            ("data-dir", data),
            ("listen-client-urls", format!("http://{}", at.client)),
            ("advertise-client-urls", format!("http://{}", at.client)),
            ("listen-peer-urls", format!("http://{}", at.peer)),
            ("initial-advertise-peer-urls", format!("http://{}", at.advertised())),
            ("listen-metrics-urls", format!("http://{}", at.metrics)),
            ("initial-cluster", all.join(",")),
            ("initial-cluster-state", "new".to_owned()),
            ("initial-cluster-token", "kvbench".to_owned()),
            ("quota-backend-bytes", QUOTA.to_string()),
        ];
        let flags = flags.into_iter().map(|(name, value)| format!("--{name}={value}"));
        Ok((program.clone(), flags.collect()))
    };
    (1..).zip(addresses).map(command).collect()
}

/// Whether a node is the leader.
pub(super) async fn leads(addresses: &NodeAddresses) -> bool {
    let page = http::get(&addresses.metrics, "/metrics").await.unwrap_or_default();
    http::metric(&page, "etcd_server_is_leader") == Some(1.0)
}

/// Returns the index of a node that is not ready, and the reason. An etcd node is healthy when it
/// has a leader and can serve a linearizable read.
pub(super) async fn find_unready(addresses: &[&NodeAddresses]) -> Option<(usize, String)> {
    for (at, node) in addresses.iter().enumerate() {
        if let Err(error) = http::get(&node.metrics, "/health").await {
            return Some((at, format!("is not healthy: {error}")));
        }
    }
    None
}
