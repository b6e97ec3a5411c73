//! The stock etcdctl.

use std::io::Write;
use std::process::{Command, Stdio};

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Cluster, WatchedProcess, until};
use rustix::process::Signal;
use serde_json::Value;

use super::{KEYSPACE, RealEtcd, leader, start};

pub struct Etcdctl(pub String);

impl Etcdctl {
    pub fn of(cluster: &Cluster) -> Etcdctl {
        let nodes = cluster.ids().into_iter().map(|id| cluster.etcd_endpoint(KEYSPACE, id));
        Etcdctl(nodes.collect::<Vec<_>>().join(","))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("etcdctl");
        command.args(["--command-timeout=30s", "--endpoints", &self.0]).args(line.split(' '));
        command
    }

    /// Returns whether it succeeded, and all that it printed.
    fn attempt(&self, line: &str, input: &str) -> (bool, String) {
        let mut command = self.command(line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("etcdctl starts");
        child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("it reads");
        let output = child.wait_with_output().expect("etcdctl ends");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success(), text)
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        let (succeeded, text) = self.attempt(line, "");
        assert!(succeeded, "etcdctl {line}: {text}");
        text
    }

    fn spawn(&self, line: &str) -> WatchedProcess {
        WatchedProcess::spawn(&mut self.command(line))
    }

    pub fn revision(&self, line: &str) -> Value {
        let response: Value = self.run(&format!("{line} -w json")).parse().expect("JSON");
        response["header"]["revision"].clone()
    }

    pub fn wait_for(&self, line: &str, expected: impl Fn(&str) -> bool) {
        until(line, TIMEOUT, || expected(&self.attempt(line, "").1).then_some(()));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keys_watches_leases_and_maintenance() {
    if !met("keys_watches_leases_and_maintenance", Need::Etcd) {
        return;
    }
    let mut cluster = start(3).await;
    let ctl = Etcdctl::of(&cluster);
    assert_eq!(ctl.run("endpoint health --cluster").matches("is healthy").count(), 3);
    assert_eq!(ctl.run("endpoint status").matches(", true, ").count(), 1);
    assert_eq!(ctl.run("member list").matches("started").count(), 3);
    assert_eq!(ctl.run("defrag").matches("Finished defragmenting").count(), 3);
    assert_eq!(ctl.run("endpoint hashkv").lines().count(), 3);
    for line in [
        "user add ada:password",
        "role add app",
        "role grant-permission app readwrite a/ --prefix",
        "user grant-role ada app",
    ] {
        ctl.run(line);
    }
    assert_eq!(ctl.run("user get ada --detail").matches("(prefix a/)").count(), 2);
    for line in [
        "role revoke-permission app a/ --prefix",
        "user revoke-role ada app",
        "role delete app",
        "user delete ada",
    ] {
        ctl.run(line);
    }
    assert_eq!(ctl.run("user list") + &ctl.run("role list"), "root\n");

    let first = ctl.revision("put a/1 one");
    let mut watch = ctl.spawn(&format!("watch a/ --prefix --prev-kv --rev {first}"));
    assert_eq!(ctl.run("put a/2 two"), "OK\n");
    assert_eq!(ctl.run("get a/ --prefix"), "a/1\none\na/2\ntwo\n");
    let txn = "value(\"a/1\") = \"one\"\n\nput a/1 swapped\n\nget a/1\n\n";
    assert_eq!(ctl.attempt("txn", txn), (true, "SUCCESS\n\nOK\n".into()));
    assert_eq!(ctl.attempt("txn", txn), (true, "FAILURE\n\na/1\nswapped\n".into()));
    assert_eq!(ctl.run(&format!("get a/1 --rev {first} --print-value-only")), "one\n");
    assert_eq!(ctl.run("del a/ --prefix"), "2\n");
    for line in ["one", "two", "swapped", "DELETE", "DELETE"] {
        watch.line(&[line]);
    }
    let last = ctl.revision("put b 1");
    assert_eq!(ctl.run(&format!("compaction {last}")), format!("compacted revision {last}\n"));
    let (_, refused) = ctl.attempt(&format!("get a/1 --rev {first}"), "");
    assert!(refused.contains("Error: etcdserver: mvcc: required revision has been compacted"));

    let granted = ctl.run("lease grant 4");
    let lease = granted.split(' ').nth(1).expect("an id");
    ctl.run(&format!("put a/leased v --lease {lease}"));
    let mut renewals = ctl.spawn(&format!("lease keep-alive {lease}"));
    renewals.line(&["keepalived with TTL(4)"]);
    cluster.kill(leader(&cluster).await);
    (0..5).for_each(|_| _ = renewals.line(&["keepalived with TTL(4)"]));
    assert!(ctl.run(&format!("lease timetolive {lease} --keys")).contains("keys([a/leased])"));
    assert!(ctl.run("lease list").contains(lease));
    drop(renewals);
    watch.line(&["DELETE"]);
    assert!(ctl.run(&format!("lease timetolive {lease}")).contains("already expired"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn locks_and_elections() {
    if !met("locks_and_elections", Need::Etcd) {
        return;
    }
    let cluster = start(3).await;
    let ctl = Etcdctl::of(&cluster);
    let has_two_keys = |text: &str| text.split_whitespace().count() == 2;
    let mut holder = ctl.spawn("lock job");
    holder.line(&["job/"]);
    // The command shows that the first holder's key is gone by then.
    let inner = format!("etcdctl --endpoints {} get job/ --prefix --keys-only", ctl.0);
    let mut waiter = ctl.spawn(&format!("lock job -- {inner}"));
    ctl.wait_for("get job/ --prefix --keys-only", has_two_keys);
    holder.signal(Signal::INT);
    assert_eq!(waiter.rest().iter().filter(|line| line.starts_with("job/")).count(), 1);

    let mut observer = ctl.spawn("elect --listen boss");
    let first = ctl.spawn("elect boss first");
    observer.line(&["first"]);
    let mut second = ctl.spawn("elect boss second");
    ctl.wait_for("get boss/ --prefix --keys-only", has_two_keys);
    first.signal(Signal::INT);
    observer.line(&["second"]);
    second.line(&["second"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn make_mirror_migrates_a_live_etcd_and_back() {
    if !met("make_mirror_migrates_a_live_etcd_and_back", Need::Etcd) {
        return;
    }
    let (cluster, etcd) = tokio::join!(start(1), RealEtcd::start());
    let (quorate, etcd) = (Etcdctl::of(&cluster), Etcdctl(etcd.endpoint()));
    for (from, to, name) in [(&etcd, &quorate, "in"), (&quorate, &etcd, "out")] {
        (0..20).for_each(|number| _ = from.run(&format!("put {name}/{number} old")));
        let _mirror = from.spawn(&format!("make-mirror {}", to.0));
        to.wait_for(&format!("get {name}/9"), |text| text.contains("old"));
        from.run(&format!("put {name}/0 new"));
        from.run(&format!("del {name}/1 --prefix"));
        let all = from.run("get i --from-key");
        to.wait_for("get i --from-key", |text| text == all);
    }
}
