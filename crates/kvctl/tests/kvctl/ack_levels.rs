//! `--ack`.

use quorate_client::api::Reason;
use quorate_fake_cluster::{FakeCluster, Step};
use serde_json::{Value, json};

use crate::{call, call_with};

#[test]
fn the_receipt_states_the_level_delivered() {
    let fake = FakeCluster::single();
    assert_eq!(
        call(&fake, &["put", "a", "1", "--ack", "leader", "-v"]).stderr,
        "eventual · not committed yet · shard 1 · term 2 · index 1 · n1 · ack leader · \
         1 of 3 copies\n"
    );
    let all = call(&fake, &["put", "a", "1", "--ack", "all", "-o", "json"]).ends(0);
    let receipt = &serde_json::from_str::<Value>(&all).unwrap()["receipt"];
    assert_eq!(
        json!([receipt["ack"], receipt["copies"], receipt["replicas"]]),
        json!(["all", 3, 3])
    );
    let stronger = call(&fake, &["incr", "a", "--ack", "leader"]);
    assert!(stronger.stderr.starts_with("acknowledged by a quorum: "), "{stronger:?}");
}

#[test]
fn a_write_with_too_few_copies_stands_and_exits_with_4() {
    let fake = FakeCluster::single();
    fake.script(1, [Reason::FewerCopies, Reason::Internal].map(Step::Refuse));
    let called = call(&fake, &["put", "a", "1", "--ack", "all", "-o", "json"]);
    let expected = r#"{"reason":"FEWER_COPIES","outcome":"applied","message":"the write stands: "#;
    assert!(
        called.stderr.starts_with(expected) && called.stderr.contains("--write-id"),
        "{called:?}"
    );
    called.ends(4);
}

#[test]
fn an_asynchronous_load_counts_and_journals_only_committed_records() {
    let fake = FakeCluster::single();
    let load = || {
        let directory = tempfile::tempdir().unwrap();
        let journal = directory.path().join("journal");
        let words = ["load", "-", "--ack", "leader", "--journal", journal.to_str().unwrap()];
        (call_with(&fake, &words, b"a\t1\n"), std::fs::read_to_string(journal).unwrap())
    };
    let (called, journal) = load();
    assert_eq!(called.ends(0), "1 put, 0 unchanged, 0 failed, 0 unknown\n");
    assert_eq!(journal, "a\t1\t1\n");

    fake.state().read_term += 1;
    let (called, journal) = load();
    assert!(called.stderr.starts_with("line 1: possibly lost: "), "{called:?}");
    assert_eq!(called.ends(4), "0 put, 0 unchanged, 0 failed, 1 unknown\n");
    assert_eq!(journal, "");
}
