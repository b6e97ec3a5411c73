//! Server-sent events, and outcomes without a quorum.

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Exit, WatchedProcess, until};
use serde_json::Value;

use super::{Curl, Reply, column, prepare};

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_at_another_node_and_errors_state_the_outcome() {
    let Some((mut cluster, [one, two, _three])) = prepare(&["--default-retention=10m"]) else {
        return;
    };
    cluster.start_all().await;
    let (client, path) = (cluster.client(), "/v1/watch?prefix=w/&previous=true");
    let mut watch = WatchedProcess::spawn(&mut one.command(path));
    watch.line(&["event: progress"]);
    client.put("w/k", "1\n\nevent: end").await.unwrap();
    let id = loop {
        let id = watch.line(&["id: "]);
        if watch.line(&["data: "]).contains(r#""value":"1\n\nevent: end""#) {
            break id;
        }
    };
    cluster.kill(1);
    client.put("w/k", "2").await.unwrap();
    client.put("other", "2").await.unwrap();
    client.delete("w/k").await.unwrap();
    let cut = until("a cut", TIMEOUT, || {
        two.rpc("History/Cut", "").json()["time"].as_str().map(str::to_owned)
    });
    let resumed = two
        .header(&format!("Last-Event-{}", id.trim()))
        .get(&format!("{path}&until={cut}"))
        .says(200, "\nevent: end\n");
    let events =
        resumed.body.lines().filter_map(|it| it.strip_prefix("data: ")?.parse::<Value>().ok());
    let changes =
        Value::from_iter(events.filter_map(|it| it["changes"].as_array().cloned()).flatten());
    assert_eq!(column(&changes, "type"), ["put", "delete"]);
    assert_eq!(changes[1]["previous"]["value"], "2");
    two.header("Last-Event-ID: AAAA").get(path).is(400);
    two.get("/v1/watch?key=").says(400, "the key is empty");

    let stale = "/v1/kv/other?consistency=stale";
    until("n2 has the key", TIMEOUT, || (two.get(stale).status == 200).then_some(()));
    let mut watch = WatchedProcess::spawn(&mut two.command(path));
    watch.line(&["event: progress"]);
    cluster.kill(3);
    until("a write is refused for certain", TIMEOUT, || {
        let failed = two.put("other?timeout=300ms", "3");
        match failed.json()["error"]["outcome"].as_str() {
            Some("OUTCOME_UNKNOWN") => None,
            _ => {
                assert!(failed.body.contains("\"OUTCOME_ATTEMPT_NOT_APPLIED\""), "{failed:?}");
                (failed.status == 503).then_some(())
            }
        }
    });
    assert_eq!(two.get(stale).says(200, "2").header("quorate-consistency"), "stale");
    assert_eq!(cluster.stop(2), Exit::Code(0));
    watch.line(&["event: failure"]);
}

/// Returns the id with which an `EventSource` would reconnect after this stream.
fn resuming(node: &Curl, stream: &Reply) -> Curl {
    let id = stream.body.lines().filter_map(|it| it.strip_prefix("id: ")).next_back();
    node.header(&format!("Last-Event-ID: {}", id.unwrap_or_else(|| panic!("{stream:?}"))))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_event_source_outlasts_a_restart_and_stops_at_the_end() {
    let Some((mut cluster, [node, _two, _three])) = prepare(&["--default-retention=10m"]) else {
        return;
    };
    cluster.start_all().await;
    let (client, source) = (cluster.client(), node.header("Accept: text/event-stream"));
    let cut = || {
        until("a cut", TIMEOUT, || {
            node.rpc("History/Cut", "").json()["time"].as_str().map(str::to_owned)
        })
    };
    let start = cut();
    client.put("city", "Zürich\u{2028}").await.unwrap();
    let path = format!("/v1/watch?key=city&after={start}&until={}", cut());
    let whole = source.get(&path).says(200, r#""Z\u00fcrich\u2028""#).says(200, "event: end\n");
    resuming(&source, &whole).get(&path).is(204);
    resuming(&node, &whole).get(&path).says(200, "event: end\n");
    client.put("city", "Bern").await.unwrap();
    let later = format!("/v1/watch?key=city&until={}", cut());
    assert!(!resuming(&source, &whole).get(&later).says(200, "Bern").body.contains("rich"));
    source.get("/v1/watch?keyspace=none").says(400, "BAD_KEYSPACE");

    cluster.kill_all();
    cluster.start_node(1);
    until("n1 listens", TIMEOUT, || {
        node.command("/").output().ok().filter(|it| it.status.success())
    });
    resuming(&node, &whole).get(&later).is(503);
    let refused = resuming(&source, &whole).get(&later).says(200, "event: failure\nretry: ");
    assert_eq!(refused.header("content-type"), "text/event-stream");
    cluster.start_all().await;
    until("the watch resumes", TIMEOUT, || {
        resuming(&source, &refused).get(&later).is(200).body.contains("Bern").then_some(())
    });

    // This time is before the change history. Only the shards know that, once the stream is open.
    let compacted = "/v1/watch?key=city&after=2001-01-01T00:00:00Z";
    let failed = source.get(compacted).says(200, "REASON_COMPACTED");
    resuming(&source, &failed).get(compacted).is(204);
}
