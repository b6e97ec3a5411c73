//! kvctl's commands for watches, snapshot reads, leases, locks and elections.

mod locks;
mod watches;

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use quorate_tests::cluster::Certificates;
use quorate_tests::{Cluster, ClusterOptions, Exit, WatchedProcess, binaries};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// Runs shell commands in a temporary directory, against one node with several shards.
struct Shell {
    cluster: Cluster,
    directory: TempDir,
}

impl Shell {
    async fn start() -> Shell {
        Shell::new(Cluster::start(ClusterOptions::of(1, 4, &[])).await)
    }

    fn new(cluster: Cluster) -> Shell {
        let directory = tempfile::tempdir().expect("a directory");
        let kvctl = binaries::path("kvctl").canonicalize().expect("the binary exists");
        symlink(kvctl, directory.path().join("kvctl")).expect("a writable directory");
        Shell { cluster, directory }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("cd \"$0\" || exit; PATH=\"$0:$PATH\"; {line}")]);
        command.arg(self.directory.path()).env("KVCTL_ENDPOINTS", self.cluster.endpoints());
        command
    }

    fn spawn(&self, line: &str) -> WatchedProcess {
        WatchedProcess::spawn(&mut self.command(&format!("exec {line}")))
    }

    /// Checks the exit code, and returns standard output and error without their last newlines.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> [String; 2] {
        let output = self.command(line).output().expect("sh starts");
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).trim_end().to_owned())
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let [stdout, _] = self.run(line, 0);
        stdout
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).expect("one object")
    }

    #[track_caller]
    fn says(&self, line: &str, code: i32, message: &str) {
        let [_, stderr] = self.run(line, code);
        assert!(stderr.contains(message), "{line}: {stderr}");
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), text).expect("a writable directory");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_basic_commands_work_without_options() {
    let sh = Shell::start().await;
    sh.says("kvctl watch config/ --after 1m", 5, "kvctl keyspace alter default --retention");
    let mut watch = sh.spawn("kvctl watch config/ -o json");
    // Only an event shows that the watch has started.
    let writer = sh.spawn("sh -c 'while :; do kvctl put config/ping 1; sleep 0.1; done'");
    watch.line(&["config/ping"]);
    drop(writer);

    sh.ok("kvctl put account/a 1 && kvctl put account/b 2");
    assert_eq!(sh.ok("kvctl scan account/ --snapshot"), "account/a\t1\naccount/b\t2");

    let lease = sh.ok("kvctl lease grant 10s");
    assert_eq!(sh.json(&format!("kvctl lease keep-alive {lease} --once"))["remaining_ms"], 10_000);
    sh.ok(&format!("kvctl put config/a 1 --lease {lease} && kvctl lease revoke {lease}"));
    watch.line(&[r#"{"type":"put","key":"config/a","value":"1","#, &lease]);
    watch.line(&[r#"{"type":"delete","key":"config/a","cause":"lease","#]);

    sh.ok(r"printf '#!/bin/sh\nexit 42\n' > job.sh && chmod +x job.sh");
    sh.run("kvctl lock nightly -- ./job.sh", 42);
    sh.run("kvctl get nightly", 1);
    sh.ok("kvctl lock nightly -- sh -c \
           'kvctl put report done --lock nightly --fence \"$QUORATE_FENCE\"'");
    assert_eq!(sh.ok("kvctl get report"), "done");

    let mut leader = sh.spawn("kvctl elect scheduler node-a");
    assert_eq!(leader.line(&["scheduler\tnode-a"]), sh.ok("kvctl elect scheduler --once"));
    leader.signal(Signal::TERM);
    assert_eq!(leader.wait_exit(), Exit::Code(0));
    sh.run("kvctl elect scheduler --once", 1);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_write_takes_a_lease_and_a_fence() {
    let sh = Shell::start().await;
    sh.write("batch", r#"{"op": "put", "key": "k4", "value": "v"}"#);
    sh.write("txn", r#"{"then": [{"then": [{"op": "incr", "key": "k5"}]}]}"#);
    sh.write("records", "k6\tv\n");
    let writes = [
        "put k1 v",
        "cas k2 --absent --value v",
        "incr k3",
        "batch batch",
        "txn txn",
        "load records",
    ];
    let lease = sh.ok("kvctl lease grant 1h");
    let old = sh.ok("kvctl lock l -- printenv QUORATE_FENCE");
    let mut holder = sh.spawn("kvctl lock l");
    let fence = holder.line(&[]);
    for write in writes {
        sh.ok(&format!("kvctl {write} --lease {lease} --lock l --fence {fence}"));
    }
    for write in writes.into_iter().chain(["del k1", "del k1 k2", "del --prefix k"]) {
        sh.says(&format!("kvctl {write} --lock l --fence {old} -o json"), 5, "FENCED");
    }
    let keys = sh.ok(&format!("kvctl lease show {lease} -o raw"));
    assert_eq!(keys, format!("{lease}\nk1\nk2\nk3\nk4\nk5\nk6"));
    assert_eq!(sh.json("kvctl get k1")["lease_id"], lease);
    assert!(sh.ok("kvctl leases -o tsv").contains(&format!("{lease}\t3600000\t")));
    assert!(sh.ok("kvctl explain put k1 v --lock l --fence 1").contains("checks the fence"));

    assert_eq!(sh.ok("kvctl dump"), "");
    sh.says("kvctl dump", 0, "left out 7 keys with a lease");
    sh.ok("kvctl dump k1 --include-leased | kvctl load -");
    let mut keeper = sh.spawn(&format!("kvctl lease keep-alive {lease}"));
    keeper.line(&[&lease]);
    assert_eq!(sh.ok(&format!("kvctl lease revoke {lease}")), "1");
    assert_eq!(sh.ok("kvctl scan k"), "k1\tv", "the load detached it");
    sh.run(&format!("kvctl lease show {lease}"), 1);
    sh.run(&format!("kvctl lease keep-alive {lease} --once"), 5);
    sh.run(&format!("kvctl put k v --lease {lease}"), 5);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_nested_kvctl_inherits_the_endpoints_keyspace_and_certificates() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.secure();
    cluster.start_all().await;
    let tls = Certificates::flags(&cluster.admin().expect("TLS is on")).join(" ");
    let kvctl = format!("KVCTL_ENDPOINTS=: kvctl --endpoints {} {tls}", cluster.endpoints());
    let sh = Shell::new(cluster);
    sh.ok(&format!("{kvctl} keyspace create jobs --shards 2"));
    sh.ok(&format!(
        "{kvctl} -k jobs lock l -- sh -c 'kvctl incr n --lock l --fence $QUORATE_FENCE'"
    ));
    assert_eq!(sh.ok(&format!("{kvctl} -k jobs get n")), "1");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn options_that_cannot_apply_are_rejected() {
    let sh = Shell::start().await;
    sh.ok("kvctl keyspace create votes --type counter --shards 1");
    for (line, message) in [
        ("put k v --lock l", "--fence"),
        ("put k v --lock '' --fence 1", "must not be empty"),
        ("put k v --lock l --fence ''", "invalid value"),
        ("put k v --lease 0", "decimal id"),
        ("put k v --lease 1 --ttl 1s", "cannot be used with"),
        ("--consistency stale get k --snapshot", "cannot be used with"),
        ("scan --at 812", "expected a cut"),
        ("watch '' --exact", "must not be empty"),
        ("elect e -- true", "needs a VALUE"),
        ("-k votes incr k --lock l --fence 1", "--lock does not apply"),
        ("-k votes incr k --lease 1", "--lease does not apply"),
        ("-k votes dump --snapshot", "--snapshot does not apply"),
        ("-k votes watch", "votes"),
        ("-k votes lock l", "votes"),
    ] {
        sh.says(&format!("kvctl {line}"), 2, message);
    }
}
