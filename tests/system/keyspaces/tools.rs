//! kvctl's key commands in each kind of keyspace, and at each acknowledgement level.

#![cfg(feature = "full")]

use quorate_tests::{Cluster, ClusterOptions};

/// Runs kvctl, checks its exit code, and returns its standard output and error.
#[track_caller]
fn run(cluster: &Cluster, line: &str, input: &str, code: i32) -> (String, String) {
    let words: Vec<_> = ["--timeout", "30s"].into_iter().chain(line.split(' ')).collect();
    let output = cluster.kvctl_with_input(&words, input.as_bytes());
    assert_eq!(output.status.code(), Some(code), "kvctl {line}: {output:?}");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("UTF-8")).into()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn key_commands_work_in_every_kind_of_keyspace() {
    let cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let ok = |line: &str| run(&cluster, line, "", 0).0;
    let invalid = |line: &str| run(&cluster, line, "", 2).1;

    ok("keyspace create logs --partition range --split-at g,p");
    ok("-k logs put apple 1");
    let (rows, receipts) = run(&cluster, "-k logs scan a -v", "", 0);
    assert_eq!((&*rows, receipts.lines().count()), ("apple\t1\n", 1));
    ok("-k logs cas apple --expect 1 --value 2");
    ok("-k logs incr quince 3");
    run(&cluster, "-k logs batch", r#"{"op":"put","key":"kiwi","value":"4"}"#, 0);
    assert_contains(&ok("-k logs locate kiwi -o tsv"), "start\tg\nend\tp\n");
    let dump = ok("-k logs dump");
    assert_eq!(dump, "apple\t2\nkiwi\t4\nquince\t3\n");
    assert_eq!(ok("-k logs get apple kiwi quince"), dump);
    assert_eq!(ok("-k logs del --prefix k"), "1\n");
    assert_contains(&invalid("-k logs append x"), "round-robin");

    ok("keyspace create users --partition list --list eu=de,fr --list us=us");
    run(&cluster, "-k users load - --key-prefix de/", &dump, 0);
    assert_eq!(ok("-k users get de/kiwi"), "4");
    assert_contains(&invalid("-k users put jp/1 x"), "kvctl keyspace");
    assert_contains(&invalid("-k users locate jp/1"), "listed value");
    ok("-k users bench mixed --keys 6 --count 20");
    assert_eq!(ok("-k users scan us/ --count"), "2\n");

    ok("keyspace create events --partition round-robin");
    let key = ok("-k events append hello");
    assert_eq!(ok(&format!("-k events get {}", key.trim_end())), "hello");
    run(&cluster, "-k events load -", &dump, 0);
    run(&cluster, "-k events load - --key-field 1", "a plain line\n", 0);
    assert_contains(&ok("-k events bench append --count 20 -o tsv"), "append\t20\t");
    ok("-k events bench get --keys 5 --count 20");
    assert_eq!(ok("-k events dump").lines().count(), 1 + 3 + 1 + 20 + 5);
    assert_contains(&invalid("-k events put a 1").to_lowercase(), "append");

    for command in ["get a", "put a 1", "scan", "load -", "bench put", "locate a"] {
        assert_contains(&invalid(&format!("-k nowhere {command}")), "kvctl keyspace");
    }
    assert_eq!(ok("dump"), "", "nothing went to the default keyspace");
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_state_the_levels_of_the_flags_and_of_the_keyspace() {
    let cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let stderr = |line: &str| run(&cluster, line, "", 0).1;
    assert_contains(&stderr("put a 1 --ack all -v"), "ack all · 3 of 3 copies");
    assert_contains(&stderr("put a 1 --ack leader"), "acknowledged by a quorum");

    stderr("keyspace create fast --partition range --async-lag 5s --default-read stale");
    let records = (100..600).map(|number| format!("{number}\tv\n")).collect::<Vec<_>>().concat();
    let (counts, _) = run(&cluster, "-k fast load - --ack leader", &records, 0);
    assert_eq!(counts, "500 put, 0 unchanged, 0 failed, 0 unknown\n");
    assert_eq!(run(&cluster, "-k fast dump --consistency linearizable", "", 0).0, records);
    assert_contains(&stderr("-k fast scan --count -v"), "stale · ");
}
