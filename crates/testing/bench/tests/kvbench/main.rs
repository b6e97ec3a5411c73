//! End-to-end tests of `kvbench` with tiny plans, against `kvnode` and, if installed, etcd. They
//! check that the results are complete and plausible, and that no process or file is left behind.

mod scale;

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use quorate_testkit::process::Process;
use quorate_tests::needs::{self, Need};
use quorate_tests::{binaries, slots, until};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// The smallest plan that has every trial. It does not set their duration.
const TINY: [&str; 8] = [
    "--rounds=1",
    "--clients=1,4",
    "--keys=300",
    "--warm-up=100ms",
    "--shards=2",
    "--value-size=100",
    "--connections=1",
    "--output=json",
];

/// A short trial duration.
const SHORT: &str = "--duration=700ms";

/// How long to wait for a process to exit.
const PATIENCE: Duration = Duration::from_secs(30);

fn kvbench(directory: &Path, more: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command
        .arg("--kvnode")
        .arg(binaries::path("kvnode"))
        .arg("--dir")
        .arg(directory)
        .args(TINY)
        .args(more);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn directory() -> TempDir {
    tempfile::Builder::new().prefix("quorate-test-").tempdir().expect("a directory")
}

/// Returns the pids of the servers whose data is under `directory`.
fn servers(directory: &Path) -> Vec<i32> {
    let place = format!("{}/kvbench-", directory.display());
    let all = fs::read_dir("/proc").expect("/proc").flatten();
    let pids = all.filter_map(|entry| entry.file_name().to_string_lossy().parse::<i32>().ok());
    let of_ours = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(&place)
    };
    pids.filter(of_ours).collect()
}

fn assert_nothing_is_left(directory: &Path) {
    assert_eq!(servers(directory), [0; 0], "servers still run");
    let left: Vec<_> = fs::read_dir(directory).expect("the directory").flatten().collect();
    assert!(left.is_empty(), "{left:?}");
}

fn json(output: &Output) -> Value {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {error}", output.status);
    serde_json::from_slice(&output.stdout).expect("one JSON object")
}

fn list<'v>(of: &'v Value, name: &str) -> &'v Vec<Value> {
    of[name].as_array().unwrap_or_else(|| panic!("{name} is a list: {of}"))
}

/// Checks that this many rows report the errors of their load, and that there were none.
fn assert_loads_without_errors(rows: &[Value], loads: usize) {
    let errors: Vec<u64> = rows.iter().filter_map(|row| row["errors"].as_u64()).collect();
    assert_eq!(errors, vec![0; loads], "{rows:?}");
}

/// Checks that, in a run of one round, the row `ratio` is `this` divided by `base`.
fn assert_ratio(rows: &[Value], ratio: &str, this: &str, base: &str) {
    let [ratio, this, base] = [ratio, this, base].map(|name| {
        let row = rows.iter().find(|row| row["name"] == name);
        row.and_then(|row| row["median"].as_f64()).unwrap_or_else(|| panic!("{name}: {rows:?}"))
    });
    assert!((ratio * base / this - 1.0).abs() < 1e-6, "{ratio} is not {this} / {base}");
}

/// Checks that every contender has results for every trial, and that they are plausible.
fn assert_plausible(report: &Value, contenders: &[&str]) {
    let samples = list(report, "samples");
    // One load, and each operation by each number of clients.
    let operations = list(&report["plan"], "operations").len();
    assert_eq!(samples.len(), contenders.len() * (1 + 2 * operations));
    for sample in samples {
        let name = sample["contender"].as_str().expect("a name");
        assert!(contenders.contains(&name), "{name}");
        let figure = |name: &str| {
            sample[name].as_f64().unwrap_or_else(|| panic!("{name} is a number: {sample}"))
        };
        let within = |name: &str, least: f64, most: f64| {
            let value = figure(name);
            assert!((least..=most).contains(&value), "{name} is {value}: {sample}");
        };
        let operation = sample["operation"].as_str().expect("a name");
        match operation {
            "load" => within("operations", 300.0, 300.0),
            _ => {
                within("operations", 10.0, 1e6);
                within("seconds", 0.7, 20.0);
            }
        }
        within("failed", 0.0, 0.0);
        let rate = figure("operations") / figure("seconds");
        assert!((figure("per_second") / rate - 1.0).abs() < 1e-6, "{sample}");
        within("p50_us", 20.0, 1e6);
        within("p99_us", figure("p50_us"), 1e7);
        // CPU time is counted in ticks of 10 ms, which a few hundred operations may not fill.
        let least = if figure("operations") < 500.0 { 0.0 } else { 1.0 };
        within("server_cpu_us", least, 1e5);
        within("client_cpu_us", least, 1e5);
        within("memory_bytes", 3e6, 1e10);
        within("disk_bytes", 3e4, 1e10);
        if ["get", "stale_get", "scan"].contains(&operation) {
            assert!(sample["syncs_per_write"].is_null(), "{sample}");
        } else {
            // One client's write waits for a majority, and the third node syncs it too, soon. Of
            // many writes one sync is shared.
            let least = if sample["clients"] == 1 { 1.5 } else { 0.02 };
            within("syncs_per_write", least, 4.0);
        }
    }
    let medians = list(report, "medians");
    assert_eq!(medians.len(), samples.len(), "of one round each is its own median");
    for (median, sample) in medians.iter().zip(samples) {
        for (name, value) in median.as_object().expect("an object") {
            let expected = &sample[name];
            assert!(
                value == expected || value.as_f64() == expected.as_f64(),
                "{name}: {value} is not {expected}"
            );
        }
    }
}

#[test]
fn ours_alone_is_measured_and_nothing_is_left() {
    slots::run_alone();
    let directory = directory();
    let output = kvbench(directory.path(), &["--without-etcd", "--log-store=file", SHORT])
        .output()
        .expect("kvbench runs");
    let report = json(&output);
    assert_plausible(&report, &["quorate_bare", "quorate_native"]);
    assert!(list(&report, "ratios").is_empty());
    assert_eq!(report["machine"]["etcd"], Value::Null);
    assert_eq!(report["machine"]["log_store"], "file");
    assert_eq!(report["plan"]["duration"], 0.7);
    assert_nothing_is_left(directory.path());
}

#[test]
fn etcd_is_measured_beside_ours() {
    slots::run_alone();
    if !needs::met("kvbench::etcd_is_measured_beside_ours", Need::Etcd) {
        return;
    }
    let directory = directory();
    let all = "--operations=put,get,stale-get,mixed,swap,scan";
    let output = kvbench(directory.path(), &[SHORT, all]).output().expect("kvbench runs");
    let report = json(&output);
    assert_plausible(&report, &["quorate_bare", "quorate_native", "etcd"]);
    let version = report["machine"]["etcd"].as_str().expect("a version");
    assert!(version.starts_with("etcd Version: 3."), "{version}");
    let ratios = list(&report, "ratios");
    assert_eq!(ratios.len(), 2 * 13);
    let medians = list(&report, "medians");
    for ratio in ratios {
        let rate = |contender: &Value| {
            let same = |row: &&Value| {
                row["contender"] == *contender
                    && row["operation"] == ratio["operation"]
                    && row["clients"] == ratio["clients"]
            };
            let row = medians.iter().find(same).expect("its medians");
            row["per_second"].as_f64().expect("a number")
        };
        let expected = rate(&ratio["contender"]) / rate(&ratio["to"]);
        let median = ratio["per_second"]["median"].as_f64().expect("a number");
        assert!((median / expected - 1.0).abs() < 1e-6, "{ratio} is not {expected}");
    }
    assert_nothing_is_left(directory.path());
}

#[test]
fn transactions_of_two_puts_are_compared_with_etcd_and_another_binary() {
    slots::run_alone();
    let directory = directory();
    let run = |more: &[&str]| {
        let mut command = kvbench(directory.path(), &[SHORT, "--operations=txn"]);
        json(&command.args(more).output().expect("kvbench runs"))
    };
    let report = run(&["--versus", binaries::path("kvnode").to_str().unwrap()]);
    let rows = list(&report, "rows");
    assert_eq!(rows.len(), 2 * 2, "both ways with each number of clients");
    for row in rows {
        assert!(row["this"]["failed"] == 0 && row["other"]["failed"] == 0, "{row}");
        assert!(row["ratio"]["median"].as_f64() > Some(0.0), "{row}");
    }
    if needs::met("kvbench --operations txn", Need::Etcd) {
        let report = run(&["--bare-only"]);
        assert!(list(&report, "samples").iter().all(|sample| sample["failed"] == 0), "{report}");
        let ratios = list(&report, "ratios");
        assert_eq!(ratios.len(), 1 + 2, "the load, and each number of clients");
        for ratio in &ratios[1..] {
            assert!(ratio["operation"] == "txn" && ratio["contender"] == "quorate_bare", "{ratio}");
            assert!(ratio["per_second"]["median"].as_f64() > Some(0.0), "{ratio}");
        }
    }
    assert_nothing_is_left(directory.path());
}

#[test]
fn the_slower_of_two_programs_is_told_apart() {
    slots::run_alone();
    let (directory, beside) = (directory(), directory());
    let slower = beside.path().join("kvnode");
    let kvnode = binaries::path("kvnode");
    // These nodes allow only two concurrent requests per connection.
    let script = format!("#!/bin/sh\nQUORATE_MAX_CALLS_PER_CONNECTION=2 exec {kvnode:?} \"$@\"\n");
    fs::write(&slower, script).expect("it is written");
    fs::set_permissions(&slower, Permissions::from_mode(0o700)).expect("it is this test's own");
    let mut command = kvbench(directory.path(), &[SHORT, "--operations=put", "--clients=64"]);
    let report = json(&command.arg("--versus").arg(slower).output().expect("kvbench runs"));
    let rows = list(&report, "rows");
    assert_eq!(rows.len(), 2 * 3, "both ways with each number of clients");
    let row = rows.iter().find(|row| row["contender"] == "quorate_bare" && row["clients"] == 64);
    let row = row.expect("it was asked for");
    let [this, other] = ["this", "other"].map(|it| row[it]["per_second"].as_f64().expect("a rate"));
    let ratio = row["ratio"]["median"].as_f64().expect("a number");
    assert!(ratio > 1.5 && (ratio - this / other).abs() < 1e-6, "{row}");
    assert_nothing_is_left(directory.path());
}

/// Runs the scenarios that fit into a minute. The others use the same code.
#[test]
fn a_table_has_every_figure_of_its_chapters() {
    slots::run_alone();
    if !needs::met("kvbench::a_table_has_every_figure_of_its_chapters", Need::Etcd) {
        return;
    }
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["table", "--short", "--only=speed,apart,age,leader", "--output=json"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let sheet = json(&command.output().expect("kvbench runs"));
    let entrants: Vec<&str> = list(&sheet, "entrants").iter().filter_map(Value::as_str).collect();
    assert_eq!(entrants[0], "quorate");
    assert!(entrants[1].starts_with("etcd 3."), "{entrants:?}");
    assert_eq!(entrants[2..], ["no-op servers"]);
    let lines = list(&sheet, "lines");
    assert!(lines.len() > 25, "{lines:?}");
    for line in lines {
        let medians = list(line, "medians");
        assert_eq!(medians.len(), entrants.len());
        let (noop, stores) = medians.split_last().expect("some");
        let is_figure = |one: &Value| one.as_f64().is_some_and(|one| one > 0.0);
        assert!(stores.iter().all(is_figure), "{line}");
        // The no-op servers must have a result wherever they are the baseline.
        let is_compared = line["title"].as_str().is_some_and(|title| title.contains("do nothing"));
        assert!(is_figure(noop) || !is_compared && noop.is_null(), "{line}");
        // Such an operation takes a round trip at least, in microseconds.
        if line["title"].as_str().is_some_and(|it| it.contains("apart") && it.ends_with("p50")) {
            assert!(stores.iter().all(|one| one.as_f64() >= Some(2_000.0)), "{line}");
        }
        assert!(line["ratio"]["median"].is_number(), "{line}");
    }
    assert_nothing_is_left(directory.path());
}

/// Starts a long run and waits until it is measuring.
fn started(directory: &Path) -> Process {
    let mut command = kvbench(directory, &["--without-etcd", "--duration=300s"]);
    let mut child = Process::spawn(&mut command).expect("kvbench runs");
    let mut lines = BufReader::new(child.stderr.take().expect("it is a pipe"));
    let mut seen = String::new();
    while !seen.contains("load") {
        let length = lines.read_line(&mut seen).expect("lines");
        assert!(length > 0, "it ended: {seen}");
    }
    child.stderr = Some(lines.into_inner());
    assert_eq!(servers(directory).len(), 3, "the servers run");
    child
}

#[test]
fn signals_end_the_servers_and_remove_their_data() {
    slots::run_alone();
    for sent in [Signal::INT, Signal::TERM] {
        let directory = directory();
        let mut child = started(directory.path());
        child.signal(sent);
        let status = child.wait().expect("it is this test's child");
        assert_eq!(status.code(), Some(130), "{sent:?}");
        let mut error = String::new();
        let mut stderr = child.stderr.take().expect("it is a pipe");
        stderr.read_to_string(&mut error).expect("text");
        assert!(error.contains("kvbench: interrupted"), "{error}");
        assert_nothing_is_left(directory.path());
    }
}

#[test]
fn a_kill_of_kvbench_ends_our_servers() {
    slots::run_alone();
    let directory = directory();
    let mut child = started(directory.path());
    child.signal(Signal::KILL);
    child.wait().expect("it is this test's child");
    until("the servers have ended", PATIENCE, || {
        servers(directory.path()).is_empty().then_some(())
    });
}

#[test]
fn invalid_arguments_give_a_message_and_an_exit_code() {
    slots::run_alone();
    for (arguments, sentence) in [
        (&["--clients=0"][..], "'0' for '--clients"),
        (&["--clients=1,300"], "use --connections 2 or more"),
        (&["--value-size=8"], "8 is not in 16..=1048576"),
        (&["--duration=4"], "expected a duration from 1ms to 1h"),
        (&["--versus=/none/kvnode"], "kvnode not found at /none/kvnode (--versus)"),
        (&["--etcd=/none/etcd"], "etcd not found at /none/etcd (--etcd)"),
        (&["--etcd=/none/etcd", "--without-etcd"], "cannot be used with"),
    ] {
        let directory = directory();
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
        let command = command.arg("--dir").arg(directory.path()).arg("--kvnode=/proc/self/exe");
        let output = command.args(arguments).output().expect("kvbench runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {error}");
        assert!(error.contains(sentence), "{arguments:?}: {error}");
    }
    // An error that only the node can detect is reported with the node's message.
    let directory = directory();
    let more = ["--without-etcd", "--log-store=rocks", SHORT];
    let output = kvbench(directory.path(), &more).output().expect("kvbench runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("of quorate exited unexpectedly (exit status: 2)"), "{error}");
    assert!(error.contains("expected sled or file"), "{error}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn transactions_are_compared_with_puts() {
    slots::run_alone();
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["txn", "--rounds=1", "--clients=4", "--accounts=100", "--duration=1s", "-ojson"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 11);
    assert!(rows.iter().all(|row| row["median"].as_f64() > Some(0.0)), "{report}");
    assert_loads_without_errors(rows, 6);
    assert_ratio(
        rows,
        "4 clients, 10 accounts: rate / that of 1 client",
        "4 clients, 10 accounts: transfers per second",
        "1 client, 10 accounts: transfers per second",
    );
    assert_nothing_is_left(directory.path());
}

#[test]
fn watches_and_leases_are_measured() {
    slots::run_alone();
    let directory = directory();
    let with_etcd = needs::met("watches_and_leases_are_measured", Need::Etcd);
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args([
        "watch",
        "--rounds=1",
        "--clients=4",
        "--shards=2",
        "--duration=300ms",
        "-ojson",
    ]);
    command.args(["--watchers=5", "--events=20", "--leases=20", "--ttl=3", "--hold=4s"]);
    command.args((!with_etcd).then_some("--without-etcd"));
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), if with_etcd { 29 } else { 14 }, "{report}");
    for row in rows {
        let is_zero = row["median"].as_f64().unwrap() == 0.0;
        assert_eq!(is_zero, row["name"].as_str().unwrap().starts_with("leases "), "{row}");
    }
    assert_loads_without_errors(rows, if with_etcd { 11 } else { 7 });
    if with_etcd {
        let pairs = [("native API", "separate"), ("etcd API", "separate"), ("etcd API", "shared")];
        for (api, streams) in pairs {
            let rate = |of: &str| format!("events per second: {of}, {streams} streams");
            let ratio = format!("{streams} streams: {api} / etcd");
            assert_ratio(rows, &ratio, &rate(api), &rate("etcd"));
        }
    }
    assert_nothing_is_left(directory.path());
}

#[test]
fn the_etcd_api_is_compared_with_etcd() {
    slots::run_alone();
    if !needs::met("the_etcd_api_is_compared_with_etcd", Need::Etcd) {
        return;
    }
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["etcd", "--rounds=1", "--clients=4", "--keys=1200", "--kills=1"]);
    command.args(["--duration=600ms", "-ojson"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 21, "{report}");
    assert_loads_without_errors(rows, 8);
    assert!(rows.iter().all(|row| row["median"].as_f64().unwrap() > 0.0), "{report}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn secure_clusters_are_compared_with_plain_ones() {
    slots::run_alone();
    let directory = directory();
    let with_etcd = needs::met("secure_clusters_are_compared_with_plain_ones", Need::Etcd);
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["secure", "--rounds=1", "--clients=4", "--keys=300", "--duration=600ms"]);
    command.args((!with_etcd).then_some("--without-etcd")).arg("-ojson");
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = list(&report, "rows");
    assert_eq!(rows.len(), if with_etcd { 16 } else { 6 }, "{report}");
    assert_loads_without_errors(rows, if with_etcd { 8 } else { 4 });
    let ratios = [
        ["quorate, secure / plain", "secure quorate", "plain quorate"],
        ["etcd, secure / plain", "secure etcd", "plain etcd"],
        ["plain, quorate / etcd", "plain quorate", "plain etcd"],
        ["secure, quorate / etcd", "secure quorate", "secure etcd"],
    ];
    for names in ratios.iter().filter(|names| with_etcd || !names[0].contains("etcd")) {
        for trial in ["puts", "gets"] {
            let [ratio, this, base] =
                names.map(|it| format!("{trial} per second, 4 clients: {it}"));
            assert_ratio(rows, &ratio, &this, &base);
        }
    }
    assert_nothing_is_left(directory.path());
}

#[test]
fn crdt_updates_are_compared_with_puts() {
    slots::run_alone();
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["crdt", "--rounds=1", "--clients=4", "--shards=2", "--duration=1s", "-ojson"]);
    command.args(["--updates=100", "--members=500"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 7);
    assert!(rows.iter().all(|row| row["ratio"].as_f64().unwrap() > 0.0), "{report}");
    assert!(rows[..5].iter().all(|row| row["errors"] == serde_json::json!([0, 0])), "{report}");
    assert!(rows[0]["baseline"].as_f64().unwrap() >= 50.0, "a put takes a round trip: {report}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn backups_restores_and_mirrors_are_measured() {
    slots::run_alone();
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["backup", "--rounds=1", "--clients=4", "--shards=2", "--duration=1s", "-ojson"]);
    command.args(["--keys=500", "--foreground-rate=50"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 21);
    assert_loads_without_errors(rows, 8);
    assert!(rows.iter().all(|row| row["median"].as_f64().unwrap() > 0.0), "{report}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn expiry_is_measured() {
    slots::run_alone();
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["expiry", "--keys=500", "--shards=2", "--duration=1s", "--foreground-rate=50"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.arg("-ojson").output().unwrap());
    let rows = list(&report, "rows");
    assert_eq!(rows.len(), 7);
    assert_loads_without_errors(rows, 2);
    assert!(rows.iter().all(|row| row["median"].as_f64() > Some(0.0)), "{report}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn both_stores_are_measured_and_plotted_at_each_size() {
    slots::run_alone();
    if !needs::met("kvbench::both_stores_are_measured_and_plotted_at_each_size", Need::Etcd) {
        return;
    }
    let (directory, plot) = (directory(), tempfile::NamedTempFile::new().unwrap());
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command
        .args(["size", "--keys=2000,500", "--puts=300", "--duration=400ms", "-ojson", "--plot"])
        .arg(plot.path());
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let points = list(&report, "points");
    let measured: Vec<_> =
        points.iter().map(|it| format!("{} {}", it["store"], it["keys"])).collect();
    assert_eq!(measured, ["\"quorate\" 500", "\"quorate\" 2000", "\"etcd\" 500", "\"etcd\" 2000"]);
    for name in
        ["new_rate", "overwrite_rate", "get_rate", "memory_mib", "disk_mib", "restart_seconds"]
    {
        assert!(points.iter().all(|point| point[name].as_f64() > Some(0.0)), "{name}: {report}");
    }
    let svg = fs::read_to_string(plot.path()).unwrap();
    assert_eq!(svg.matches("<circle").count(), 4 * points.len(), "four panels: {svg}");
    assert_nothing_is_left(directory.path());
}

/// Returns `kvbench values` with a tiny plan.
fn values(directory: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["values", "--keys=600", "--clients=4", "--rate=50", "--duration=2s"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory);
    command
}

#[test]
fn both_apis_are_compared_with_etcd_by_value_size() {
    slots::run_alone();
    if !needs::met("kvbench::both_apis_are_compared_with_etcd_by_value_size", Need::Etcd) {
        return;
    }
    let (directory, plot) = (directory(), tempfile::NamedTempFile::new().unwrap());
    let mut command = values(directory.path());
    command.args(["--sizes=256,16KiB", "--sweep-duration=1s", "--compact-every=1s", "-ojson"]);
    let report = json(&command.arg("--plot").arg(plot.path()).output().unwrap());
    let columns = list(&report, "columns");
    let names: Vec<_> = columns.iter().filter_map(|column| column["name"].as_str()).collect();
    assert_eq!(names, ["etcd API", "native API", "etcd", "etcd API / etcd", "native API / etcd"]);
    let median = |column: usize, name: &str| {
        let row = list(&columns[column], "rows").iter().find(|row| row["name"] == name);
        row.and_then(|row| row["median"].as_f64()).unwrap_or_else(|| panic!("{name}: {report}"))
    };
    for (column, loads) in [(0, 11), (1, 9), (2, 11)] {
        assert_loads_without_errors(list(&columns[column], "rows"), loads);
        for name in [
            "4 KiB: … in the first quarter",
            "4 KiB: … in the last quarter",
            "4 KiB: gets/s",
            "4 KiB: restart after kill -9, s",
            "4 KiB: steady put p99, ms",
            "4 KiB: first page of 500 keys, p50, ms",
            "large, 64 KiB: puts/s",
            "sweep, 256 B: gets/s",
        ] {
            assert!(median(column, name) > 0.0, "{name}: {report}");
        }
        assert!((25.0..100.0).contains(&median(column, "4 KiB: steady puts/s")), "{report}");
        // Each node writes every value at least to its log. The kernel does not count tmpfs.
        let written = median(column, "4 KiB: bytes written per byte put");
        assert!(written > 0.9 || written == 0.0, "{report}");
    }
    assert!([0, 2].iter().all(|column| median(*column, "4 KiB: compactions") >= 1.0), "{report}");
    let rate = |column| median(column, "4 KiB: puts/s");
    assert!((rate(4) * rate(2) / rate(1) - 1.0).abs() < 1e-6, "{report}");
    let svg = fs::read_to_string(plot.path()).unwrap();
    assert_eq!(svg.matches("<circle").count(), 4 * 3 * 2, "panels, stores and sizes: {svg}");
    assert!(svg.contains("16 KiB"), "{svg}");
    assert_nothing_is_left(directory.path());
}

#[test]
fn one_row_of_two_binaries_is_profiled_and_shows_its_errors() {
    slots::run_alone();
    let (directory, beside) = (directory(), directory());
    let mut command = values(directory.path());
    command.args(["--only=puts", "--apis=native", "--without-etcd"]);
    command.arg("--versus").arg(binaries::path("kvnode"));
    let profiler = format!("--profiler=echo $1 $2 > {:?}/$3", beside.path());
    let output = command.arg(profiler).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(table.contains("native API / other native API"), "{table}");
    let rates = table.lines().find(|line| line.contains("4 KiB: puts/s")).expect("the rates");
    assert_eq!(rates.matches("(0 errors)").count(), 2, "{table}");
    for name in ["round-1-4-KiB-native-API-put", "round-1-4-KiB-other-native-API-put"] {
        let arguments = fs::read_to_string(beside.path().join(name)).unwrap();
        let (ids, seconds) = arguments.trim().split_once(' ').unwrap();
        assert_eq!((ids.split(',').count(), seconds), (3, "2.5"));
    }
    assert_nothing_is_left(directory.path());
}

#[test]
fn loads_are_compared_with_puts_on_the_default_number_of_shards() {
    let directory = directory();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvbench"));
    command.args(["load", "--rounds=1", "--keys=500", "--duration=500ms", "-ojson"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let report = json(&command.output().unwrap());
    let rows = list(&report, "rows");
    assert_eq!(rows.len(), 7);
    assert_loads_without_errors(rows, 4);
    assert!(rows.iter().all(|row| row["median"].as_f64() > Some(0.0)), "{report}");
    assert_nothing_is_left(directory.path());

    let help = Command::new(binaries::path("kvnode")).args(["start", "--help"]).output().unwrap();
    let help =
        String::from_utf8_lossy(&help.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    let default = format!("1 to 4096 [default: {}]", report["machine"]["shards"]);
    assert!(help.contains(&default), "kvnode has another default: {help}");
}

/// Runs a subcommand with gates briefly, and expects one of the exit `codes`.
fn gated(arguments: &[&str], codes: &[i32]) -> Value {
    slots::run_alone();
    let (directory, mut command) = (directory(), Command::new(env!("CARGO_BIN_EXE_kvbench")));
    command.args(arguments).args(["--without-etcd", "--duration=3s", "-ojson"]);
    command.arg("--kvnode").arg(binaries::path("kvnode")).arg("--dir").arg(directory.path());
    let output = command.output().expect("kvbench runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code().is_some_and(|code| codes.contains(&code)), "{error}");
    assert_nothing_is_left(directory.path());
    serde_json::from_slice(&output.stdout).expect("one JSON object")
}

#[test]
fn gray_faults_are_measured_through_both_apis() {
    if !needs::met("kvbench gray", Need::Nftables) || !needs::met("kvbench gray", Need::Fuse) {
        return;
    }
    let report = gated(&["gray", "--only=link,leader-disk", "--rate=30", "--shards=1"], &[0]);
    assert_eq!(list(&report, "rows").len(), 4);
    for row in list(&report, "rows") {
        assert!((80..=100).contains(&row["requests"].as_u64().unwrap()), "{row}");
        assert!(row["p99_ms"].as_f64() > Some(0.0), "{row}");
    }
}

#[test]
fn throughput_is_plotted_by_offered_load() {
    let plot = tempfile::NamedTempFile::new().unwrap();
    // A run this short may miss a gate. The step `gates` of the release tier enforces them.
    let report =
        gated(&["overload", "--only=transfers", "--plot", plot.path().to_str().unwrap()], &[0, 3]);
    let steps = list(&report["loads"][0], "steps");
    assert!(steps[0]["succeeded"].as_f64() > Some(0.0), "{report}");
    assert!(steps[3]["sent"].as_f64() > steps[3]["succeeded"].as_f64(), "{report}");
    assert_eq!(fs::read_to_string(plot).unwrap().matches("<circle").count(), 2 * steps.len());
}
