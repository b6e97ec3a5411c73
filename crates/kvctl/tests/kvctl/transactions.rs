//! `txn`, `txns`, `time accept` and `bench transfer`.

use std::time::Duration;

use quorate_client::api::txn_result::Kind;
use quorate_client::api::{
    BatchResult, CommitResponse, PreparedTransaction, ProgramResult, Reason, ScanRow, TxnIntent,
    TxnResult, TxnScanResult, TxnWaiter,
};
use quorate_fake_cluster::{FakeCluster, Step};
use serde_json::Value;

use crate::{call, call_with};

const PROGRAM: &[u8] = br#"{
    "then": [{"op": "incr", "key": "n"}, {"op": "scan", "prefix": "p"},
             {"op": "txn", "else": [{"op": "delete_range", "prefix": "p"}]}],
    "else": [{"op": "get", "key": "a"}]}"#;

fn branch(succeeded: bool, results: Vec<Kind>) -> ProgramResult {
    let results = results.into_iter().map(|kind| TxnResult { kind: Some(kind) }).collect();
    ProgramResult { succeeded, results }
}

/// Starts a cluster that gives this response twice.
fn responding(applied: bool, result: ProgramResult) -> FakeCluster {
    let fake = FakeCluster::single();
    let response = CommitResponse { applied, result: Some(result), ..Default::default() };
    fake.state().commit_responses = vec![response; 2].into();
    fake
}

fn found() -> BatchResult {
    let value = "x\n".into();
    BatchResult { condition_held: true, found: true, number: 7, value, ..Default::default() }
}

#[test]
fn results_follow_the_branches_that_ran() {
    let rows = vec![ScanRow { key: "p1".into(), value: "v".into(), ..Default::default() }];
    let scan = Kind::Scan(TxnScanResult { rows, count: 1, ..Default::default() });
    let nested = Kind::Nested(branch(false, vec![Kind::DeleteRange(3)]));
    let fake = responding(true, branch(true, vec![Kind::Key(found()), scan, nested]));
    assert_eq!(call_with(&fake, &["txn", "-"], PROGRAM).ends(0), "n\t7\np1\tv\np..q\t3\n");
    let json: Value = call_with(&fake, &["txn", "-ojson"], PROGRAM).ends(0).parse().unwrap();
    assert_eq!(json["succeeded"], true);
    assert_eq!(json["results"][0]["number"], 7);
    assert_eq!(json["results"][1]["rows"][0]["key"], "p1");
    assert_eq!(json["results"][2]["results"][0]["deleted"], 3);
}

#[test]
fn the_else_branch_and_a_false_condition_exit_with_1() {
    let run = |applied, succeeded, result| {
        let fake = responding(applied, branch(succeeded, vec![Kind::Key(result)]));
        call_with(&fake, &["txn"], PROGRAM)
    };
    assert_eq!(run(true, false, found()).ends(1), "a\tx\\n\n");
    let replayed = run(true, false, BatchResult { value_omitted: true, ..found() });
    assert!(replayed.stderr.contains("the value of a is omitted"), "{replayed:?}");
    assert_eq!(replayed.ends(1), "");
    let refused = run(false, true, BatchResult::default());
    assert_eq!(refused.stderr, "not applied: the condition on n does not hold\n");
    assert_eq!(refused.ends(1), "");
}

#[test]
fn deleting_every_key_needs_yes() {
    let fake = responding(true, branch(true, vec![Kind::DeleteRange(3)]));
    let program = br#"{"then": [{"op": "delete_range", "start": "", "end": ""}]}"#;
    call_with(&fake, &["txn"], program).ends(2);
    for bounds in [r#""start": "a", "end": """#, r#""start_base64": "", "end": "b""#] {
        let nested = format!(
            r#"{{"else": [{{"op": "txn", "then": [{{"op": "delete_range", {bounds}}}]}}]}}"#
        );
        let refused = call_with(&fake, &["txn"], nested.as_bytes());
        assert!(refused.stderr.contains("an empty prefix or bound"), "{refused:?}");
        refused.ends(2);
    }
    assert!(fake.state().commits.is_empty());
    call_with(&fake, &["txn", "--yes"], program).ends(0);
}

#[test]
fn an_unknown_outcome_is_retried_with_its_write_id() {
    let fake = FakeCluster::single();
    fake.script(1, [Step::Refuse(Reason::OutcomeUnknown), Step::Refuse(Reason::TimeAhead)]);
    let lost = call_with(&fake, &["txn"], PROGRAM);
    assert_eq!(lost.code, Some(4), "{lost:?}");
    let id = lost.stderr.split(' ').skip_while(|word| *word != "--write-id").nth(1).unwrap();
    call_with(&fake, &["--write-id", id, "txn"], PROGRAM).ends(0);
    let session = |at: usize| fake.state().commits[at].1.session.clone().unwrap();
    assert_eq!((session(2).id, session(2).sequence), (session(0).id, session(0).sequence));
}

#[test]
fn txns_shows_what_is_held_and_what_waits() {
    let (fake, id) = (FakeCluster::single(), "ab".repeat(16));
    assert_eq!(call(&fake, &["txns"]).ends(0), "");
    call(&fake, &["txns", &id]).ends(1);
    call(&fake, &["txns", "ab"]).ends(2);
    fake.state().prepared.unreachable_shards = vec![4];
    call(&fake, &["txns", &id]).ends(3);
    let age = Duration::from_secs(2).try_into().ok();
    fake.state().prepared.transactions = vec![PreparedTransaction {
        id: vec![0xab; 16].into(),
        keyspace: "default".into(),
        coordinator_shard: 3,
        age,
        shards: vec![3, 5],
        intents: vec![TxnIntent { key: "k\n".into(), range: None, exclusive: true, shard: 5 }],
        intent_count: 2,
        waiters: vec![TxnWaiter { kind: "read".into(), key: "k".into(), node_id: 2, waited: age }],
        waiter_count: 1,
        ..Default::default()
    }];
    let line = format!("{id}\tdefault\tprepared\t2000\t3\t3,5\t2\t1\t(hidden)\n");
    assert_eq!(call(&fake, &["txns", "-o", "tsv"]).ends(0), line);
    assert!(call(&fake, &["txns"]).ends(0).contains("a read on n2 has waited 2 s for k"));
    assert!(call(&fake, &["txns", &id]).ends(0).contains(r"holds k\n (exclusive) in shard 5"));
    assert_eq!(call(&fake, &["txns", "-k", "other"]).ends(0), "");
    let json: Value = call(&fake, &["txns", "-o", "json"]).ends(0).parse().unwrap();
    assert_eq!(json["transactions"][0]["waiters"][0]["waited_ms"], 2_000);
    assert_eq!(json["unreachable_shards"][0], 4);
}

#[test]
fn time_accept_takes_a_date_or_milliseconds() {
    let fake = FakeCluster::single();
    let accept = |time| call(&fake, &["time", "accept", time, "-o", "json"]);
    for time in [
        "2033-05-18T03:33:20Z",
        "2033-05-18 03:33:20",
        "2033-05-18T05:33:20+02:00",
        "2000000000000",
    ] {
        assert_eq!(accept(time).ends(0), "{\"time_ms\":2000000000000}\n");
    }
    for time in ["2000000000", "2033-05-18 03:33:20 CST", "tomorrow"] {
        accept(time).ends(2);
    }
}

#[test]
fn bench_transfers_between_two_different_accounts() {
    let fake = FakeCluster::single();
    let bench = |keys| call(&fake, &["bench", "transfer", "--count=20", "--keys", keys, "-otsv"]);
    bench("1").ends(2);
    assert!(bench("2").ends(0).starts_with("transfer\t20\t"));
    for (_, commit) in &fake.state().commits {
        assert_eq!(commit.program.as_ref().unwrap().lock_set().keys.len(), 2);
    }
}
