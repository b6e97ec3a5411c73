//! Crash tests of bootstrap: a cluster forms exactly once and serves, even if a node is killed
//! after any durable write of its first start.
//!
//! Each node is this test binary, run with an environment variable that makes it start a node and
//! send itself SIGKILL at the n-th crash point. The test then inspects its directory.

#![expect(clippy::unwrap_used, reason = "a helper that fails fails its test")]

use std::collections::BTreeSet;
use std::env;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use quorate_client::{Client, ClientConfig};
use quorate_config::{Environment, Layers, resolve};
use quorate_node::inspect::{CopyPlace, Source, read};
use quorate_node::secret;
use quorate_proto::v1::GetStatusRequest;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_storage::crash;
use quorate_tests::ports::{Port, lease};
use quorate_tests::{slots, until_async};
use tempfile::TempDir;
use tokio::process::{Child, Command};

const VARIABLE: &str = "QUORATE_FIRST_START";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Before this point a node dies at each, from it on at every sixth: there are more than a hundred.
/// With `QUORATE_EVERY_POINT` in the environment it dies at each.
const DENSE: u64 = 8;
const STRIDE: usize = 6;
/// How often a step that was not met is looked for.
const SEARCHES: usize = 5;
/// Clusters that run at the same time; most of the time they wait.
const CLUSTERS: usize = 3;
const NODES: usize = 3;
const SHARDS: usize = 2;

/// What a first start has made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    Nothing,
    Identity,
    Formed,
    Storage,
    MetaGroup,
    Vote,
    Map,
    Shards,
}

impl Reached {
    const ALL: [Self; 8] = [
        Self::Nothing,
        Self::Identity,
        Self::Formed,
        Self::Storage,
        Self::MetaGroup,
        Self::Vote,
        Self::Map,
        Self::Shards,
    ];
}

/// What the directory of a killed node holds, and the cluster that it belongs to.
fn reached(data: &Path) -> (Reached, Option<String>) {
    let Ok(source) = Source::open(data) else { return (Reached::Nothing, None) };
    let place = CopyPlace::new(&source, None).unwrap();
    let report = read(source, place.path()).unwrap().report;
    place.remove();
    assert!(report.sound, "{:?}", report.problems);
    let group = |shard| report.groups.iter().find(|group| group.shard == shard);
    let steps = [
        (Reached::Formed, report.formed),
        (Reached::Storage, report.log_store.is_some()),
        (Reached::MetaGroup, group(0).is_some()),
        (Reached::Vote, group(0).is_some_and(|meta| meta.term > Some(0))),
        (Reached::Map, report.map_epoch.is_some()),
        (Reached::Shards, report.groups.iter().any(|group| group.shard > 0)),
    ];
    let last = steps.iter().take_while(|(_, reached)| *reached).last();
    (last.map_or(Reached::Identity, |(step, _)| *step), report.cluster_id)
}

/// The test that runs a node instead when `VARIABLE` is set.
const ENTRY_POINT: &str = "a_cluster_with_a_node_that_dies_behind_any_step_forms_once_and_serves";

/// Runs a node in this process until the crash point numbered `fatal`.
fn run_node(fatal: &str) {
    let layers = Layers::new([].into(), &Environment::from_process(), None).unwrap();
    let config = resolve(&layers, 1 << 30).unwrap().config;
    crash::arm(fatal.parse().unwrap());
    quorate_node::run(config).unwrap();
}

/// Three nodes, which outlive their processes.
struct Ground {
    directory: TempDir,
    /// For clients and for peers, of each node.
    ports: Vec<[Port; 2]>,
    processes: [Option<Child>; NODES],
}

impl Ground {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        secret::create(&directory.path().join("secret"), false).unwrap();
        let ports = (0..NODES).map(|_| lease(2).try_into().unwrap()).collect();
        Self { directory, ports, processes: [const { None }; NODES] }
    }

    fn data(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("n{index}"))
    }

    fn start(&mut self, index: usize, fatal: u64) {
        let [client, peer] = &self.ports[index];
        let initial =
            self.ports.iter().zip(1..).map(|([_, peer], id)| format!("{id}={}", peer.address()));
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.data(index).with_extension("log"))
            .unwrap();
        let process = Command::new(env::current_exe().unwrap())
            .args(["--exact", ENTRY_POINT, "--nocapture"])
            .env(VARIABLE, fatal.to_string())
            .env("QUORATE_NODE_ID", (index + 1).to_string())
            .env("QUORATE_DATA_DIR", self.data(index))
            .env("QUORATE_LISTEN", client.address())
            .env("QUORATE_PEER_LISTEN", peer.address())
            .env("QUORATE_INITIAL_CLUSTER", initial.collect::<Vec<_>>().join(","))
            .env("QUORATE_SECRET_FILE", self.directory.path().join("secret"))
            .env("QUORATE_SHARDS", SHARDS.to_string())
            .env("QUORATE_MEMORY", "128MiB")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        self.processes[index] = Some(process);
    }

    /// The cluster and the map's epoch at a node that is ready.
    async fn status(&self, index: usize) -> Option<(String, u64)> {
        let address = format!("http://{}", self.ports[index][0].address());
        let mut node = ClusterClient::connect(address).await.ok()?;
        let status = node.get_status(GetStatusRequest::default()).await.ok()?.into_inner();
        let cluster: String = status.cluster_id.iter().map(|byte| format!("{byte:02x}")).collect();
        status.ready.then_some((cluster, status.map_epoch))
    }

    /// Waits until all nodes serve; returns their cluster.
    async fn wait_ready(&self) -> String {
        until_async("all nodes are ready, with one map of one cluster", TIMEOUT, || async {
            let all = futures::future::join_all((0..NODES).map(|index| self.status(index))).await;
            let (cluster, epoch) = all[0].clone()?;
            let same = all.iter().all(|one| one.as_ref() == Some(&(cluster.clone(), epoch)));
            (same && epoch > 0).then_some(cluster)
        })
        .await
    }

    /// Waits until one of these nodes has killed itself, and kills the others among them; `false` =
    /// all nodes serve before that.
    async fn wait_killed(&mut self, victims: &[usize]) -> bool {
        let mut processes = std::mem::take(&mut self.processes);
        let armed = processes.iter_mut().enumerate().filter(|(index, _)| victims.contains(index));
        let mut armed: Vec<&mut Child> =
            armed.filter_map(|(_, process)| process.as_mut()).collect();
        let first = futures::future::select_all(armed.iter_mut().map(|p| Box::pin(p.wait())));
        let ended = tokio::select! {
            (status, ..) = first => Some(status.unwrap()),
            _ = self.wait_ready() => None,
        };
        if let Some(status) = ended {
            assert_eq!(status.signal(), Some(9), "a node was to kill itself: {status}");
            for process in armed {
                process.kill().await.unwrap();
            }
        }
        self.processes = processes;
        ended.is_some()
    }
}

/// Lets these nodes die at their crash point of this number, and start again. Returns what each had
/// reached; `None` = the cluster serves before that point.
async fn survives(fatal: u64, victims: &[usize]) -> Option<Vec<Reached>> {
    let mut ground = Ground::new();
    for index in 0..NODES {
        ground.start(index, if victims.contains(&index) { fatal } else { 0 });
    }
    if !ground.wait_killed(victims).await {
        return None;
    }
    let left: Vec<_> = victims.iter().map(|index| reached(&ground.data(*index))).collect();
    for index in victims {
        ground.start(*index, 0);
    }
    let cluster = ground.wait_ready().await;
    for (_, before) in &left {
        assert!(before.as_ref().is_none_or(|before| *before == cluster), "{fatal}: formed twice");
    }
    let endpoints = ground.ports.iter().map(|[client, _]| client.address());
    let client = Client::new(ClientConfig::new(endpoints).unwrap().timeout(TIMEOUT));
    for number in 0..8u32 {
        let key = format!("key-{number}");
        client.put(key.clone(), number.to_string()).await.unwrap();
        assert_eq!(client.get(key).await.unwrap().value, number.to_string());
    }
    Some(left.into_iter().map(|(reached, _)| reached).collect())
}

/// Lets these nodes die at each of the points until the cluster serves; all steps must be among
/// what they had reached. How many points a step has differs from run to run, so what was stepped
/// over is looked for between the points on both sides of it.
async fn survive_everywhere(victims: &[usize]) {
    slots::reserve(CLUSTERS * NODES);
    let stride = if env::var_os("QUORATE_EVERY_POINT").is_some() { 1 } else { STRIDE };
    let points = (1..DENSE).chain((DENSE..).step_by(stride));
    let runs = futures::stream::iter(points)
        .map(|fatal| async move { (fatal, survives(fatal, victims).await) })
        .buffered(CLUSTERS);
    let mut runs = std::pin::pin!(runs);
    let mut seen: BTreeSet<(Reached, u64)> = BTreeSet::new();
    let mut note = |fatal, reached: Vec<Reached>| {
        println!("point {fatal}: {reached:?}");
        seen.extend(reached.into_iter().map(|step| (step, fatal)));
        let missing = Reached::ALL.into_iter().find(|step| seen.iter().all(|(one, _)| one != step));
        missing.map(|step| {
            let last = seen.iter().filter(|(one, _)| *one < step).map(|(_, at)| *at).max();
            let next = seen.iter().filter(|(one, _)| *one > step).map(|(_, at)| *at).min();
            (step, last.unwrap_or(1), next)
        })
    };
    while let Some((fatal, Some(reached))) = runs.next().await {
        note(fatal, reached);
    }
    for _ in 0..SEARCHES {
        let Some((step, last, next)) = note(0, Vec::new()) else { return };
        let (from, to) = (last.min(next.unwrap_or(last)), last.max(next.unwrap_or(last + DENSE)));
        println!("{step:?} is looked for at {from} to {to}");
        for fatal in from..=to {
            if let Some(reached) = survives(fatal, victims).await {
                note(fatal, reached);
            }
        }
    }
    assert_eq!(note(0, Vec::new()), None, "a step was never the last one");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_nodes_all_die_behind_any_step_forms_once_and_serves() {
    survive_everywhere(&[0, 1, 2]).await;
}

#[test]
fn a_cluster_with_a_node_that_dies_behind_any_step_forms_once_and_serves() {
    match env::var(VARIABLE) {
        Ok(fatal) => run_node(&fatal),
        Err(_) => tokio::runtime::Runtime::new().unwrap().block_on(survive_everywhere(&[0])),
    }
}
