//! Command lines and readiness checks for an etcd cluster.

use std::path::{Path, PathBuf};

use super::{ClusterSetup, NodeAddresses, create_data_dir, run};
use crate::error::KvbenchError;
use crate::http;

/// etcd's backend quota in bytes. A long run would exceed the default of 2 GiB, and raising it
/// costs nothing.
const QUOTA: u64 = 32 << 30;

/// Moves etcd's HTTP API to another port. Without it, gRPC with TLS goes through Go's slower HTTP
/// server. etcd has the flag since 3.5.8, and recommends it for production.
const HTTP_FLAG: &str = "listen-client-http-urls";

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
    let scheme = if setup.secure { "https" } else { "http" };
    let has_http_port = setup.secure && run(&program, &["--help"])?.contains(HTTP_FLAG);
    let all: Vec<String> = (1..)
        .zip(addresses)
        .map(|(id, at): (usize, _)| format!("n{id}={scheme}://{}", at.advertised()))
        .collect();
    let command = |(id, at): (usize, &NodeAddresses)| {
        let data = create_data_dir(home, id)?;
        let mut flags = vec![
            ("name", format!("n{id}")),
            ("data-dir", data),
            ("listen-client-urls", format!("{scheme}://{}", at.client)),
            ("advertise-client-urls", format!("{scheme}://{}", at.client)),
            ("listen-peer-urls", format!("{scheme}://{}", at.peer)),
            ("initial-advertise-peer-urls", format!("{scheme}://{}", at.advertised())),
            ("listen-metrics-urls", format!("http://{}", at.metrics)),
            ("initial-cluster", all.join(",")),
            ("initial-cluster-state", "new".to_owned()),
            ("initial-cluster-token", "kvbench".to_owned()),
            ("quota-backend-bytes", QUOTA.to_string()),
        ];
        if let Some(tls) = &at.tls {
            let files = [
                ("cert-file", &tls.certificate),
                ("key-file", &tls.key),
                ("peer-cert-file", &tls.certificate),
                ("peer-key-file", &tls.key),
                ("peer-trusted-ca-file", &tls.authority),
            ];
            flags.extend(files.map(|(name, file)| (name, file.display().to_string())));
            flags.push(("peer-client-cert-auth", "true".to_owned()));
        }
        flags.extend(has_http_port.then(|| (HTTP_FLAG, format!("https://{}", at.etcd))));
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
