//! Repeated writes, with and without an `Idempotency-Key`.

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::until;

use super::{Curl, Reply, prepare};
use crate::cluster::membership::kvctl;

/// Adds 1 to the key `n`.
const INCREMENT: &str = r#"{"key":"bg==","delta":1}"#;

fn keyed(node: &Curl, key: &str) -> Curl {
    node.header(&format!("Idempotency-Key: {key}"))
}

/// Repeats a request until it gets a result, as a client with an idempotency key may.
fn settled(send: impl Fn() -> Reply) -> Reply {
    until("a result", TIMEOUT, || Some(send()).filter(|it| it.status < 500))
}

#[track_caller]
fn assert_replays(first: &Reply, repeat: &Reply) {
    let result = |it: &Reply| (it.status, it.body.clone(), it.header("etag").to_owned());
    assert_eq!(result(repeat), result(first));
    assert_eq!(repeat.header("quorate-replayed"), "true");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeat_with_a_key_gets_the_first_result() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    let create = node.header("If-None-Match: *");
    create.put("plain", "1").is(201);
    create.put("plain", "1").says(412, "\"OUTCOME_ATTEMPT_NOT_APPLIED\"");

    let exists = node.header("If-Match: *");
    let requests = [
        (keyed(&create, "create"), "PUT", "1", 201),
        (keyed(&create, "too late"), "PUT", "2", 412),
        (keyed(&exists, "replace"), "PUT", "3", 200),
        (keyed(&node, "overwrite"), "PUT", "4", 200),
        (keyed(&exists, "delete"), "DELETE", "", 200),
    ];
    let firsts =
        requests.each_ref().map(|(to, verb, body, code)| to.send(verb, "/v1/kv/a", body).is(*code));
    assert!(firsts.iter().all(|it| it.header("quorate-replayed").is_empty()));
    assert!(firsts[1].body.contains("\"OUTCOME_NOT_APPLIED\""), "{firsts:?}");
    node.put("a", "later").is(201);
    for ((to, verb, body, _), first) in requests.iter().zip(&firsts) {
        assert_replays(first, &to.send(verb, "/v1/kv/a", body));
    }
    for other in [
        keyed(&node, "overwrite").put("a", "5"),
        keyed(&node, "overwrite").put("a?ttl=1h", "4"),
        keyed(&node, "overwrite").put("{a}b", "4"),
        keyed(&node, "overwrite").send("DELETE", "/v1/kv/a", ""),
        keyed(&node.header("If-None-Match: \"1\""), "replace").put("a", "3"),
    ] {
        other.says(422, "a different write").says(422, "\"OUTCOME_ATTEMPT_NOT_APPLIED\"");
    }
    assert_eq!(node.get("/v1/kv/a").body, "later");
    let expire = || keyed(&node, "expire").send("PATCH", "/v1/kv/a?ttl=1h", "").is(200);
    assert_replays(&expire(), &expire());

    kvctl(&cluster, "keyspace create other --shards 1", 0);
    keyed(&node, "overwrite").put("a?keyspace=other", "elsewhere").is(201);
    kvctl(&cluster, "keyspace create log --partition round-robin --lanes 2", 0);
    let add = r#"{"key":{"key":"bg==","increment":{"delta":1}}}"#;
    let everywhere =
        format!(r#"{{"program":{{"then":[{add},{{"delete_range":{{"start":"eg=="}}}}]}}}}"#);
    for (key, method, body) in [
        ("increment", "Kv/Increment", INCREMENT),
        ("batch", "Kv/Batch", r#"{"operations":[{"key":"bg==","increment":{"delta":1}}]}"#),
        ("one shard", "Txn/Commit", format!(r#"{{"program":{{"then":[{add}]}}}}"#).as_str()),
        ("all shards", "Txn/Commit", everywhere.as_str()),
        ("append", "Kv/Append", r#"{"keyspace":"log","value":"eA=="}"#),
    ] {
        let [first, repeat] = [(); 2].map(|()| keyed(&node, key).rpc(method, body).is(200).json());
        assert_eq!([&first["replayed"], &repeat["replayed"]], [false, true], "{key}");
        assert_eq!(first["log_time"], repeat["log_time"], "{key}");
    }
    assert_eq!(node.get("/v1/kv/n").body, "4");
    assert_eq!(node.get("/v1/kv?keyspace=log").json()["keys"].as_array().unwrap().len(), 1);

    let session = r#"{"key":"bg==","session":{"id":"eA==","sequence":1}}"#;
    keyed(&node, "k").rpc("Kv/Put", session).says(400, "excludes");
    keyed(&node, "k").rpc("Leases/GrantLease", "").says(400, "Idempotency-Key");
    keyed(&node, &"k".repeat(256)).put("a", "").says(400, "255");
    assert!(cluster.metric(1, "quorate_idempotency_replays_total") >= 10.0);
    until("the table has a size", TIMEOUT, || {
        (cluster.metric(1, "quorate_idempotency_table_bytes") > 0.0).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_transaction_has_the_value_that_it_took() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    let take = r#"{"key":{"key":"am9i","delete":{},"return_previous":true}}"#;
    let everywhere = r#",{"delete_range":{"start":"eg=="}}"#;
    for (key, more) in [("one shard", ""), ("all shards", everywhere)] {
        node.put("job", "abc").is(201);
        let body = format!(r#"{{"program":{{"then":[{take}{more}]}}}}"#);
        keyed(&node, key).rpc("Txn/Commit", &body).says(200, r#""value":"YWJj""#);
        let repeat = keyed(&node, key).rpc("Txn/Commit", &body);
        repeat.says(200, r#""replayed":true"#).says(200, r#""value":"YWJj""#);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_condition_that_holds_for_every_revision_succeeds_on_a_busy_key() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    let mut last = node.put("busy", "0").is(201).header("etag").to_owned();
    for header in ["If-Match: *", "If-None-Match: \"999999\""] {
        let conditional = &node.header(header);
        std::thread::scope(|scope| {
            for at in 0..12 {
                scope.spawn(move || {
                    keyed(conditional, &format!("{header}{at}").replace('"', ""))
                        .put("busy", "1")
                        .is(200);
                });
            }
        });
        // A guess would need a second log entry for each write.
        let etag = node.get("/v1/kv/busy").header("etag").to_owned();
        let [before, after] = [&last, &etag].map(|it| it.trim_matches('"').parse::<u64>().unwrap());
        assert!((12..24).contains(&(after - before)), "{header}: from {before} to {after}");
        last = etag;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_revision_matches_below_cluster_version_8() {
    let Some((mut cluster, [node])) = prepare(&["--feature-level=7"]) else { return };
    cluster.start_all().await;
    let exists = node.header("If-Match: *");
    exists.put("a", "0").is(412);
    node.put("a", "1").is(201);
    let replace = || keyed(&exists, "replace").put("a", "2").is(200);
    assert_replays(&replace(), &replace());
    let body = r#"{"key":"YQ==","condition":{"revision_not_in":{"revisions":["0"]}}}"#;
    node.rpc("Kv/Put", body).says(501, "requires cluster version 8");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_status_warns_of_a_full_table() {
    // The table of version 7 is the quickest to fill.
    let Some((mut cluster, [node])) = prepare(&["--feature-level=7"]) else { return };
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create one --shards 1", 0);
    // The result of every step is stored.
    let step = r#"{"key":{"key":"bg==","increment":{"delta":1}}}"#;
    let body =
        format!(r#"{{"keyspace":"one","program":{{"then":[{}]}}}}"#, [step; 1_000].join(","));
    let send = |at: u32| keyed(&node, &at.to_string()).rpc("Txn/Commit", &body);
    let refused = (0..2_000).map(send).find(|it| it.status != 200).expect("the table fills");
    refused.says(429, "idempotency keys");
    send(0).says(200, r#""replayed":true"#);
    node.rpc("Cluster/GetStatus", "{}").says(200, "idempotency keys have reached 100% of");
    until("the metric shows it", TIMEOUT, || {
        (cluster.metric(1, "quorate_idempotency_used_percent") >= 100.0).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keys_outlast_a_split_a_failover_and_a_restart() {
    let Some((mut cluster, nodes)) = prepare::<3>(&[]) else { return };
    cluster.start_all().await;
    // These keys are in every shard.
    let write_all = |node: &Curl| {
        let create = node.header("If-None-Match: *");
        let put = |at| settled(|| keyed(&create, &format!("k{at}")).put(&format!("k{at}"), "v"));
        settled(|| keyed(node, "count").rpc("Kv/Increment", INCREMENT))
            .says(200, "\"number\":\"1\"");
        Vec::from_iter((0..12).map(put))
    };
    let firsts = write_all(&nodes[0]);
    assert!(firsts.iter().all(|it| it.status == 201), "{firsts:?}");
    let repeat_at = |id: u64| {
        for (first, repeat) in firsts.iter().zip(write_all(&nodes[id as usize - 1])) {
            assert_replays(first, &repeat);
        }
    };
    let [split, other] = [0, 1].map(|at| firsts[at].header("quorate-shard"));
    let leader = cluster.leader(other.parse().unwrap()).await;
    kvctl(&cluster, &format!("shard split {split}"), 0);
    repeat_at(2);
    cluster.kill(leader);
    repeat_at(leader % 3 + 1);
    cluster.kill_all();
    cluster.start_all().await;
    repeat_at(leader);
    assert_eq!(settled(|| nodes[0].get("/v1/kv/n")).body, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_refused_below_cluster_version_7() {
    let Some((mut cluster, [node])) = prepare(&["--feature-level=6"]) else { return };
    cluster.start_all().await;
    keyed(&node, "k").put("a", "1").says(501, "an idempotency key requires cluster version 7");
    node.put("a", "1").is(201);
}
