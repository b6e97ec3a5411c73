//! What a watch delivers, and how it ends.

use std::time::Duration;

use quorate_proto::v1::{ChangeCause, Reason, WatchRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, key_in};
use quorate_tests::{ClusterOptions, until, until_async};

use super::watcher::{Watcher, call, cut, keys, row, start};
use crate::cluster::membership::kvctl;

fn all() -> WatchRequest {
    WatchRequest::default()
}

/// Each node has one of the shards, so a watch reads a local and a remote one.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_follows_and_replays_local_and_remote_shards() {
    let cluster = start(ClusterOptions::of(2, 2, &["--replicas=1"])).await;
    let (client, [a, b]) = (cluster.client(), [key_in(1, 2, "in/a"), key_in(2, 2, "in/b")]);
    client.put(a.clone(), "old").await.unwrap();
    let request = WatchRequest { prefix: "in/".into(), previous: true, ordered: true, ..all() };
    let mut ordered = Watcher::open(&cluster, 1, request).await;
    let mut one = Watcher::open(&cluster, 2, WatchRequest { key: a.clone().into(), ..all() }).await;
    let from_start = ordered.request.clone();

    client.put("outside", "").await.unwrap();
    let put = |key| serde_json::json!({"op": "put", "key": key, "value": "new"});
    let program = serde_json::json!({"then": [put(&a), put(&b)]}).to_string();
    assert!(cluster.kvctl_with_input(&["txn", "-"], program.as_bytes()).status.success());
    client.delete(a.clone()).await.unwrap();

    let events = ordered.take(3).await;
    assert_eq!(keys(&events), [a.clone(), b, a]);
    assert_eq!(row(&events[0]).log_time, row(&events[1]).log_time);
    let previous: Vec<_> = events.iter().map(|it| Some(it.previous.clone()?.value)).collect();
    assert_eq!(previous, [Some("old".into()), None, Some("new".into())]);
    assert_eq!((events[2].deleted, events[2].cause()), (true, ChangeCause::Write));
    assert!(one.take(2).await.iter().all(|event| event.previous.is_none()));

    let until = row(&events[1]).log_time;
    let mut replay = Watcher::open(&cluster, 2, WatchRequest { until, ..from_start }).await;
    assert_eq!(replay.take(2).await, events[..2]);
    assert_eq!((replay.end().await, replay.progress), (None, until));
    replay.request.until = 0;
    replay.resume(&cluster, 1).await;
    assert_eq!(replay.take(1).await, events[2..]);
    assert!(cluster.metric(1, "quorate_watch_remote_pages_total") > 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_of_the_same_keys_get_the_same_events_through_a_split() {
    let cluster = start(ClusterOptions::of(1, 2, &[])).await;
    let (client, mut watchers) = (cluster.client(), Vec::new());
    for i in 0..8 {
        let request = WatchRequest { ordered: i & 1 != 0, previous: i & 2 != 0, ..all() };
        watchers.push(Watcher::open(&cluster, 1, request).await);
    }
    let written = [key_in(1, 2, "a"), key_in(2, 2, "b")];
    for round in 0..6 {
        match round {
            2 => watchers[0].resume(&cluster, 1).await,
            4 => _ = kvctl(&cluster, "shard split 1", 0),
            _ => {}
        }
        for key in &written {
            client.put(key.clone(), round.to_string()).timeout(TIMEOUT).await.unwrap();
        }
        for watcher in &mut watchers {
            for event in watcher.take(2).await {
                assert_eq!(row(&event).value, round.to_string());
                assert_eq!(event.previous.is_some(), watcher.request.previous && round > 0);
            }
        }
    }
}

/// Idle replicas must also count as current, whether or not they have quiesced.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn idle_watches_let_shards_rest() {
    let idle = |nodes, rest: &'static str| async move {
        let cluster = start(ClusterOptions::of(nodes, 1, &[rest])).await;
        let mut watcher = Watcher::open(&cluster, 1, WatchRequest { ordered: true, ..all() }).await;
        watcher.next().await.expect("a heartbeat");
        watcher.next().await.expect("a heartbeat");
        for id in cluster.ids() {
            assert_eq!(cluster.metric(id, "quorate_closing_ticks_total"), 0.0);
        }
        cluster.client().put("key", "").await.unwrap();
        watcher.take(1).await;
    };
    tokio::join!(Box::pin(idle(1, "--rest-after=0ms")), Box::pin(idle(3, "--rest-after=200ms")));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn progress_advances_without_writes_up_to_a_future_end() {
    let cluster = start(ClusterOptions::of(2, 4, &["--replicas=1"])).await;
    cluster.client().put("key", "").await.unwrap();
    let after = cut(&cluster, 1, "").await;
    let until = after + (3_000 << 16);
    let mut ending = Watcher::open(&cluster, 1, WatchRequest { after, until, ..all() }).await;
    assert_eq!((ending.end().await, ending.progress), (None, until));

    let progress_interval = Duration::from_secs(1).try_into().ok();
    let mut ticking = Watcher::open(&cluster, 2, WatchRequest { progress_interval, ..all() }).await;
    let first = ticking.progress;
    for _ in 0..4 {
        ticking.next().await.unwrap();
    }
    assert!(ticking.progress > first + (1_000 << 16));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_partitioner_can_be_watched() {
    let cluster = start(ClusterOptions::of(1, 1, &[])).await;
    let open = async |name: &str, options: &str| {
        kvctl(&cluster, &format!("keyspace create {name} --retention 1m --partition {options}"), 0);
        let request = WatchRequest { keyspace: name.to_owned(), ordered: true, ..all() };
        Watcher::open(&cluster, 1, request).await
    };
    let mut logs = open("logs", "range --split-at g,p").await;
    for command in ["-k logs put z 1", "shard split 2 --at-key c", "-k logs put a 1 --ttl 1s"] {
        kvctl(&cluster, command, 0);
    }
    let events = logs.take(3).await;
    assert_eq!(keys(&events), ["z", "a", "a"]);
    assert_eq!(events[2].cause(), ChangeCause::Ttl);
    kvctl(&cluster, "keyspace drop logs --yes", 0);
    assert_eq!(logs.end().await.unwrap().reason(), Reason::BadKeyspace);

    let mut queue = open("queue", "round-robin").await;
    kvctl(&cluster, "-k queue append job", 0);
    assert_eq!(row(&queue.take(1).await[0]).value, "job");
    kvctl(&cluster, "keyspace alter queue --retention 0s", 0);
    assert_eq!(queue.end().await.unwrap().reason(), Reason::NotRecording);

    let mut users = open("users", "list --list eu=de").await;
    let request = WatchRequest { keyspace: "users".to_owned(), prefix: "fr/".into(), ..all() };
    let mut unlisted = Watcher::open(&cluster, 1, request).await;
    for command in
        ["-k users put de/a 1", "keyspace alter users --list eu=fr", "-k users put fr/b 1"]
    {
        kvctl(&cluster, command, 0);
    }
    assert_eq!(keys(&users.take(2).await), ["de/a", "fr/b"]);
    assert_eq!(keys(&unlisted.take(1).await), ["fr/b"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn watches_are_limited_and_end_at_shutdown() {
    let mut cluster = start(ClusterOptions::of(1, 2, &["--max-watches=1"])).await;
    let first = Watcher::open(&cluster, 1, all()).await;
    let refused = failure(&call(&cluster, 1, &all()).await.unwrap_err());
    assert_eq!((refused.reason(), refused.limit), (Reason::Overloaded, 1));
    drop(first);
    let is_zero = |name| cluster.metric(1, name) == 0.0;
    let is_free = || is_zero("quorate_watches") && is_zero("quorate_watch_feeds");
    until("the watch is released", TIMEOUT, || is_free().then_some(()));
    let mut second = Watcher::open(&cluster, 1, all()).await;
    cluster.send_sigterm(1);
    assert_eq!(second.end().await.unwrap().reason(), Reason::Draining);
    assert_eq!(cluster.wait_exit(1), quorate_tests::Exit::Code(0));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_stalled_watcher_delays_nobody_and_catches_up() {
    let cluster = start(ClusterOptions::of(2, 2, &["--replicas=1"])).await;
    let (client, request) = (cluster.client(), WatchRequest { previous: true, ..all() });
    let mut stalled =
        Watcher::open(&cluster, 1, WatchRequest { ordered: true, ..request.clone() }).await;
    let mut live = Watcher::open(&cluster, 1, request).await;
    for i in 0..10 {
        client.put(key_in(1 + i % 2, 2, "large"), vec![0; 1 << 20]).timeout(TIMEOUT).await.unwrap();
        live.take(1).await;
    }
    until("the rings are freed", TIMEOUT, || {
        let is_behind = cluster.metric(1, "quorate_watch_lag_seconds") > 0.0;
        (is_behind && cluster.metric(1, "quorate_watch_buffer_bytes") == 0.0).then_some(())
    });
    stalled.take(10).await;
    assert!(cluster.metric(1, "quorate_watch_catch_up_pages_total") > 0.0);
}

/// The point that COMPACTED reports is exact: the first change after it is still there.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_delete_at_the_compacted_revision_is_sent() {
    let cluster = start(ClusterOptions::of(1, 1, &[])).await;
    let (client, after) = (cluster.client(), cut(&cluster, 1, "").await);
    client.put("key", "value").await.unwrap();
    client.put("large", vec![0; 128 << 10]).await.unwrap();
    // A large value counts towards the history once it is replaced.
    client.put("large", "small").await.unwrap();
    let point = cut(&cluster, 1, "").await;
    client.delete("key").await.unwrap();
    kvctl(&cluster, "keyspace alter default --retention-bytes 64KiB", 0);
    let compacted = until_async("the puts are trimmed", TIMEOUT, || async {
        let mut watcher = Watcher::open(&cluster, 1, WatchRequest { after, ..all() }).await;
        watcher.next().await.err().map(|status| failure(&status))
    })
    .await;
    assert_eq!((compacted.reason(), compacted.log_time), (Reason::Compacted, point));
    let request = WatchRequest { after: point, previous: true, ..all() };
    let delete = Watcher::open(&cluster, 1, request).await.take(1).await.remove(0);
    assert_eq!((delete.deleted, delete.previous.unwrap().value), (true, "value".into()));
}
