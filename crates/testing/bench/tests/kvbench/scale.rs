//! `kvbench scale`, which runs each node in a cgroup.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_testkit::process::Process;
use quorate_tests::needs::{self, Need};
use quorate_tests::{binaries, slots, until};
use rustix::process::Signal;

use crate::{PATIENCE, assert_nothing_is_left, directory, json, list, servers};

/// Returns `kvbench scale` with a tiny plan.
fn scale(directory: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["scale", "--nodes=4,3", "--etcd-nodes=3", "--keys=200", "-ojson"]);
    command.args(["--clients-per-node=8", "--cpu=15", "--warm-up=300ms"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory);
    command
}

#[test]
fn a_growing_cluster_is_measured_within_its_quotas() {
    slots::run_alone();
    let test = "kvbench::a_growing_cluster_is_measured_within_its_quotas";
    if !needs::met(test, Need::Etcd) || !needs::met(test, Need::ControlGroups) {
        return;
    }
    let (directory, plot) = (directory(), tempfile::NamedTempFile::new().unwrap());
    let mut command = scale(directory.path());
    command.args(["--duration=2s", "--stable-for=40s", "--plot"]).arg(plot.path());
    let report = json(&command.output().unwrap());
    let points = list(&report, "points");
    let sizes: Vec<_> =
        points.iter().map(|it| format!("{} {}", it["store"], it["nodes"])).collect();
    assert_eq!(sizes, ["\"quorate\" 3", "\"quorate\" 4", "\"etcd\" 3"].repeat(2));
    for point in points {
        let round = &point["rounds"][0];
        assert_eq!(round["failed"], 0, "{point}");
        assert!((0.1..1.2).contains(&round["busiest_quota"].as_f64().unwrap()), "{point}");
        assert!(round["throttled"].as_f64() > Some(0.0), "{point}");
    }
    let grown = &points[1]["rounds"][0];
    assert!(grown["shards"].as_u64() >= Some(8), "{grown}");
    assert!(grown["rest_seconds"].as_f64() > Some(0.0), "{grown}");
    // It would be at least 4/3 if the new node served nothing.
    assert!((1.0..1.33).contains(&grown["busiest_to_mean"].as_f64().unwrap()), "{grown}");
    let rate = |at: usize| points[at]["per_second"].as_f64().unwrap();
    for (name, base) in [("to_smallest", 0), ("to_best_etcd", 2)] {
        let ratio = points[1][name]["median"].as_f64().unwrap();
        assert!((ratio - rate(1) / rate(base)).abs() < 1e-6, "{name}: {report}");
    }
    let svg = fs::read_to_string(plot.path()).unwrap();
    assert_eq!(svg.matches("<circle").count(), points.len() + 2 * 2, "four panels: {svg}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn cgroups_are_removed_after_a_signal() {
    slots::run_alone();
    if !needs::met("kvbench::cgroups_are_removed_after_a_signal", Need::ControlGroups) {
        return;
    }
    let cgroup = |pid: i32| {
        let all = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let line = all.lines().find(|line| line.ends_with(&format!("/quorate-{pid}")))?;
        let (root, path) = (Path::new("/sys/fs/cgroup/cpu"), line.split_once(":/")?.1);
        // A container mounts only its own subtree.
        [root.join(path), root.join(format!("quorate-{pid}"))].into_iter().find(|it| it.exists())
    };
    let mut groups = Vec::new();
    // The second run also removes what the first could not.
    for signal in [Signal::KILL, Signal::TERM] {
        let directory = directory();
        let mut command = scale(directory.path());
        let mut run = Process::spawn(command.args(["--without-etcd", "--duration=1h"])).unwrap();
        groups.extend(until("every node has a cgroup", 2 * PATIENCE, || {
            let found: Vec<_> = servers(directory.path()).into_iter().filter_map(cgroup).collect();
            (found.len() == 3).then_some(found)
        }));
        run.signal(signal);
        run.wait().unwrap();
        until("the nodes exit", PATIENCE, || servers(directory.path()).is_empty().then_some(()));
    }
    assert!(!groups.iter().any(|group| group.exists()), "{groups:?}");
}
