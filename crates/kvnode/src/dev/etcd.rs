//! `kvnode dev --etcd`: the addresses and the keyspace of the etcd API.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_node::Fatal;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_proto::v1::{CreateKeyspaceRequest, ListKeyspacesRequest};
use quorate_tls::Dialer;
use tonic::transport::Endpoint;

/// The keyspace that a dev cluster serves.
pub(super) const KEYSPACE: &str = "etcd";

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Parses the first node's address. As everything else in a dev cluster, it is only for loopback.
pub(super) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let text = text.replacen("localhost", &Ipv4Addr::LOCALHOST.to_string(), 1);
    let is_valid = |it: &SocketAddr| it.ip().is_loopback() && (1..=65_400).contains(&it.port());
    text.parse().ok().filter(is_valid).ok_or_else(|| {
        "expected a loopback address with a port from 1 to 65400, such as 127.0.0.1:2379; \
         `kvnode start --etcd-listen` serves other addresses"
            .to_owned()
    })
}

/// Returns the address of a node.
pub(super) fn address(first: SocketAddr, id: u16) -> SocketAddr {
    SocketAddr::new(first.ip(), first.port() + id - 1)
}

/// Checks that the ports of these nodes are free, and not among the cluster's `own` addresses.
pub(super) fn check_ports(
    first: Option<SocketAddr>,
    ids: RangeInclusive<u16>,
    own: &[SocketAddr],
) -> Result<(), Fatal> {
    for address in ids.filter_map(|id| Some(address(first?, id))) {
        if own.contains(&address) {
            return Err(Fatal::Usage(format!(
                "--etcd needs {address}, which the cluster uses itself; choose another port, such \
                 as 2379"
            )));
        }
        TcpListener::bind(address).map_err(|error| {
            Fatal::AddressTaken(format!(
                "cannot serve the etcd API on {address}: {error}; is etcd running? (--etcd needs \
                 one port for each node)"
            ))
        })?;
    }
    Ok(())
}

/// Creates the keyspace through a node unless it exists, and waits until it can be used.
///
/// # Errors
/// Another kind of keyspace has the name.
pub(super) async fn create_keyspace(dialer: &Dialer, node: SocketAddr) -> Result<(), String> {
    let attempt = || async {
        let endpoint = Endpoint::from_shared(format!("http://{node}")).ok()?;
        let mut client = KeyspacesClient::new(dialer.connect(&endpoint).await.ok()?);
        let name = KEYSPACE.to_owned();
        let create = CreateKeyspaceRequest { name: name.clone(), etcd: true, ..Default::default() };
        // The listing shows the result, also if an earlier run or attempt has created it.
        let _ = client.create_keyspace(create).await;
        let listed = client.list_keyspaces(ListKeyspacesRequest { name, ..Default::default() });
        let found = listed.await.ok()?.into_inner().keyspaces.pop()?;
        found.keyspace.filter(|_| !found.shards.iter().any(|shard| shard.is_creating()))
    };
    loop {
        match attempt().await {
            Some(keyspace) if keyspace.etcd => return Ok(()),
            Some(_) => {
                return Err(format!(
                    "the etcd API is not served, because the keyspace {KEYSPACE} was created \
                     without --etcd; drop it, or use --fresh"
                ));
            }
            None => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
