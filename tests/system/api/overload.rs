//! Overloaded nodes keep serving, shed the excess, and report outcomes correctly.

mod back_pressure;

use std::env;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::slow_disk::SlowDisk;
use quorate_tests::{Cluster, ClusterOptions, slots, until_async};
use serde_json::Value;

use crate::timing;

/// The duration of each part.
const PART: Duration = Duration::from_secs(4);

/// The rounds of a throughput comparison.
const ROUNDS: usize = 3;

/// Runs `kvctl bench put` for this time and with these arguments; its report.
fn bench(cluster: &Cluster, time: Duration, arguments: &[&str]) -> Value {
    let duration = format!("{}s", time.as_secs());
    let usual = ["--timeout", "10s", "-o", "json", "bench", "put", "--duration", &duration];
    let output = cluster.kvctl(&[&usual[..], arguments].concat());
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(text.trim()).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

fn number(report: &Value, name: &str) -> f64 {
    report[name].as_f64().unwrap_or_else(|| panic!("no {name} in {report}"))
}

/// The requests that the nodes refused to protect themselves, and the answers to puts.
fn counted(cluster: &Cluster) -> (f64, f64) {
    let ids = cluster.ids().into_iter();
    let each = ids.map(|id| {
        let page = cluster.page(id, "/metrics").1;
        let sum = |beginning: &str| -> f64 {
            let lines = page.lines().filter(|line| line.starts_with(beginning));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
        };
        (sum("quorate_shed_total"), sum("quorate_requests_total{method=\"Put\""))
    });
    each.fold((0.0, 0.0), |(shed, puts), (more, others)| (shed + more, puts + others))
}

/// An open loop at three times what a closed loop reaches. Without shedding everything is done
/// late, for callers who have left, and with retries several times.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn at_three_times_the_load_half_of_the_peak_is_reached_and_few_outcomes_are_unknown() {
    if !timing::begin() {
        return;
    }
    let cluster = Cluster::start(ClusterOptions::default()).await;
    for is_unary in [false, true] {
        let shares = (0..ROUNDS).map(|_| overload(&cluster, is_unary)).collect();
        assert!(timing::median("throughput / peak", shares) >= 0.5, "unary: {is_unary}");
    }
    // The client limits its requests in flight, so the nodes may queue all of those above. They
    // must shed the excess once the queue is too slow for the deadlines.
    let (before, _) = counted(&cluster);
    let hurried = "--timeout 50ms bench put --unary --duration 4s --clients 1000 --connections 16";
    let output = cluster.kvctl(&Vec::from_iter(hurried.split(' ')));
    let shed = counted(&cluster).0 - before;
    println!("{shed} requests with short deadlines were shed");
    assert!(shed > 0.0, "no load was shed: {output:?}");
}

/// Overloads the cluster once and checks the outcomes. Returns the share of the peak that is left.
fn overload(cluster: &Cluster, is_unary: bool) -> f64 {
    let mode: &[&str] = if is_unary { &["--unary"] } else { &[] };
    let run = |load: &[&str]| bench(cluster, PART, &[load, mode].concat());
    let measure_peak = || number(&run(&["--clients", "256"]), "per_second");
    let peak = measure_peak();
    let rate = format!("{}", (3.0 * peak) as u64);
    let (shed_before, puts_before) = counted(cluster);
    // What may be in flight is bounded, so that the program which makes the load is not the one
    // that is overloaded.
    let load = ["--rate", &rate, "--connections", "16", "--in-flight", "6000"];
    let report = run(&load);
    let (shed, puts) = counted(cluster);
    let (shed, puts) = (shed - shed_before, puts - puts_before);
    let peak = peak.min(measure_peak());

    let calls = number(&report, "count") + number(&report, "failed") + number(&report, "late");
    let goodput = number(&report, "per_second");
    let said = format!("peak {peak:.0}/s, {calls} calls, shed {shed}, {puts} answers: {report}");
    let failures = report["failures"].as_object().expect("an object");
    let others = failures.keys().filter(|reason| *reason != "OVERLOADED");
    let others: f64 = others.map(|reason| number(&report["failures"], reason)).sum();
    // A client that is short of CPU time gives up on a few calls that it has sent.
    let few = calls / 100.0;
    for (holds, problem) in [
        (number(&report, "unknown") <= few, "too many unknown outcomes"),
        (others <= few, "too many failures other than OVERLOADED"),
        (puts <= 1.5 * calls, "too many retries"),
    ] {
        assert!(holds, "{problem}: {said}");
    }
    goodput / peak
}

/// How often followers missed their leader, as far as they have noticed it.
fn missed(cluster: &Cluster) -> usize {
    let logs = cluster.ids().into_iter().map(|id| cluster.log(id));
    logs.map(|log| log.matches("\"role\":\"pre-candidate\"").count()).sum()
}

/// The control groups of the processors.
const GROUPS: &str = "/sys/fs/cgroup/cpu";

/// A control group that leaves the threads of a node that serve its clients next to nothing, until
/// it is dropped.
struct Starved {
    group: PathBuf,
    threads: Vec<String>,
}

impl Starved {
    fn new(pid: u32) -> Starved {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process is there");
        let serves = |thread: &String| {
            let name = fs::read_to_string(format!("/proc/{pid}/task/{thread}/comm"));
            name.is_ok_and(|name| name.trim_end() == "clients")
        };
        let threads = tasks.flatten().map(|task| task.file_name().to_string_lossy().into_owned());
        let threads: Vec<String> = threads.filter(serves).collect();
        assert!(!threads.is_empty(), "no thread serves clients");
        let group = PathBuf::from(GROUPS).join(format!("quorate-test-{pid}"));
        fs::create_dir(&group).expect("a control group");
        let starved = Starved { group, threads };
        // One of a hundred milliseconds, which is the usual period; the least that can be set.
        fs::write(starved.group.join("cpu.cfs_quota_us"), "1000").expect("a limit");
        for thread in &starved.threads {
            fs::write(starved.group.join("tasks"), thread).expect("the thread enters");
        }
        starved
    }
}

impl Drop for Starved {
    fn drop(&mut self) {
        for thread in &self.threads {
            let _ = fs::write(PathBuf::from(GROUPS).join("tasks"), thread);
        }
        let _ = fs::remove_dir(&self.group);
    }
}

/// Clients may ask for far more than there is time for. The nodes still hear each other.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nodes_that_cannot_serve_their_clients_keep_their_leaders() {
    if !met("nodes_that_cannot_serve_their_clients_keep_their_leaders", Need::ControlGroups) {
        return;
    }
    slots::run_alone();
    let cluster = Cluster::start(ClusterOptions::default()).await;
    let leaders = cluster.leaders().await.len();
    let before = missed(&cluster);
    let starved: Vec<Starved> =
        cluster.ids().into_iter().map(|id| Starved::new(cluster.pid(id))).collect();
    // Several election timeouts, of which each follower would miss most.
    let load = ["--duration", "8s", "--clients", "1000", "--connections", "64"];
    let load = [&["--timeout", "2s", "bench", "put"], &load[..]].concat();
    tokio::task::block_in_place(|| cluster.kvctl(&load));
    let missed = missed(&cluster) - before;
    drop(starved);
    assert!(missed < leaders, "{missed} times was one of {leaders} leaders missed");
}

/// As many threads as take the processors twice, until this is dropped.
struct Busy {
    ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Busy {
    fn new() -> Busy {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let ended = Arc::<AtomicBool>::default();
        let spin = |ended: Arc<AtomicBool>| {
            move || {
                while !ended.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            }
        };
        let threads = (0..2 * processors).map(|_| thread::spawn(spin(ended.clone()))).collect();
        Busy { ended, threads }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// How long each sync takes on a disk that is nearly worn out.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// A vote takes two syncs there, which is longer than the election timeout in the settings: the
/// first leader that is missed would begin elections that do not end.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nodes_whose_disks_and_processors_are_slow_keep_their_leaders() {
    if !met("nodes_whose_disks_and_processors_are_slow_keep_their_leaders", Need::Fuse) {
        return;
    }
    slots::run_alone();
    let minutes = env::var("QUORATE_MINUTES").map(|minutes| minutes.parse().expect("minutes"));
    let time = minutes.map_or(4 * PART, |minutes: u64| Duration::from_secs(60 * minutes));
    let disks: Vec<SlowDisk> = (0..3).map(|_| SlowDisk::new().expect("a disk")).collect();
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for (id, disk) in cluster.ids().into_iter().zip(&disks) {
        cluster.set_data_dir(id, disk.path().join("data"));
    }
    cluster.start_all().await;
    let ids = cluster.ids();
    until_async("every shard is led by the node that it prefers", TIMEOUT, || async {
        let leaders = cluster.leaders().await;
        for id in &ids {
            let preferred = cluster.preferred(*id).await;
            if preferred.iter().any(|shard| leaders.get(shard) != Some(id)) {
                return None;
            }
        }
        Some(())
    })
    .await;

    let leaders = cluster.leaders().await.len();
    let before = missed(&cluster);
    let syncs = || disks.iter().map(SlowDisk::syncs).min().expect("there are disks");
    let synced = syncs();
    disks.iter().for_each(|disk| disk.set_sync(SLOW_SYNC));
    let busy = Busy::new();
    let load = ["--clients", "1000", "--connections", "16"];
    let report = tokio::task::block_in_place(|| bench(&cluster, time, &load));
    drop(busy);
    let (missed, synced) = (missed(&cluster) - before, syncs() - synced);
    // The nodes end faster.
    disks.iter().for_each(|disk| disk.set_sync(Duration::ZERO));
    assert!(number(&report, "count") > 0.0, "{report}");
    assert!(synced > 0, "the disks were not used");
    // One scheduling stall can time out a follower of each group. Endless elections exceed that.
    assert!(missed <= leaders, "{missed} election timeouts in {leaders} groups: {report}");
}
