//! Watches and lock waits against the node's deadlines, limits, metrics and shutdown.

use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_proto::limits::TIMEOUT_DEFAULT;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::locks_client::LocksClient;
use quorate_proto::v1::{ObserveLockRequest, Reason, WatchRequest, WatchResponse};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use quorate_tests::{Cluster, ClusterOptions, Exit, until_async};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{IntoRequest, Status, Streaming};

use crate::ops::metrics::{total, wait_for};

pub const HOUR: Duration = Duration::from_secs(3_600);

/// A watch that nothing resumes.
pub struct RawWatch(Streaming<WatchResponse>);

impl RawWatch {
    pub async fn open(
        channel: &Channel,
        request: impl IntoRequest<WatchRequest>,
    ) -> Result<Self, Status> {
        let mut responses = HistoryClient::new(channel.clone()).watch(request).await?.into_inner();
        responses.message().await?.expect("the start is confirmed");
        Ok(Self(responses))
    }

    /// Returns the first key of the next response with events.
    pub async fn next(&mut self) -> Result<bytes::Bytes, Status> {
        let next = async {
            loop {
                let response = self.0.message().await?.expect("the watch has no end");
                if let Some(event) = response.events.into_iter().next() {
                    return Ok(event.row.expect("a row").key);
                }
            }
        };
        timeout(TIMEOUT, next).await.expect("an event or an error")
    }

    /// Returns why the watch ends, which it must do before another event.
    pub async fn end(&mut self) -> Reason {
        failure(&self.next().await.expect_err("no further event")).reason()
    }
}

async fn start(arguments: &[&str]) -> Cluster {
    let cluster = Cluster::start(ClusterOptions::of(1, 2, arguments)).await;
    cluster.client().set_retention(HOUR).await.expect("a retention");
    cluster
}

async fn observe(channel: Channel, wait: Duration) -> Result<(), Status> {
    let request =
        ObserveLockRequest { key: "lock".into(), wait: wait.try_into().ok(), ..Default::default() };
    LocksClient::new(channel).observe_lock(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_thousand_watches_outlast_the_timeouts_and_delay_no_shutdown() {
    let mut cluster = start(&["--max-watches=1000", "--max-connection-idle=5s"]).await;
    let mut watches = Vec::new();
    for channel in [(); 4].map(|()| cluster.channel(1)) {
        let opened = join_all((0..250).map(|_| RawWatch::open(&channel, WatchRequest::default())));
        watches.extend(opened.await.into_iter().map(Result::unwrap));
    }
    let another = || async { RawWatch::open(&cluster.channel(1), WatchRequest::default()).await };
    let refused = failure(&another().await.map(drop).unwrap_err());
    assert_eq!(refused.reason(), Reason::Overloaded);
    assert!(refused.message.contains("--max-watches"), "{refused:?}");
    watches.pop();
    watches.push(until_async("a place is free", TIMEOUT, || async { another().await.ok() }).await);

    let waiting = tokio::spawn(observe(cluster.channel(1), HOUR));
    let (started, wait) = (Instant::now(), TIMEOUT_DEFAULT + Duration::from_secs(1));
    observe(cluster.channel(1), wait).await.unwrap();
    assert!(started.elapsed() > TIMEOUT_DEFAULT, "{:?}", started.elapsed());
    assert_eq!(total(&cluster, r#"quorate_request_seconds_count{method="ObserveLock"}"#), 0.0);

    cluster.client().put("key", vec![0; 20_000]).await.unwrap();
    for key in join_all(watches.iter_mut().map(RawWatch::next)).await {
        assert_eq!(key.unwrap(), "key");
    }
    let started = Instant::now();
    assert_eq!(cluster.stop(1), Exit::Code(0));
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    for watch in &mut watches {
        assert_eq!(watch.end().await, Reason::Draining);
    }
    if let Err(status) = waiting.await.unwrap() {
        assert_eq!(failure(&status).reason(), Reason::Draining);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_watch_ends_with_its_aged_connection_and_the_client_resumes_it() {
    let cluster = start(&["--max-connection-age=5s"]).await;
    let client = cluster.client();
    let mut resumed = client.watch().await.unwrap();
    // With jitter, only the second of these is certain to outlive the client's connection.
    for _ in 0..2 {
        let mut raw = RawWatch::open(&cluster.channel(1), WatchRequest::default()).await.unwrap();
        assert_eq!(raw.end().await, Reason::Draining);
    }
    client.put("key", "value").await.unwrap();
    let event = timeout(TIMEOUT, resumed.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(event.row.unwrap().key, "key");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn metrics_follow_a_stalled_watch_and_a_contended_lock() {
    let cluster = start(&["--memory=128MiB"]).await;
    let client = cluster.client();
    let moved = async |all: &str| {
        for series in all.split(' ') {
            wait_for(&cluster, series, |value| value > 0.0).await;
        }
    };
    let mut stalled = RawWatch::open(&cluster.channel(1), WatchRequest::default()).await.unwrap();
    for number in 0..24 {
        client.put("key", vec![number; 500_000]).await.unwrap();
    }
    let after = client.cut().await.unwrap().time;
    moved("watches watch_feeds watch_events_total watch_lag_seconds fresh_cuts_total").await;
    moved("closing_ticks_total history_bytes history_oldest_seconds").await;
    client.put("key", "value").await.unwrap();
    let mut behind = client.watch().after(after).await.unwrap();
    behind.next().await.unwrap();
    // Changes stay in memory only briefly, and only while a watch keeps up.
    let started = Instant::now();
    while total(&cluster, "quorate_watch_buffer_bytes") == 0.0 {
        assert!(started.elapsed() < TIMEOUT, "no change is buffered");
        client.put("key", "value").await.unwrap();
        behind.next().await.unwrap();
    }
    for _ in 0..10 {
        stalled.next().await.unwrap();
    }
    moved("watch_catch_up_pages_total").await;
    crate::cluster::membership::kvctl(&cluster, "keyspace alter default --retention-bytes 4KiB", 0);
    moved("history_trims_total history_early_trims_total").await;

    let (holder, waiter) = (client.lease(HOUR).await.unwrap(), client.lease(HOUR).await.unwrap());
    client.grant_lease(Duration::from_secs(1)).await.unwrap();
    client.renew_leases([holder.id()]).await.unwrap();
    client.lock("lock", holder.id()).await.unwrap();
    let release = async {
        moved("leases lock_waiters").await;
        holder.revoke().await
    };
    tokio::try_join!(client.lock("lock", waiter.id()).into_future(), release).unwrap();
    moved("leases_granted_total lease_renewals_total leases_revoked_total").await;
    moved("leases_expired_total locks_acquired_total").await;
    drop((stalled, behind));
    for series in ["watches", "lock_waiters", "watch_lag_seconds"] {
        wait_for(&cluster, series, |value| value == 0.0).await;
    }
}
