//! Notices and advice where a command does not do what a new user expects.

use std::process::{Command, Stdio};

use quorate_client::api::{Failure, Reason};
use quorate_fake_cluster::{FakeCluster, Step};
use quorate_tests::needs::{Need, met};

use crate::{call, call_with, run};

#[test]
fn dump_keeps_its_output_and_names_the_option_that_was_meant() {
    let fake = FakeCluster::single();
    call(&fake, &["put", "a.json", "1"]).ends(0);
    for (word, output, notice) in
        [("out.json", "", "use --file out.json"), ("-ojson", "a.json\t1\n", "use --format jsonl")]
    {
        let dump = call(&fake, &["dump", word]);
        assert!(dump.stderr.contains(notice), "{dump:?}");
        assert_eq!(dump.ends(0), output);
    }
    assert_eq!(call(&fake, &["dump", "a.json"]).stderr, "1 record\n");
}

#[test]
fn a_cut_is_also_shown_as_a_time() {
    let dump = call(&FakeCluster::single(), &["dump", "--at", "65536000000000000"]);
    let expected = "read at cut 65536000000000000\nthat is 2001-09-09T01:46:40.000Z\n";
    assert!(dump.stderr.starts_with(expected), "{dump:?}");
}

#[test]
fn load_names_each_ignored_field_once() {
    let fake = FakeCluster::single();
    let load = |text: &str| call_with(&fake, &["load", "-", "--format=jsonl"], text.as_bytes());
    let said = load(&"{\"key\":\"a\",\"value\":\"1\",\"ttl\":5,\"x\":[]}\n".repeat(2)).stderr;
    assert!(said.contains("line 1: the field ttl is ignored; to make keys expire"), "{said}");
    assert_eq!(said.matches("is ignored").count(), 2, "{said}");
    let scanned = call(&fake, &["scan", "-ojson"]).ends(0);
    assert!(!load(&scanned).stderr.contains("ignored"));
}

#[test]
fn advice_for_users_of_the_api_is_given_in_commands() {
    let fake = FakeCluster::single();
    fake.always(1, Step::Fail(Failure::of(Reason::WrongKind, "no; use the Crdt service")));
    let said = call(&fake, &["get", "a"]).stderr;
    assert!(said.contains("no; read it with get or scan"), "{said}");
}

#[test]
fn without_a_cluster_kvnode_dev_is_suggested() {
    if !met("without_a_cluster_kvnode_dev_is_suggested", Need::Namespaces) {
        return;
    }
    for (line, hints) in [
        ("get a", 1),
        ("status", 1),
        ("watch", 1),
        ("user list --endpoint 127.0.0.1", 1),
        ("status -ojson", 0),
        ("status --endpoint 127.0.0.1:1", 0),
    ] {
        // The namespace hides a cluster that runs on this machine.
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", r#"ip link set lo up && exec "$0" "$@""#]);
        command.args([env!("CARGO_BIN_EXE_kvctl"), "--timeout=1s"]).args(line.split(' '));
        command.env_remove("KVCTL_ENDPOINTS").stdout(Stdio::piped()).stderr(Stdio::piped());
        let called = run(command, b"");
        assert_eq!(called.stderr.matches("`kvnode dev`").count(), hints, "{line}: {called:?}");
        called.ends(3);
    }
}
