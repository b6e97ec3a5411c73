//! `kvctl top`, `events --all` and `debug bundle`, and the replicas of a CRDT.

use std::fs;
use std::time::Duration;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, until};
use serde_json::{Value, json};

use super::{column, prepare};
use crate::cluster::membership::{kvctl, says, will_say};

fn top(cluster: &Cluster) -> Value {
    let printed = kvctl(cluster, "top -o json --links --history 1h", 0);
    printed.lines().next().and_then(|it| it.parse().ok()).expect("JSON")
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn kvctl_prints_activity_and_events_and_a_bundle_without_keys() {
    let Some((mut cluster, [one, two, _three])) = prepare(&[]) else { return };
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create sorted --partition range --split-at private-boundary", 0);
    let client = cluster.client();
    let (holder, waiter) = (
        client.lease(Duration::from_secs(600)).await.unwrap(),
        client.lease(Duration::from_secs(600)).await.unwrap(),
    );
    let acquire = |id: u64| {
        json!({ "key": "cHJpdmF0ZS1sb2Nr", "lease_id": id.to_string(), "wait": "25s" }).to_string()
    };
    one.rpc("Locks/AcquireLock", &acquire(holder.id())).says(200, "\"acquired\":true");
    let mut waiting =
        two.with(&["-d", &acquire(waiter.id())]).command("/v1/rpc/Locks/AcquireLock?timeout=30");
    let _waiting = quorate_tests::WatchedProcess::spawn(&mut waiting);
    will_say(&cluster, "top -o tsv", "lock\tprivate-lock\tdefault\t1");
    assert_eq!(
        top(&cluster)["activity"]["locks"][0]["lease_ids"],
        json!([waiter.id().to_string()])
    );
    until("the writes and a round trip are reported", TIMEOUT, || {
        (0..4).for_each(|_| _ = two.put("private-key%1B", "private-value"));
        let top = top(&cluster);
        let activity = &top["activity"];
        let numbers = [
            &activity["nodes"][1]["point"]["p99_ms"],
            &activity["history"].as_array()?.last()?["writes"],
            &activity["shards"][0]["writes"],
            &top["overview"]["nodes"][0]["status"]["peers"][0]["round_trip_ms"],
        ];
        (activity["hot_keys"][0]["key"] == "private-key\x1b"
            && numbers.iter().all(|it| it.as_f64() > Some(0.0)))
        .then_some(())
    });
    assert!(!kvctl(&cluster, "top", 0).contains('\x1b'));

    let file = cluster.directory().join("bundle.json");
    let save = format!("debug bundle {}", file.display());
    kvctl(&cluster, &save, 0);
    let (text, secret) =
        (fs::read_to_string(&file).unwrap(), fs::read_to_string(cluster.secret_file()).unwrap());
    for private in ["private", "70726976617465", "cHJpdmF0", secret.trim()] {
        assert!(!text.contains(private), "{private}");
    }
    for part in ["\"http-listen\"", "quorate_requests_total{", "n2 started", "\"role\": \"leader\""]
    {
        assert!(text.contains(part), "{part}");
    }
    says(&cluster, &save, 2, "exists");

    kvctl(&cluster, "transfer 1 3", 0);
    will_say(&cluster, "top --shard 1 -o tsv", "replica\tn3\tleader");
    let elections = || {
        let events = one.rpc("Monitor/ListEvents", "").json();
        let since_loss = column(&events["events"], "description")
            .into_iter()
            .skip_while(|it| !it.ends_with("lost the link to n3"));
        since_loss.filter(|it| it.contains("became the leader")).count()
    };
    cluster.kill(3);
    until("the lost link and an election are listed", TIMEOUT, || (elections() > 0).then_some(()));
    will_say(&cluster, "top", "Start the node");
    fs::remove_file(&file).unwrap();
    says(&cluster, &save, 0, "missing: the status of");
    cluster.start_node(3);
    will_say(&cluster, "events --all", "n3 restarted after its process was killed");
    will_say(&cluster, "events --all -o json", "\"kind\":\"link_restored\",\"node_id\":3");
    assert!(!kvctl(&cluster, "events", 0).contains("link"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crdt_is_read_at_the_chosen_replica_or_not_at_all() {
    let Some((mut cluster, [one, _two, _three])) = prepare(&[]) else { return };
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create votes --shards 1 --type counter", 0);
    let read = |node: u64| {
        one.rpc(
            "Crdt/Read",
            &json!({ "keyspace": "votes", "key": "YQ==", "node_id": node }).to_string(),
        )
    };
    for node in 1..=3 {
        let reply =
            until("its writer is open", TIMEOUT, || Some(read(node)).filter(|it| it.status == 200));
        assert_eq!(reply.json()["receipt"]["node_id"], node.to_string());
    }
    cluster.kill(3);
    read(3).says(503, "on n3");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_forwarded_request_counts_once_and_a_slow_one_is_logged_with_its_trace_id() {
    let Some((mut cluster, nodes)) = prepare::<3>(&[]) else { return };
    cluster.start_all().await;
    let series = "quorate_keyspace_requests_total{keyspace=\"default\"}";
    let counts = || [1, 2, 3].map(|id| cluster.metric(id, series));
    let before = counts();
    // Two of the three nodes forward the write.
    for node in &nodes {
        node.rpc("Kv/Put", r#"{"key":"YQ=="}"#).is(200);
    }
    assert_eq!(counts(), before.map(|it| it + 1.0));

    let trace_id = "a1".repeat(16);
    let traced = nodes[0].header(&format!("traceparent: 00-{trace_id}-00000000000000b2-01"));
    [2, 3].into_iter().for_each(|id| cluster.pause(id));
    until("a write without a quorum is logged", TIMEOUT, || {
        traced.rpc("Kv/Put?timeout=1600ms", r#"{"key":"YQ=="}"#);
        let is_logged = |line: &str| line.contains("request: slow") && line.contains(&trace_id);
        cluster.log(1).lines().any(is_logged).then_some(())
    });
    [2, 3].into_iter().for_each(|id| cluster.resume(id));
}
