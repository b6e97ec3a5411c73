//! `kvnode dev`: runs a local cluster with one process per node.
//!
//! Each child runs `kvnode start` in its own process group, so Ctrl-C reaches only the supervisor,
//! which then stops the nodes gracefully. The supervisor holds each child's standard input open.
//! However it exits, even by SIGKILL, the kernel closes those pipes and the children exit too. On
//! Linux this also covers paused children; see [`exit_with_parent`].

mod child;
mod console;
mod directory;
mod etcd;
mod http;
mod log;
mod network;
mod probe;
mod proxy;
mod supervisor;
mod tls;

#[cfg(test)]
mod tests;

use std::io::{IsTerminal, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::Args;
use quorate_config::{self as config, DEFAULT_PORT, Key, MEMORY_MIN};
use quorate_proto::limits::SHARDS_MAX;
use quorate_util::pinned::Shown;

use quorate_node::Fatal;

use directory::ClusterDir;
use http::HttpPorts;
use supervisor::Supervisor;
use tls::DevTls;

/// Offset from a node's client port to its metrics port.
const METRICS_OFFSET: u16 = 50;
/// Offset from a node's client port to its peer port.
const PEERS_OFFSET: u16 = 100;
/// The default filter with `--logs`. It hides role changes, which would drown out everything else.
const QUIET_FILTER: &str = "info,quorate_multiraft::replica::group=warn";
/// The default retention, so that watches and snapshots need no setup.
const RETENTION: &str = "10m";
/// Keeps the client, metrics and peer port ranges from overlapping.
const NODES_MAX: u16 = 15;

/// The flags of `kvnode dev`.
#[derive(Debug, Clone, Args)]
pub struct DevArgs {
    /// Number of nodes, 1 to 15
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Number of shards, 1 to 4096
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u32).range(1..=SHARDS_MAX as i64))]
    shards: u32,
    /// Client port of the first node; other nodes use the next ports. Metrics ports are 50 higher
    /// and peer ports 100 higher [default: the existing cluster's port, else 7401]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65_400))]
    base_port: Option<u16>,
    /// Directory for the cluster's data [default: quorate/dev in the user's data directory]
    #[arg(long, value_name = "DIR", conflicts_with = "ephemeral")]
    #[arg(value_parser = config::path_parser())]
    data_dir: Option<PathBuf>,
    /// Store the data in a temporary directory and delete it on exit
    #[arg(long)]
    ephemeral: bool,
    /// Delete the data from earlier runs before starting
    #[arg(long, conflicts_with = "ephemeral")]
    fresh: bool,
    /// Also serve the etcd API, from the keyspace `etcd`. The first node listens on this address,
    /// such as 127.0.0.1:2379, and the others on the next ports
    #[arg(long, value_name = "IP:PORT", value_parser = etcd::parse_address)]
    etcd: Option<SocketAddr>,
    /// Address of the web console and the HTTP API [default: 127.0.0.1:7480, moved like
    /// --base-port, or any free port if that is taken]
    #[arg(long, value_name = "IP:PORT", value_parser = http::parse_address)]
    http: Option<SocketAddr>,

    /// Generate certificates, require mutual TLS, and print the variables that kvctl needs
    #[arg(long)]
    tls: bool,
    /// Also print the nodes' logs to the terminal, prefixed with the node name
    #[arg(long)]
    logs: bool,
    /// With -, read commands such as `kill 2` from standard input even if it is a pipe. They start
    /// once the cluster is ready, and the end of the input stops it
    #[arg(long, value_name = "SOURCE", value_parser = ["-"], hide_possible_values = true)]
    commands: Option<String>,
    /// Binary to run for each node instead of kvnode
    #[arg(long, hide = true, value_name = "FILE")]
    node_binary: Option<PathBuf>,
}

/// The launch parameters of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeSpec {
    id: u16,
    client: SocketAddr,
    peers: SocketAddr,
    metrics: SocketAddr,
    http: SocketAddr,
    etcd: Option<SocketAddr>,
    arguments: Vec<String>,
    /// The node's log file.
    log: PathBuf,
    /// The file that lists the ports that the node cannot reach.
    firewall: PathBuf,
    /// Whether the whole log is also printed to the terminal.
    shows_log: bool,
}

/// Runs a cluster until it is stopped, and returns the exit code.
///
/// # Errors
/// The cluster could not be started.
pub fn run(args: &DevArgs) -> Result<u8, Fatal> {
    let binary = match &args.node_binary {
        Some(binary) => binary.clone(),
        None => std::env::current_exe().map_err(|error| {
            Fatal::Usage(format!("cannot locate the current executable: {error}"))
        })?,
    };
    let base_port = args.base_port.or_else(|| directory::stored_port(args));
    let args = &DevArgs { base_port, ..args.clone() };
    // First, so that the check finds a port that the console and a node both want.
    let http = HttpPorts::bind(args.http, args.first_port(), args.nodes, args.tls)?;
    check_ports(args, 1..=args.nodes)?;
    let dir = ClusterDir::open(args)?;
    let tls = args.tls.then(|| DevTls::generate(dir.directory(), args.nodes));
    let tls = tls.transpose().map_err(Fatal::Usage)?;
    let mut specs = specs(args, &dir, tls.as_ref(), &http.nodes);
    // The nodes that earlier runs added hold replicas too.
    for id in (args.nodes + 1..=NODES_MAX).take_while(|id| dir.node(*id).is_dir()) {
        specs.push(prepare_added(args, &dir, tls.as_ref(), id)?);
    }
    // Single-threaded, because children are killed when the thread that spawned them exits.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Fatal::Bug(format!("cannot start the runtime: {error}")))?;
    let interactive = std::io::stdin().is_terminal();
    let commands = (interactive || args.commands.is_some()).then(console::read_commands);
    let mut supervisor = Supervisor::new(binary, specs, args.clone(), tls);
    supervisor.holds_commands = !interactive;
    let result = runtime.block_on(supervisor.run(&dir, commands, http.proxy));
    dir.close();
    result
}

impl DevArgs {
    fn first_port(&self) -> u16 {
        self.base_port.unwrap_or(DEFAULT_PORT)
    }
}

/// Returns a node's client, metrics and peer addresses.
fn addresses(args: &DevArgs, id: u16) -> [SocketAddr; 3] {
    let port = args.first_port() + id - 1;
    [0, METRICS_OFFSET, PEERS_OFFSET]
        .map(|offset| SocketAddr::from((Ipv4Addr::LOCALHOST, port + offset)))
}

/// Checks that the ports of these nodes are free, so that a conflict is reported before any starts.
fn check_ports(args: &DevArgs, ids: RangeInclusive<u16>) -> Result<(), Fatal> {
    for id in ids.clone() {
        for address in addresses(args, id) {
            if let Err(error) = TcpListener::bind(address) {
                return Err(Fatal::AddressTaken(format!(
                    "node {id} cannot listen on {address}: {error}; is another cluster running? \
                     (use --base-port to choose other ports)"
                )));
            }
        }
    }
    let own: Vec<SocketAddr> = (1..=*ids.end()).flat_map(|id| addresses(args, id)).collect();
    etcd::check_ports(args.etcd, ids, &own)
}

/// Checks the ports of a node that joins the founders, and issues its certificate.
fn prepare_added(
    args: &DevArgs,
    dir: &ClusterDir,
    tls: Option<&DevTls>,
    id: u16,
) -> Result<NodeSpec, Fatal> {
    if id > NODES_MAX {
        return Err(Fatal::Usage(format!("kvnode dev runs at most {NODES_MAX} nodes")));
    }
    if args.nodes == 1 {
        // A sole founder accepts peers only after a restart with --join.
        return Err(Fatal::Usage("a dev cluster of one node cannot grow (--nodes)".to_owned()));
    }
    check_ports(args, id..=id)?;
    tls.map(|tls| tls.issue(id)).transpose().map_err(Fatal::Usage)?;
    Ok(spec(args, dir, tls, id, http::free_address()?))
}

/// Returns the launch parameters of the founders.
fn specs(
    args: &DevArgs,
    dir: &ClusterDir,
    tls: Option<&DevTls>,
    http: &[SocketAddr],
) -> Vec<NodeSpec> {
    (1..=args.nodes).zip(http).map(|(id, http)| spec(args, dir, tls, id, *http)).collect()
}

fn spec(
    args: &DevArgs,
    dir: &ClusterDir,
    tls: Option<&DevTls>,
    id: u16,
    http: SocketAddr,
) -> NodeSpec {
    let peer = |id| addresses(args, id)[2];
    let (seed_key, seeds): (_, Vec<String>) = match id <= args.nodes {
        true => {
            (Key::InitialCluster, (1..=args.nodes).map(|id| format!("{id}={}", peer(id))).collect())
        }
        false => (Key::Join, (1..id).map(|id| peer(id).to_string()).collect()),
    };
    // The nodes share one machine, so they split one node's default budget.
    let memory = (config::default_memory() / u64::from(args.nodes.max(id))).max(MEMORY_MIN);
    let replicas = if args.nodes >= 3 { 3 } else { 1 };
    // Passing a flag would override the environment.
    let unless_set = |key: Key, value: &str| {
        std::env::var_os(key.env())
            .is_none_or(|set| set.is_empty())
            .then(|| (key, value.to_owned()))
    };
    let [client, metrics, peers] = addresses(args, id);
    let settings = [
        (Key::NodeId, id.to_string()),
        (Key::DataDir, dir.node(id).shown()),
        (Key::Listen, client.to_string()),
        (Key::PeerListen, peers.to_string()),
        (Key::MetricsListen, metrics.to_string()),
        (Key::HttpListen, http.to_string()),
        (Key::Advertise, peers.to_string()),
        (Key::AdvertiseClient, client.to_string()),
        (seed_key, seeds.join(",")),
        (Key::SecretFile, dir.secret().shown()),
        (Key::Shards, args.shards.to_string()),
        (Key::Replicas, replicas.to_string()),
        (Key::Memory, memory.to_string()),
        (Key::LogFormat, "text".to_owned()),
    ];
    let log = unless_set(Key::LogLevel, QUIET_FILTER).filter(|_| args.logs);
    let etcd = args.etcd.map(|first| etcd::address(first, id));
    let listener = etcd.map(|address| (Key::EtcdListen, format!("{address}={}", etcd::KEYSPACE)));
    let optional =
        unless_set(Key::DefaultRetention, RETENTION).into_iter().chain(log).chain(listener);
    let settings = settings.into_iter().chain(tls.into_iter().flat_map(|tls| tls.settings(id)));
    let flags = settings.chain(optional).map(|(key, value)| format!("--{key}={value}"));
    let first = ["start".to_owned(), "--exit-with-parent".to_owned()];
    let firewall = dir.firewall(id);
    let flags = flags.chain([format!("--dev-firewall={}", firewall.shown())]);
    NodeSpec {
        id,
        client,
        peers,
        metrics,
        http,
        etcd,
        arguments: first.into_iter().chain(flags).collect(),
        log: dir.log(id),
        firewall,
        shows_log: args.logs,
    }
}

/// Makes this process exit when its standard input closes, which happens when the parent exits.
/// There is no graceful shutdown: nobody would wait for it, and the store is crash-safe.
///
/// A paused process cannot read its input, so on Linux the kernel is also asked to kill it. That
/// signal is sent when the *thread* that spawned this process exits.
pub fn exit_with_parent() {
    if let Err(error) = quorate_util::platform::kill_on_parent_exit() {
        tracing::warn!("cannot set the parent-death signal: {error}");
    }
    // End of input also catches a parent that exited before the call above.
    let watch = || {
        drain(std::io::stdin().lock());
        std::process::exit(0);
    };
    if let Err(error) = std::thread::Builder::new().name("parent-watch".to_owned()).spawn(watch) {
        tracing::warn!("cannot watch the parent process: {error}");
    }
}

/// Reads until the end, whatever it is that ends it.
fn drain(mut input: impl Read) {
    let mut buffer = [0; 256];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(_) => return,
        }
    }
}

/// Prints a line to standard output. Errors are ignored; a closed terminal is detected elsewhere.
fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
