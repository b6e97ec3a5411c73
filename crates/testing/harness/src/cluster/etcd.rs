//! The nodes' listeners for the etcd API.

use std::net::SocketAddr;

use super::{Cluster, Network};
use crate::ports::{Port, lease};

/// A node's listener for one keyspace.
#[derive(Debug)]
pub(super) struct EtcdListener {
    keyspace: String,
    port: Port,
    /// The port, or that of its proxy.
    linked: Port,
}

impl EtcdListener {
    pub(super) fn arguments(&self) -> [String; 2] {
        ["--etcd-listen".to_owned(), format!("{}={}", self.port.address(), self.keyspace)]
    }
}

impl Cluster {
    /// Makes the current nodes serve a keyspace through the etcd API from their next start.
    ///
    /// # Panics
    /// If the cluster uses network namespaces.
    pub fn serve_etcd(&mut self, keyspace: &str) {
        assert_ne!(self.options.network, Network::Namespaces, "etcd listeners need loopback");
        let address = |port: &Port| port.address().parse::<SocketAddr>().expect("an address");
        for node in &mut self.nodes {
            let [port, mut linked] = lease(2).try_into().expect("two were leased");
            if self.options.network == Network::Proxies {
                let proxy = self.links.forward_clients(address(&linked), node.id, address(&port));
                proxy.expect("the leased port is free");
            } else {
                linked = port.clone();
            }
            node.etcd.push(EtcdListener { keyspace: keyspace.to_owned(), port, linked });
        }
    }

    /// The address of a node's etcd listener for a keyspace.
    ///
    /// # Panics
    /// If it has none.
    #[must_use]
    pub fn etcd_endpoint(&self, keyspace: &str, id: u64) -> String {
        let found = self.node(id).etcd.iter().find(|it| it.keyspace == keyspace);
        found.expect("the node serves the keyspace").port.address()
    }

    /// The addresses of all etcd listeners that are subject to network faults.
    pub(crate) fn linked_etcd_endpoints(&self) -> Vec<String> {
        self.nodes.iter().flat_map(|node| &node.etcd).map(|it| it.linked.address()).collect()
    }
}
