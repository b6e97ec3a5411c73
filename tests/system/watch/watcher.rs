//! A raw watch of one node, which checks every response.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::{CutRequest, Failure, ScanRow, WatchEvent, WatchRequest, WatchResponse};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use quorate_tests::{Cluster, ClusterOptions, until_async};
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::cluster::membership::kvctl;

/// Starts a cluster whose default keyspace records its changes.
pub async fn start(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(options).await;
    kvctl(&cluster, "keyspace alter default --retention 10m", 0);
    cut(&cluster, 1, "").await;
    cluster
}

pub async fn cut(cluster: &Cluster, node: u64, keyspace: &str) -> u64 {
    until_async("a cut", TIMEOUT, || async {
        let request = CutRequest { keyspace: keyspace.to_owned(), ..CutRequest::default() };
        Some(HistoryClient::new(cluster.channel(node)).cut(request).await.ok()?.get_ref().time)
    })
    .await
}

pub fn row(event: &WatchEvent) -> &ScanRow {
    event.row.as_ref().expect("every event has a row")
}

pub fn keys(events: &[WatchEvent]) -> Vec<Bytes> {
    events.iter().map(|event| row(event).key.clone()).collect()
}

/// Starts a watch, retrying while the node or a shard is unavailable.
pub async fn call(
    cluster: &Cluster,
    node: u64,
    request: &WatchRequest,
) -> Result<Streaming<WatchResponse>, Status> {
    until_async("the start of a watch", TIMEOUT, || async {
        match HistoryClient::new(cluster.channel(node)).watch(request.clone()).await {
            Err(it) if matches!(it.code(), Code::Unavailable | Code::DeadlineExceeded) => None,
            result => Some(result.map(tonic::Response::into_inner)),
        }
    })
    .await
}

/// Returns the changes of the default keyspace from a cut until now, with their previous values.
pub async fn changes_after(cluster: &Cluster, after: u64) -> Vec<WatchEvent> {
    let until = cut(cluster, 1, "").await;
    let request =
        WatchRequest { after, until, previous: true, ordered: true, ..Default::default() };
    let mut stream = call(cluster, 1, &request).await.expect("the watch starts");
    let mut events = Vec::new();
    loop {
        let response = timeout(TIMEOUT, stream.message()).await.expect("a response in time");
        let Some(response) = response.expect("no failure") else { return events };
        events.extend(response.events);
    }
}

pub struct Watcher {
    /// The request that resumes the watch.
    pub request: WatchRequest,
    pub progress: u64,
    stream: Streaming<WatchResponse>,
    times: BTreeMap<Bytes, u64>,
    last: (u64, Bytes),
}

impl Watcher {
    pub async fn open(cluster: &Cluster, node: u64, request: WatchRequest) -> Self {
        let stream = call(cluster, node, &request).await.expect("the watch starts");
        let (progress, times, last) = Default::default();
        let mut watcher = Self { request, progress, stream, times, last };
        assert_eq!(watcher.next().await.expect("a confirmation"), Some(Vec::new()));
        watcher
    }

    pub async fn resume(&mut self, cluster: &Cluster, node: u64) {
        self.stream = call(cluster, node, &self.request).await.expect("the watch resumes");
    }

    /// Returns the events of the next response.
    pub async fn next(&mut self) -> Result<Option<Vec<WatchEvent>>, Status> {
        let response = timeout(TIMEOUT, self.stream.message()).await.expect("a heartbeat")?;
        let Some(response) = response else { return Ok(None) };
        for ScanRow { key, log_time, .. } in response.events.iter().map(row) {
            assert!(*log_time > self.progress, "progress overtook {key:?}");
            assert!(self.times.insert(key.clone(), *log_time) < Some(*log_time), "{key:?} repeats");
            let before = std::mem::replace(&mut self.last, (*log_time, key.clone()));
            assert!(!self.request.ordered || before < self.last, "{key:?} is out of order");
        }
        assert!(response.progress >= self.progress, "progress went back");
        (self.progress, self.request.resume_token) = (response.progress, response.resume_token);
        Ok(Some(response.events))
    }

    /// Returns the next events, which must be exactly `count`.
    pub async fn take(&mut self, count: usize) -> Vec<WatchEvent> {
        let mut events = Vec::new();
        let collect = async {
            while events.len() < count {
                events.extend(self.next().await.expect("no failure").expect("no end"));
            }
        };
        let _ = timeout(TIMEOUT, collect).await;
        assert_eq!(events.len(), count, "{:?}", keys(&events));
        events
    }

    /// Waits for the end of the stream, which must have no more events, and returns any failure.
    pub async fn end(&mut self) -> Option<Failure> {
        let end = async {
            loop {
                match self.next().await {
                    Ok(events) => assert_eq!(keys(&events?), Vec::<Bytes>::new()),
                    Err(status) => return Some(failure(&status)),
                }
            }
        };
        timeout(TIMEOUT, end).await.expect("the watch ends")
    }
}
