//! Access to the nodes through gRPC, `kvctl` and HTTP.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use quorate_client::Client;
use quorate_proto::v1::kv_client::KvClient;
use quorate_testkit::http;
use tonic::transport::Channel;

use super::{Certificates, Cluster};
use crate::binaries;
use crate::clients::{RPC_TIMEOUT, config};

impl Cluster {
    /// The client addresses of all nodes, separated by commas.
    #[must_use]
    pub fn endpoints(&self) -> String {
        let addresses: Vec<String> = self.ids().into_iter().map(|id| self.endpoint(id)).collect();
        addresses.join(",")
    }

    /// The client address of one node.
    #[must_use]
    pub fn endpoint(&self, id: u64) -> String {
        let ports = &self.node(id).ports;
        ports.direct(&ports.client)
    }

    /// The client address that is subject to network faults, unlike [`Cluster::endpoint`].
    #[must_use]
    pub fn linked_endpoint(&self, id: u64) -> String {
        let ports = &self.node(id).ports;
        ports.linked(&ports.advertised_client)
    }

    /// The address of a node's metrics listener.
    #[must_use]
    pub fn metrics_address(&self, id: u64) -> String {
        let ports = &self.node(id).ports;
        ports.direct(&ports.metrics)
    }

    /// A client that knows all nodes.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client_of(&self.ids())
    }

    /// A raw channel to one node, without routing or retries.
    #[must_use]
    pub fn channel(&self, id: u64) -> Channel {
        Self::channel_to(&self.endpoint(id), self.admin().as_ref())
    }

    /// Runs kvctl against all nodes.
    #[must_use]
    pub fn kvctl(&self, arguments: &[&str]) -> Output {
        self.kvctl_with_input(arguments, b"")
    }

    /// Runs kvctl against all nodes, with this standard input.
    #[must_use]
    pub fn kvctl_with_input(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut process = Command::new(binaries::path("kvctl"))
            .args(["--endpoints", &self.endpoints()])
            .args(self.admin().iter().flat_map(Certificates::flags))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("kvctl starts");
        let mut stdin = process.stdin.take().expect("its input is a pipe");
        // A command that does not read its input closes it.
        let _ = stdin.write_all(input);
        drop(stdin);
        process.wait_with_output().expect("kvctl ends")
    }

    /// A raw `Kv` client for one node.
    #[must_use]
    pub fn kv(&self, id: u64) -> KvClient<Channel> {
        KvClient::new(self.channel(id))
    }

    /// A client that knows only these nodes. It reads keyspaces that have become standbys.
    #[must_use]
    pub fn client_of(&self, ids: &[u64]) -> Client {
        let endpoints: Vec<_> = ids.iter().map(|id| self.endpoint(*id)).collect();
        let client = Client::new(config(&endpoints, self.admin().as_ref()));
        client.accept_standbys();
        client
    }

    /// Fetches a path from a node's metrics listener, and returns the status code and body.
    #[must_use]
    pub fn page(&self, id: u64, path: &str) -> (u16, String) {
        http::get(&self.metrics_address(id), path, RPC_TIMEOUT).expect("the listener responds")
    }

    /// Whether a node passes the probe that load balancers use.
    #[must_use]
    pub fn is_serving(&self, id: u64) -> bool {
        http::get(&self.metrics_address(id), "/servingz", RPC_TIMEOUT).is_ok_and(|it| it.0 == 200)
    }

    /// The value of a metric without labels.
    #[must_use]
    pub fn metric(&self, id: u64, name: &str) -> f64 {
        self.find_metric(id, name).unwrap_or_else(|| panic!("node {id} has no metric {name}"))
    }

    /// Like [`Self::metric`], for a series that may not exist yet.
    #[must_use]
    pub fn find_metric(&self, id: u64, name: &str) -> Option<f64> {
        let (code, text) = self.page(id, "/metrics");
        assert_eq!(code, 200);
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|value| value.trim().parse().ok())
    }
}
