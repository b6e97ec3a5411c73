//! Server-sent events, and outcomes without a quorum.

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Exit, WatchedProcess, until};
use serde_json::Value;

use super::{column, prepare};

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
                assert!(failed.body.contains("\"OUTCOME_NOT_APPLIED\""), "{failed:?}");
                (failed.status == 503).then_some(())
            }
        }
    });
    assert_eq!(two.get(stale).says(200, "2").header("quorate-consistency"), "stale");
    assert_eq!(cluster.stop(2), Exit::Code(0));
    watch.line(&["event: failure"]);
}
