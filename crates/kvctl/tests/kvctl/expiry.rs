//! `--ttl`, and deadlines in output and dumps.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::api::{Feature, Partitioner};
use quorate_fake_cluster::FakeCluster;

use crate::{call, call_with};

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a cluster in which `a` expires and `b`, whose value looks like a deadline, does not.
fn cluster(expires_at_ms: u64) -> FakeCluster {
    let fake = FakeCluster::single();
    call_with(&fake, &["load", "-"], b"a\t1\nb\texpires_at_ms=5\n").ends(0);
    fake.state().store.deadlines.insert("a".into(), expires_at_ms);
    fake
}

#[test]
fn every_write_takes_a_ttl() {
    let fake = FakeCluster::single();
    fake.state().create_keyspace("events", Partitioner::RoundRobin);
    for command in ["put a 1", "cas b --absent --value 1", "incr a", "-k events append v"] {
        for (ttl, code) in [("1h", 0), ("0", 2), ("-1", 2), ("11y", 2)] {
            call(&fake, &Vec::from_iter(command.split(' ').chain(["--ttl", ttl]))).ends(code);
        }
    }
    call_with(&fake, &["batch"], br#"{"op": "incr", "key": "a", "ttl": "1h"}"#).ends(0);
    let required: Vec<_> = fake.writes().into_iter().map(|it| it.required_features).collect();
    assert_eq!(required, [[Feature::Ttl as u32]; 5]);
    assert_eq!(fake.state().put_ttls[&b"a"[..]], HOUR);
}

#[test]
fn a_ttl_without_a_unit_is_in_seconds() {
    let fake = FakeCluster::single();
    call(&fake, &["put", "a", "1", "--ttl", "3600"]).ends(0);
    assert_eq!(fake.state().put_ttls[&b"a"[..]], HOUR);
    call_with(&fake, &["batch"], br#"{"op": "incr", "key": "a", "ttl": 30}"#).ends(0);
    assert!(call(&fake, &["lease", "grant", "30", "-ojson"]).ends(0).contains(":30000,"));
    for line in ["put a 1 --ttl 0", "expire a 0", "expire a -1", "lease grant 0"] {
        let refused = call(&fake, &Vec::from_iter(line.split(' ')));
        assert!(refused.stderr.contains("from 1s to 10 years"), "{refused:?}");
        refused.ends(2);
    }
}

#[test]
fn months_are_accepted_with_a_notice() {
    let fake = FakeCluster::single();
    for (ttl, notices) in [("5M", 1), ("5m", 0), ("5months", 0)] {
        let operation = format!(r#"{{"op": "incr", "key": "a", "ttl": "{ttl}"}}"#);
        for called in [
            call(&fake, &["put", "a", "1", "--ttl", ttl]),
            call(&fake, &["lease", "grant", ttl]),
            call_with(&fake, &["batch"], operation.as_bytes()),
        ] {
            assert_eq!(called.stderr.matches("means months").count(), notices, "{called:?}");
            called.ends(0);
        }
    }
    assert!(fake.state().put_ttls[&b"a"[..]] > 150 * 24 * HOUR);
    assert_eq!(call(&fake, &["put", "5M", "5M"]).stderr, "");
}

#[test]
fn only_keys_that_expire_show_a_deadline() {
    let fake = cluster(2_000_000_000_000);
    for command in [&["get", "a"][..], &["get", "a", "b"], &["scan"]] {
        assert_eq!(call(&fake, command).stderr, "");
        let verbose = call(&fake, &[command, &["-v"]].concat()).stderr;
        let shown: Vec<_> = verbose.lines().filter(|line| line.contains("expires")).collect();
        assert_eq!(shown, ["a expires at 2033-05-18T03:33:20Z"]);
        let json = call(&fake, &[command, &["-ojson"]].concat()).ends(0);
        assert_eq!(json.matches("\"expires_at_ms\":").count(), 1, "{json}");
    }
}

#[test]
fn every_dump_format_preserves_deadlines() {
    let now = || UNIX_EPOCH.elapsed().unwrap();
    let deadline = Duration::from_secs(now().as_secs()) + HOUR;
    let source = cluster(deadline.as_secs() * 1_000);
    for format in ["tsv", "csv", "jsonl"] {
        let dump = call(&source, &["dump", "--format", format]).ends(0);
        let (target, before) = (FakeCluster::single(), now());
        call_with(&target, &["load", "-", "--format", format], dump.as_bytes()).ends(0);
        assert_eq!(call(&target, &["scan"]).ends(0), "a\t1\nb\texpires_at_ms=5\n");
        let ttls = target.state().put_ttls.clone();
        assert_eq!(ttls.len(), 1, "{dump}");
        assert!((before..=now()).contains(&(deadline - ttls[&b"a"[..]])), "{ttls:?}");
    }
}

#[test]
fn load_skips_expired_records_and_removes_outdated_deadlines() {
    let fake = cluster(2_000_000_000_000);
    let load = call_with(&fake, &["load", "-"], b"a\t1\nc\t3\texpires_at_ms=1000\n");
    assert!(load.stderr.contains("skipped 1 record that had expired"), "{load:?}");
    assert_eq!(load.ends(0), "1 put, 0 unchanged, 0 failed, 0 unknown\n");
    call(&fake, &["get", "c"]).ends(1);
    call_with(&fake, &["load", "-"], b"c\t3\texpires_at_ms=soon\n").ends(2);
}

#[test]
fn load_gives_its_ttl_to_every_record_without_a_deadline() {
    let later = (UNIX_EPOCH.elapsed().unwrap() + 3 * HOUR).as_millis();
    let input = format!("a\t1\nb\t1\nc\t1\texpires_at_ms={later}\n");
    for window in ["--in-flight=1", "--in-flight=9"] {
        let fake = FakeCluster::single();
        call(&fake, &["put", "b", "1"]).ends(0);
        call_with(&fake, &["load", "-", "--ttl=1h", window], input.as_bytes()).ends(0);
        let [a, b, c] = [b"a", b"b", b"c"].map(|key| fake.state().put_ttls[&key[..]]);
        assert!(a == HOUR && b == HOUR && c > 2 * HOUR, "{window}: {a:?} {b:?} {c:?}");
    }
}
