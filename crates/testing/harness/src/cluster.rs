//! A local cluster of `kvnode` processes that tests can start, stop, pause, partition and inspect.

mod access;
mod etcd;
mod gray;
mod journals;
mod members;
mod secure;
mod status;
mod transactions;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use quorate_testkit::process::{Process, process_state};
use quorate_testkit::slots::{self, Slots};
use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::binaries;
use crate::links::{CLIENTS, Link, Links};
use crate::logs::LogWatch;
use crate::namespaces::{Namespaces, NodeAddresses};
use crate::ports::{Port, lease};
use crate::slow_disk::SlowDisk;
use crate::wait::until;

pub use crate::clients::RPC_TIMEOUT;
pub use crate::wait::TIMEOUT;
pub use quorate_testkit::process::Exit;
pub use secure::{ADMIN, Certificates};
pub(crate) use status::leaders;

/// How peers and clients reach the nodes of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Network {
    /// Directly over loopback, which rules out network faults.
    #[default]
    Direct,
    /// Through a proxy for each listener.
    Proxies,
    /// Through [network namespaces](crate::namespaces).
    Namespaces,
}

/// The configuration of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The number of nodes.
    pub nodes: u64,
    /// The number of shards.
    pub shards: u32,
    /// How peers and clients reach the nodes.
    pub network: Network,
    /// Extra `kvnode start` arguments for all nodes.
    pub arguments: Vec<String>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self { nodes: 3, shards: 8, network: Network::Direct, arguments: Vec::new() }
    }
}

impl ClusterOptions {
    /// Creates options with extra `kvnode start` arguments for all nodes.
    #[must_use]
    pub fn of(nodes: u64, shards: u32, arguments: &[&str]) -> Self {
        let arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
        Self { nodes, shards, arguments, ..Self::default() }
    }
}

/// The ports of a node.
#[derive(Debug)]
pub struct NodePorts {
    client: Port,
    /// The client port, or that of its proxy.
    advertised_client: Port,
    peer: Port,
    /// The peer port, or that of its proxy.
    advertised: Port,
    metrics: Port,
    home: NodeAddresses,
}

impl NodePorts {
    /// Leases ports that no other node has.
    #[must_use]
    pub fn lease() -> Self {
        let [client, peer, metrics] = lease(3).try_into().expect("three were leased");
        let (advertised_client, advertised) = (client.clone(), peer.clone());
        Self {
            client,
            advertised_client,
            peer,
            advertised,
            metrics,
            home: NodeAddresses::default(),
        }
    }

    /// Returns the bind address of a port.
    fn listen(&self, port: &Port) -> String {
        at(self.home.listen, port)
    }

    /// Returns the address of a port that is subject to network faults.
    fn linked(&self, port: &Port) -> String {
        at(self.home.linked, port)
    }

    /// Returns the address of a port that bypasses network faults.
    fn direct(&self, port: &Port) -> String {
        at(self.home.direct, port)
    }
}

/// A node's directory, ports and process.
#[derive(Debug)]
pub struct Node {
    /// The node id.
    pub id: u64,
    /// The data directory.
    pub data: PathBuf,
    log: PathBuf,
    ports: NodePorts,
    etcd: Vec<etcd::EtcdListener>,
    /// Overrides the `kvnode` binary.
    program: Option<PathBuf>,
    /// Extra environment variables.
    environment: Vec<(String, String)>,
    process: Option<Process>,
    /// The channel for status requests.
    status_channel: OnceLock<Channel>,
}

/// A cluster of node processes, which are killed on drop.
#[derive(Debug)]
pub struct Cluster {
    options: ClusterOptions,
    nodes: Vec<Node>,
    /// Removed nodes. Their ports stay leased, because peers may still dial them.
    forgotten: Vec<Node>,
    /// The highest node id assigned so far.
    last_id: u64,
    /// Whether the nodes have names and find each other with `--discover`.
    discovers: bool,
    links: Links,
    slow_disks: BTreeMap<u64, SlowDisk>,
    certificates: Option<Certificates>,
    directory: TempDir,
    slots: Slots,
}

impl Cluster {
    /// Starts all nodes, and waits until every shard is served everywhere.
    pub async fn start(options: ClusterOptions) -> Cluster {
        let mut cluster = Cluster::prepare(options);
        cluster.start_all().await;
        cluster
    }

    /// Leases ports and creates the cluster's directory, without starting a node. In a test, it
    /// first waits for [slots].
    #[must_use]
    pub fn prepare(options: ClusterOptions) -> Cluster {
        let slots = slots::lease(options.nodes as usize);
        let directory = tempfile::Builder::new().prefix("quorate-test-").tempdir();
        let directory = directory.expect("a directory for the cluster");
        let (nodes, links): (Vec<Node>, Links) = match options.network {
            Network::Namespaces => in_namespaces(&options, directory.path()),
            _ => {
                let links = Links::new();
                let node = |id| node(id, directory.path(), &options, &links);
                ((1..=options.nodes).map(node).collect(), links)
            }
        };
        let cluster = Cluster {
            forgotten: Vec::new(),
            last_id: options.nodes,
            discovers: false,
            options,
            nodes,
            links,
            slow_disks: BTreeMap::new(),
            certificates: None,
            directory,
            slots,
        };
        make_secret(&cluster.secret_file());
        cluster
    }

    /// The ids of all nodes.
    #[must_use]
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// Returns a node by id.
    #[must_use]
    pub fn node(&self, id: u64) -> &Node {
        self.nodes.iter().find(|node| node.id == id).expect("the node is one of this cluster")
    }

    fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id == id).expect("the node is one of this cluster")
    }

    /// Sets the data directory of a node that has never been started.
    pub fn set_data_dir(&mut self, id: u64, data: PathBuf) {
        let node = self.node_mut(id);
        assert!(!node.log.exists(), "node {id} was started already");
        node.data = data;
    }

    /// Sets the binary for a node's next start. `None` selects the one under test.
    pub fn set_binary(&mut self, id: u64, kvnode: Option<PathBuf>) {
        self.node_mut(id).program = kvnode;
    }

    /// Returns the binary set by [`Cluster::set_binary`].
    #[must_use]
    pub fn binary(&self, id: u64) -> Option<&Path> {
        self.node(id).program.as_deref()
    }

    /// Adds an environment variable for a node's future starts.
    pub fn set_env(&mut self, id: u64, name: &str, value: impl Into<String>) {
        self.node_mut(id).environment.push((name.to_owned(), value.into()));
    }

    /// Returns the network links.
    ///
    /// # Panics
    /// If the cluster uses [`Network::Direct`].
    #[must_use]
    pub fn links(&self) -> &Links {
        let network = self.options.network;
        assert!(network != Network::Direct, "the cluster was made without links");
        &self.links
    }

    /// Moves a stopped node to other ports, and returns the old ones. Nodes started later get the
    /// new addresses in their flags.
    pub fn move_to(&mut self, id: u64, ports: NodePorts) -> NodePorts {
        let is_free = self.options.network == Network::Direct;
        assert!(!self.is_running(id) && is_free, "node {id} cannot be moved");
        let node = self.node_mut(id);
        node.status_channel = OnceLock::new();
        std::mem::replace(&mut node.ports, ports)
    }

    /// How peers and clients reach the nodes.
    #[must_use]
    pub fn network(&self) -> Network {
        self.options.network
    }

    /// Returns the cluster's temporary directory, which tests may also use.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path of the shared secret for peer authentication.
    #[must_use]
    pub fn secret_file(&self) -> PathBuf {
        self.directory.path().join("secret")
    }

    /// Returns a node's peer address, bypassing its proxy.
    #[must_use]
    pub fn peer_address(&self, id: u64) -> String {
        let ports = &self.node(id).ports;
        ports.direct(&ports.peer)
    }

    /// The arguments with which a node is started.
    #[must_use]
    pub fn arguments(&self, id: u64) -> Vec<String> {
        let Node { data, ports, etcd, .. } = self.node(id);
        let mut arguments: Vec<String> = [
            self.identity(id),
            ("--data-dir", data.display().to_string()),
            ("--listen", ports.listen(&ports.client)),
            ("--peer-listen", ports.listen(&ports.peer)),
            ("--advertise", ports.linked(&ports.advertised)),
            ("--advertise-client", ports.linked(&ports.advertised_client)),
            ("--metrics-listen", ports.listen(&ports.metrics)),
            self.seeds(),
            ("--secret-file", self.secret_file().display().to_string()),
            ("--shards", self.options.shards.to_string()),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .collect();
        if ports.home != NodeAddresses::default() {
            // The node binds a non-loopback address, but only the harness can reach its network.
            arguments.push("--insecure".to_owned());
        }
        arguments.extend(etcd.iter().flat_map(etcd::EtcdListener::arguments));
        arguments.extend(self.certificates.iter().flat_map(|it| it.arguments(id)));
        arguments.extend(self.options.arguments.iter().cloned());
        arguments
    }

    /// Starts a stopped node. `more` holds pairs of flag and value that override the defaults.
    pub fn start_node_with(&mut self, id: u64, more: &[&str]) {
        let mut arguments = self.arguments(id);
        for flag in more.iter().step_by(2) {
            if let Some(at) = arguments.iter().position(|usual| usual == flag) {
                arguments.drain(at..at + 2);
            }
        }
        let namespace = self.links.namespace(id);
        let node = self.node_mut(id);
        assert!(node.process.is_none(), "node {id} is already running");
        let log = File::options().create(true).append(true).open(&node.log).expect("a log file");
        let kvnode = node.program.clone().unwrap_or_else(|| binaries::path("kvnode"));
        let mut command = match namespace {
            // `nsenter` execs the node, so the process id is the node's.
            Some(file) => {
                let mut enter = Command::new("nsenter");
                enter.arg(format!("--net={}", file.display())).arg(kvnode);
                enter
            }
            None => Command::new(kvnode),
        };
        command
            .arg("start")
            .args(arguments)
            .args(more)
            .envs(node.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log file is open"))
            .stderr(log);
        let process = Process::spawn(&mut command).expect("kvnode starts");
        let pid = process.id();
        node.process = Some(process);
        self.links.set_process(id, pid);
    }

    /// Starts a stopped node.
    pub fn start_node(&mut self, id: u64) {
        self.start_node_with(id, &[]);
    }

    /// The process id of a running node.
    #[must_use]
    pub fn pid(&self, id: u64) -> u32 {
        self.node(id).process.as_ref().expect("the node runs").id()
    }

    /// Whether the node's process has been started and not yet reaped.
    #[must_use]
    pub fn is_running(&self, id: u64) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.process.is_some())
    }

    /// Whether the node's process has exited. [`Cluster::wait_exit`] returns its status.
    #[must_use]
    pub fn has_exited(&self, id: u64) -> bool {
        process_state(self.pid(id)).is_none()
    }

    fn signal(&self, id: u64, signal: Signal) {
        self.node(id).process.as_ref().expect("the node runs").signal(signal);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, id: u64) -> Exit {
        self.signal(id, Signal::KILL);
        self.wait_exit(id)
    }

    /// Kills several nodes simultaneously.
    pub fn kill_together(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.signal(*id, Signal::KILL));
        for id in ids {
            assert_eq!(self.wait_exit(*id), Exit::Signal(9), "node {id} was killed");
        }
    }

    /// Kills all running nodes simultaneously.
    pub fn kill_all(&mut self) {
        let running: Vec<u64> = self.ids().into_iter().filter(|id| self.is_running(*id)).collect();
        self.kill_together(&running);
    }

    /// Starts all stopped nodes.
    pub fn start_missing(&mut self) {
        for id in self.ids() {
            if !self.is_running(id) {
                self.start_node(id);
            }
        }
    }

    /// Starts all stopped nodes and waits until the cluster is ready.
    pub async fn start_all(&mut self) {
        self.start_missing();
        self.wait_ready().await;
    }

    /// Sends SIGTERM to a node and waits for it to exit.
    pub fn stop(&mut self, id: u64) -> Exit {
        self.send_sigterm(id);
        self.wait_exit(id)
    }

    /// Sends SIGTERM to a node without waiting for it to exit.
    ///
    /// First waits for the signal handler, since the signal would kill a newly started process.
    pub fn send_sigterm(&self, id: u64) {
        until(&format!("node {id} handles signals, or has ended"), TIMEOUT, || {
            (self.handles(id, Signal::TERM) || self.has_exited(id)).then_some(())
        });
        self.signal(id, Signal::TERM);
    }

    /// Whether the node's process has installed a handler for the signal.
    fn handles(&self, id: u64, signal: Signal) -> bool {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid(id)));
        let caught = status.ok().and_then(|status| {
            let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
            u64::from_str_radix(mask.trim(), 16).ok()
        });
        caught.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
    }

    /// Waits for a node to exit.
    pub fn wait_exit(&mut self, id: u64) -> Exit {
        self.node_mut(id).process.take().expect("the node runs").wait_exit()
    }

    /// Waits for a node to exit.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_exit_within(&mut self, id: u64, timeout: Duration) -> Exit {
        let process = self.node_mut(id).process.as_mut().expect("the node runs");
        until(&format!("node {id} ends"), timeout, || {
            process.try_wait().expect("the process is this test's child").map(|_| ())
        });
        self.wait_exit(id)
    }

    /// Pauses a node with SIGSTOP, and waits until it has stopped or exited.
    pub fn pause(&self, id: u64) {
        self.signal(id, Signal::STOP);
        // Its other threads continue until one of them has taken the signal.
        until(&format!("node {id} is paused"), TIMEOUT, || {
            (self.is_paused(id) || self.has_exited(id)).then_some(())
        });
    }

    pub(crate) fn is_paused(&self, id: u64) -> bool {
        process_state(self.pid(id)) == Some('T')
    }

    /// Resumes a paused node with SIGCONT.
    pub fn resume(&self, id: u64) {
        self.signal(id, Signal::CONT);
    }

    /// Partitions a node from its peers in both directions. Clients can still reach it.
    pub fn isolate(&self, id: u64) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.links().set(id, other, Link::Cut);
            self.links().set(other, id, Link::Cut);
        }
    }

    /// Blocks peer traffic to a node, but not from it.
    pub fn block_inbound(&self, id: u64) {
        for other in self.ids().into_iter().filter(|other| *other != id) {
            self.links().set(other, id, Link::Cut);
        }
    }

    /// Restores all links of a node.
    pub fn reconnect(&self, id: u64) {
        for other in self.ids().into_iter().chain([CLIENTS]).filter(|other| *other != id) {
            self.links().set(id, other, Link::Open);
            self.links().set(other, id, Link::Open);
        }
    }

    /// Deletes the data directory of a stopped node.
    pub fn wipe(&self, id: u64) {
        assert!(!self.is_running(id), "node {id} runs");
        fs::remove_dir_all(&self.node(id).data).expect("the directory can be removed");
    }

    /// Returns a node's log, across all restarts.
    #[must_use]
    pub fn log(&self, id: u64) -> String {
        fs::read_to_string(&self.node(id).log).unwrap_or_default()
    }

    /// Tails a node's log from its current end.
    #[must_use]
    pub fn watch_log(&self, id: u64) -> LogWatch {
        LogWatch::from_now(&self.node(id).log)
    }
}

/// Generates a cluster secret with `kvnode secret`.
///
/// # Panics
/// If the command fails.
pub fn make_secret(file: &Path) {
    let made = Command::new(binaries::path("kvnode")).args(["secret", "--out"]).arg(file).output();
    let made = made.expect("kvnode starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

fn node(id: u64, directory: &Path, options: &ClusterOptions, links: &Links) -> Node {
    let mut ports = NodePorts::lease();
    if options.network == Network::Proxies {
        let [peer, client] = lease(2).try_into().expect("two were leased");
        let address = |port: &Port| port.address().parse::<SocketAddr>().expect("an address");
        links
            .forward_peers(address(&peer), id, address(&ports.peer))
            .and_then(|()| links.forward_clients(address(&client), id, address(&ports.client)))
            .expect("the leased ports are free");
        (ports.advertised, ports.advertised_client) = (peer, client);
    }
    node_with_ports(id, directory, ports)
}

/// Creates the nodes, each in its own network namespace.
fn in_namespaces(options: &ClusterOptions, directory: &Path) -> (Vec<Node>, Links) {
    let mut namespaces = Namespaces::create();
    let nodes = (1..=options.nodes).map(|id| {
        let mut ports = NodePorts::lease();
        let home = namespaces.add(id, ports.client.number(), ports.peer.number());
        ports.home = home.expect("a namespace for each node");
        node_with_ports(id, directory, ports)
    });
    (nodes.collect(), Links::of(namespaces))
}

/// Formats a socket address.
fn at(host: Ipv4Addr, port: &Port) -> String {
    format!("{host}:{}", port.number())
}

fn node_with_ports(id: u64, directory: &Path, ports: NodePorts) -> Node {
    Node {
        id,
        data: directory.join(format!("n{id}")),
        log: directory.join(format!("n{id}.log")),
        ports,
        etcd: Vec::new(),
        program: None,
        environment: Vec::new(),
        process: None,
        status_channel: OnceLock::new(),
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.process = None);
        if std::thread::panicking() {
            for node in &self.nodes {
                let log = fs::read_to_string(&node.log).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(40)..];
                eprintln!("--- the end of node {}'s log\n{}", node.id, tail.join("\n"));
            }
        }
    }
}
