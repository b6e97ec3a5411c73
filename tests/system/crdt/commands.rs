//! kvctl's commands in CRDT keyspaces.

#![cfg(feature = "full")]

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, until};
use serde_json::Value;

/// Runs kvctl, checks its exit code, and returns its standard output and error.
#[track_caller]
fn run(cluster: &Cluster, line: &str, input: &str, code: i32) -> (String, String) {
    let mut words = Vec::from_iter(line.split(' '));
    if !words.contains(&"--timeout") {
        words.push("--timeout=30s");
    }
    let output = cluster.kvctl_with_input(&words, input.as_bytes());
    assert_eq!(output.status.code(), Some(code), "kvctl {line}: {output:?}");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("UTF-8")).into()
}

#[track_caller]
fn ok(cluster: &Cluster, line: &str) -> String {
    run(cluster, line, "", 0).0
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

fn will_print(cluster: &Cluster, line: &str, part: &str) {
    until(line, TIMEOUT, || {
        let output = cluster.kvctl(&Vec::from_iter(line.split(' ')));
        String::from_utf8_lossy(&output.stdout).contains(part).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_and_sets_work_with_two_of_three_nodes_down() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    ok(&cluster, "keyspace create votes --type counter");
    assert_eq!(ok(&cluster, "-k votes incr yes 5"), "5\n");
    will_print(&cluster, "-k votes get yes", "5\n");
    assert_eq!(ok(&cluster, "-k votes get yes --exact"), "5\n");
    ok(&cluster, "keyspace create carts --type set");
    ok(&cluster, "-k carts add ada milk");
    ok(&cluster, "-k carts remove ada milk");
    let explained = ok(&cluster, "explain -k votes get yes --exact");
    assert!(explained.starts_with("coordinates: "), "{explained}");
    assert_contains(&explained, "needs: 3 of n1 n2 n3");

    will_print(&cluster, "-k votes get yes --node n3", "5\n");
    cluster.kill_together(&[1, 2]);
    assert_eq!(ok(&cluster, "-k votes incr yes 5"), "10\n");
    assert_eq!(ok(&cluster, "-k votes get yes"), "10\n");
    ok(&cluster, "-k carts add bob milk tea");
    ok(&cluster, "-k carts remove bob milk");
    assert_eq!(ok(&cluster, "-k carts get bob"), "tea\n");
    run(&cluster, "-k votes get yes --exact --timeout 500ms", "", 3);
    assert_contains(&ok(&cluster, "explain -k votes incr yes"), "available: yes through n3");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_one_node_serves_while_the_others_are_frozen_or_dead() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    ok(&cluster, "keyspace create votes --type counter --shards 1");
    for (id, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        others.iter().for_each(|id| cluster.pause(*id));
        let (_, receipt) = run(&cluster, "-k votes incr yes -v", "", 0);
        assert_contains(&receipt, &format!("· n{id}\n"));
        ok(&cluster, "-k votes get yes");
        others.iter().for_each(|id| cluster.resume(*id));
    }
    for id in cluster.ids() {
        cluster.kill_all();
        cluster.start_node(id);
        let sum = ok(&cluster, "-k votes incr yes 10");
        assert_eq!(ok(&cluster, "-k votes get yes"), sum);
    }
    let (_, error) = run(&cluster, "-k votes incr yes 100 --copies 2 --timeout 3s", "", 4);
    assert_contains(&error, "the write stands");
    will_print(&cluster, "status", "UNSETTLED: n3 holds");
    will_print(&cluster, "status", "1 CRDT shard accepts updates without a quorum");
    will_print(&cluster, "shards", "UNSETTLED");
    cluster.start_all().await;
    will_print(&cluster, "-k votes get yes --exact", "133\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_type_can_be_loaded_twice_dumped_deleted_and_benchmarked() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    for (kind, records) in [
        ("counter", "a\t-3\nb\t7\n"),
        ("grow-counter", "a\t3\n"),
        ("set", "a\tx\na\ty\nb\t\\xff\n"),
        ("grow-set", "key\tvalue\nkey\tw\n"),
        ("register", "a\t\na\tsibling\n"),
        ("lww", "a\tv\nb\t\n"),
        ("map", "a\tf=\na\tg\\\\x3d=x=y\n"),
    ] {
        ok(&cluster, &format!("keyspace create {kind} --type {kind} --shards 2"));
        let kvctl = |line: &str, input| run(&cluster, &format!("-k {kind} {line}"), input, 0).0;
        let count = records.lines().count();
        assert_eq!(kvctl("load - -o tsv", records), format!("{count}\t0\t0\t0\n"), "{kind}");
        assert_eq!(kvctl("load - -o tsv", records), format!("0\t{count}\t0\t0\n"), "{kind}");
        assert_eq!(kvctl("dump", ""), records, "{kind}");
        assert_eq!(kvctl("scan", "").lines().count(), count, "{kind}");
        assert_eq!(kvctl("scan --count", ""), kvctl("del --prefix= --yes", ""), "{kind}");
        assert_eq!(kvctl("dump --exact", ""), "", "{kind}");
        assert_contains(&kvctl("bench mixed --keys 1 --clients 2 --count 50 -o tsv", ""), "update");
    }
    ok(&cluster, "-k counter incr a 2");
    assert_contains(&run(&cluster, "-k counter load -", "a\t5\n", 5).1, "already 2");
    run(&cluster, "-k counter load - --add", "a\t5\n", 0);
    assert_eq!(ok(&cluster, "-k counter get a"), "7\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_follow_the_type_of_the_keyspace() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    for kind in ["ids --type set --grow-only", "maps --type map", "stock --type bounded"] {
        ok(&cluster, &format!("keyspace create {kind} --shards 1"));
    }
    for (line, code, stdout) in [
        ("-k ids add a 00ff 0a --value-encoding hex", 0, "OK\n"),
        ("-k ids get a", 0, "\\x00\\xff\n\\n\n"),
        ("-k ids get a --member x", 1, ""),
        ("-k ids remove a x", 2, ""),
        ("-k ids incr a", 2, ""),
        ("-k ids await a --at-least 2", 0, "reached\n"),
        ("-k ids await a --member x --timeout 3s", 1, "not yet\n"),
        ("-k ids seal a", 0, "OK\n"),
        ("-k ids await a --member x", 1, "never\n"),
        ("-k ids add a x", 5, ""),
        ("-k ids erase a", 0, "OK\n"),
        ("-k ids get a", 1, ""),
        ("-k maps put a 1 --field f", 0, "OK\n"),
        ("-k maps put a 2 --field g --copies settled", 0, "OK\n"),
        ("-k maps get a --field f", 0, "1"),
        ("-k maps get a b", 1, "a\tf\t1\na\tg\t2\n"),
        ("-k maps remove a f --context 00", 2, ""),
        ("-k maps del a --field f", 0, "1\n"),
        ("-k maps scan --keys-only --limit 1", 0, "a\n"),
        ("-k stock incr a 3", 0, "3\n"),
        ("-k stock incr a -4", 5, ""),
        ("-k stock reclaim a --yes", 0, "0\n"),
        ("-k nowhere add a x", 2, ""),
    ] {
        assert_eq!(run(&cluster, line, "", code).0, stdout, "{line}");
    }

    let json = |line| -> Value {
        serde_json::from_str(&ok(&cluster, &format!("{line} -o json"))).expect("one object")
    };
    let read = json("-k maps get a --exact");
    assert_eq!(read["receipt"]["exact"], true);
    let context = read["entries"][0]["context"].as_str().expect("a context");
    ok(&cluster, "-k maps put a 3 --field g");
    ok(&cluster, &format!("-k maps remove a g --context {context}"));
    assert_eq!(ok(&cluster, "-k maps get a"), "g\t3\n", "the remove had not seen this value");

    for (line, coordination) in [
        ("explain put a 1", "majority"),
        ("explain scan --consistency stale", "none"),
        ("-k stock explain incr a -1", "escrow"),
        ("explain del a -k maps", "none"),
        ("explain del a -k ids", "majority"),
        ("explain -k ids await a --member x", "none"),
        ("explain -k stock seal a", "all_writers"),
    ] {
        assert_eq!(json(line)["coordination"], coordination, "{line}");
    }
    assert_eq!(json("-k stock incr a")["number"], 4, "explain changes nothing");

    ok(&cluster, "keyspace alter ids --serve-unconfirmed");
    let shown = ok(&cluster, "keyspace show ids -o tsv");
    assert_contains(&shown, "type\tgrow-set\n");
    assert_contains(&shown, "serve-unconfirmed\ttrue\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_set_is_read_and_deleted_in_pages() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    ok(&cluster, "keyspace create sets --type set --shards 2");
    let members = Vec::from_iter((0..1_100).map(|member| format!("{member:04}")));
    for chunk in members.chunks(256) {
        ok(&cluster, &format!("-k sets add a {}", chunk.join(" ")));
    }
    run(&cluster, "-k sets load -", "b\tx\nc\ty\n", 0);
    assert_eq!(ok(&cluster, "-k sets scan --limit 2 -o raw"), members.join("\n") + "\nx\n");

    let sets = cluster.client().crdt("sets");
    assert_eq!(sets.get("a").limit(300).members().await.unwrap(), members);
    let keys = sets.list().limit(1).all().await.unwrap();
    assert_eq!(Vec::from_iter(keys.into_iter().map(|it| it.key)), ["a", "b", "c"]);
    sets.remove("b", "").await.expect_err("an empty member does not mean all members");

    assert_eq!(ok(&cluster, "-k sets del a"), "1\n");
    assert_eq!(ok(&cluster, "-k sets dump"), "b\tx\nc\ty\n");
}
