//! The Backup service, called without a client library.

#![cfg(feature = "full")]

mod access;
mod calls;

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1::KeyspaceMode::{Active, Promoting, ReadOnly, Restoring, Standby};
use quorate_proto::v1::{
    CutKeyspacesRequest, HoldRequest, ImportRequest, ListMirrorsRequest, MirrorCheckpoint,
    PutRequest, Reason, RecordMirrorRequest, SetModeRequest,
};
use quorate_proto::version::AUTH_LEVEL;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, until_async};
use tokio::time::{Instant, sleep, timeout};

use self::calls::{Caller, checkpoint, cut, hold, mode};
use super::support::{kvctl, small_cluster};

/// One second of log time.
const SECOND: u64 = 1_000 << 16;

/// Waits until a gauge of the keyspace `a`, or its absence, satisfies `holds`.
async fn wait_for_gauge(cluster: &Cluster, name: &str, holds: impl Fn(Option<f64>) -> bool) {
    let series = format!("quorate_{name}{{keyspace=\"a\"}} ");
    until_async(name, TIMEOUT, || async {
        let (_, page) = cluster.page(1, "/metrics");
        holds(page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_makes_keyspaces_record_until_it_expires() {
    let cluster = small_cluster().await;
    let (node, client, both) = (Caller(cluster.channel(1)), cluster.client(), ["default", "a"]);
    kvctl(&cluster, "keyspace create a --shards 1");
    assert_eq!(node.call(cut(&both)).await, Err(Reason::NotRecording));
    assert_eq!(node.call(cut(&["b"])).await, Err(Reason::BadKeyspace));
    assert_eq!(node.call(hold("h", &["a", "b"])).await, Err(Reason::BadKeyspace));
    assert!(node.keyspace("a").await.holds.is_empty());

    // Concurrent holds overwrite none of each other.
    let events = cluster.newest_map().await.unwrap().last_event();
    let held = join_all(["h", "i", "j"].map(|name| node.call(hold(name, &both)))).await;
    assert!(held.iter().all(Result::is_ok), "{held:?}");
    assert_eq!(node.keyspace("default").await.holds.len(), 3);
    for name in ["i", "j"] {
        node.call(HoldRequest { release: true, ..hold(name, &both) }).await.unwrap();
    }
    assert_eq!(cluster.newest_map().await.unwrap().last_event(), events);

    let put = |name: &str| {
        node.call(PutRequest { keyspace: name.into(), key: "k".into(), ..Default::default() })
    };
    for (strict, name) in [(false, "a"), (true, "a"), (false, "default"), (true, "default")] {
        let before = put(name).await.unwrap().receipt.unwrap();
        let clock = node.call(cut(&[])).await.unwrap().time;
        let taken = node.call(CutKeyspacesRequest { strict, ..cut(&both) }).await.unwrap();
        assert!(before.log_time.max(clock) <= taken.time && before.index <= taken.max_revision);
        assert!(put(name).await.unwrap().receipt.unwrap().log_time > taken.time);
        assert_eq!(taken.history, client.map().await.unwrap().history);
    }

    let backed_up = node.call(cut(&both)).await.unwrap().time / SECOND * SECOND;
    let time = backed_up - 3_600 * SECOND;
    node.call(HoldRequest { time, backed_up, ..hold("h", &both) }).await.unwrap();
    kvctl(&cluster, "keyspace alter a --max-bytes 1000000");
    let seconds = Some((backed_up / SECOND) as f64);
    wait_for_gauge(&cluster, "backup_last_timestamp_seconds", |it| it == seconds).await;
    let is_an_hour = |it| (Some(3_599.0)..Some(4_000.0)).contains(&it);
    wait_for_gauge(&cluster, "history_hold_age_seconds", is_an_hour).await;
    // The history is younger, so the hold is soon overrun and then keeps nothing.
    assert_eq!(Vec::from_iter(node.keyspace("a").await.holds.iter().map(|it| it.time)), [time]);

    // On a slow machine, the hold may expire before the response.
    let ttl = Duration::from_secs(1).try_into().ok();
    let _ = node.call(HoldRequest { ttl, ..hold("h", &["a"]) }).await;
    wait_for_gauge(&cluster, "history_hold_age_seconds", |it| it.is_none()).await;
    assert_eq!(node.call(cut(&both)).await, Err(Reason::NotRecording));
    node.call(cut(&["default"])).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_mode_epoch_fences_checkpoints() {
    let cluster = small_cluster().await;
    let node = Caller(cluster.channel(1));
    kvctl(&cluster, "keyspace create a --shards 1");
    let active = node.keyspace("a").await.version();
    assert_eq!(node.call(checkpoint(&active, 1)).await, Err(Reason::WrongMode));
    assert_eq!(node.set_mode("a", Promoting).await, Err(Reason::ChangeRefused));
    let mut version = node.set_mode("a", Standby).await.unwrap();
    assert_eq!(node.call(mode(&active, Active)).await, Err(Reason::WrongMode));
    wait_for_gauge(&cluster, "keyspace_mode", |it| it == Some(2.0)).await;
    wait_for_gauge(&cluster, "mirror_lag_seconds", |it| (Some(0.0)..Some(600.0)).contains(&it))
        .await;

    for _ in 0..5 {
        let record = async {
            for sequence in 1.. {
                if let Err(reason) = node.call(checkpoint(&version, sequence)).await {
                    return assert_eq!(reason, Reason::WrongMode);
                }
            }
        };
        let fence = async { (node.set_mode("a", Standby).await.unwrap(), node.mirrors().await) };
        let ((), (next, at_return)) = tokio::join!(record, fence);
        assert_eq!(node.mirrors().await, at_return);
        version = next;
    }

    let mut request = checkpoint(&version, 1);
    request.checkpoints[0].source_time = node.call(cut(&[])).await.unwrap().time - 3_600 * SECOND;
    node.call(request.clone()).await.unwrap();
    let source_history = vec![0; 17].into();
    for (invalid, reason) in [
        (MirrorCheckpoint::default(), Reason::BadRequest),
        (MirrorCheckpoint { source_history, ..Default::default() }, Reason::TooLarge),
    ] {
        let mut partly_valid = checkpoint(&version, 2);
        partly_valid.checkpoints.push(invalid);
        assert_eq!(node.call(partly_valid).await, Err(reason));
    }
    assert_eq!(node.mirrors().await, request.checkpoints);
    wait_for_gauge(&cluster, "mirror_lag_seconds", |it| it >= Some(3_599.0)).await;

    node.drop_keyspace("a").await;
    kvctl(&cluster, "keyspace create a --shards 1");
    assert_eq!(node.mirrors().await, []);
    assert_eq!(node.call(mode(&active, ReadOnly)).await, Err(Reason::WrongMode));
    wait_for_gauge(&cluster, "mirror_lag_seconds", |it| it.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_empty_keyspace_starts_to_accept_imports() {
    let cluster = small_cluster().await;
    let (node, client) = (Caller(cluster.channel(1)), cluster.client());
    let put = || node.call(PutRequest { key: "k".into(), ..Default::default() });
    kvctl(&cluster, "keyspace create votes --shards 1 --type counter");
    kvctl(&cluster, "-k votes incr yes 1");
    let before = [node.keyspace("default").await, node.keyspace("votes").await];
    let mut both = mode(&before[0].version(), Restoring);
    both.keyspaces.push(before[1].version());
    assert_eq!(node.call(both).await, Err(Reason::ChangeRefused));
    put().await.unwrap();
    assert_eq!(node.set_mode("default", Standby).await, Err(Reason::ChangeRefused));
    assert_eq!([node.keyspace("default").await, node.keyspace("votes").await], before);

    // Shift a write until it falls between the two checks.
    let (mut delay, started) = (Duration::ZERO, Instant::now());
    loop {
        assert!(started.elapsed() < TIMEOUT * 2, "no write fell between the checks");
        client.delete("k").await.unwrap();
        let old = node.keyspace("default").await.version();
        let write = async {
            sleep(delay).await;
            // A shard asks for a retry while its mode lags behind the map's.
            until_async("the write is decided", TIMEOUT, || async {
                Some(put().await).filter(|put| !matches!(put, Err(Reason::NoLeader)))
            })
            .await
        };
        match tokio::join!(node.call(mode(&old, Restoring)), write) {
            (Ok(_), Err(Reason::WrongMode)) => {
                node.set_mode("default", Active).await.unwrap();
                delay /= 2;
            }
            (Err(Reason::ChangeRefused), Ok(_)) => {
                put().await.expect("the keyspace is writable");
                if node.keyspace("default").await.mode_epoch == old.mode_epoch + 2 {
                    break;
                }
                delay += Duration::from_millis(1);
            }
            outcomes => panic!("exactly one must succeed: {outcomes:?}"),
        }
    }

    // Cancel ever later, until the change has begun. It must then complete.
    client.delete("k").await.unwrap();
    let (old, mut patience) = (node.keyspace("default").await.version(), Duration::from_millis(1));
    while node.keyspace("default").await.version() == old {
        let _ = timeout(patience, node.call(mode(&old, Restoring))).await;
        patience += patience / 4;
    }
    until_async("the change completes", TIMEOUT, || async {
        (node.keyspace("default").await.mode() == Restoring).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_through_resharding_and_the_loss_of_the_meta_leader() {
    let mut cluster = Cluster::start(ClusterOptions::of(5, 2, &[])).await;
    let (first, both) = (Caller(cluster.channel(1)), ["default", "a"]);
    kvctl(&cluster, "keyspace create a --shards 2");
    first.call(hold("h", &both)).await.unwrap();
    let (min_revision, active) = (1 << 50, first.keyspace("a").await.version());
    first.call(SetModeRequest { min_revision, ..mode(&active, Standby) }).await.unwrap();
    kvctl(&cluster, "shard split 1");
    for wanted in [Standby, Promoting] {
        if wanted == Promoting {
            cluster.kill(cluster.leader(0).await);
        }
        for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
            let node = Caller(cluster.channel(id));
            let (version, taken) = until_async("the node serves", TIMEOUT * 2, || async {
                node.call(hold("h", &both)).await.ok()?;
                let version = node.set_mode("a", wanted).await.ok()?;
                node.call(checkpoint(&version, id)).await.ok()?;
                let strict = CutKeyspacesRequest { strict: true, ..cut(&both) };
                Some((version, node.call(strict).await.ok()?))
            })
            .await;
            assert!(taken.max_revision >= min_revision);
            assert_eq!(node.mirrors().await, checkpoint(&version, id).checkpoints);
        }
    }
    let survivor = Caller(cluster.channel(if cluster.is_running(1) { 1 } else { 2 }));
    survivor.set_mode("a", Active).await.unwrap();
    kvctl(&cluster, "-k a put k v");
    for wanted in [ReadOnly, Restoring] {
        kvctl(&cluster, "keyspace create b --shards 1");
        survivor.set_mode("b", wanted).await.unwrap();
        survivor.drop_keyspace("b").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_offered_before_the_last_node_is_upgraded() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.start_node_with(3, &["--feature-level", &AUTH_LEVEL.to_string()]);
    cluster.start_all().await;
    let node = Caller(cluster.channel(1));
    let reasons = [
        node.call(hold("h", &["default"])).await.err(),
        node.call(cut(&[])).await.err(),
        node.export("default").await.err(),
        node.set_mode("default", ReadOnly).await.err(),
        node.call(ImportRequest::default()).await.err(),
        node.call(RecordMirrorRequest::default()).await.err(),
        node.call(ListMirrorsRequest::default()).await.err(),
    ];
    assert_eq!(reasons, [Some(Reason::NotOffered); 7]);
}
