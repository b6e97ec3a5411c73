//! Cuts, reads at a cut, and the retention of the changes that they need.

mod reads;
mod retention;
mod times;

use std::time::Duration;

use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::{
    BatchOperation, BatchRequest, CutRequest, Failure, GetRequest, GetResponse, PutAction,
    PutRequest, ReadLevel, ReadOptions, Reason, ScanRequest, ScanResponse,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, failure, key_in, within};
use quorate_tests::{Cluster, ClusterOptions, until_async};
use tonic::{Code, Status};

use crate::cluster::membership::{kvctl, map_where};

/// The time that asks for a fresh cut.
const FRESH: u64 = 0;
const RETAIN: &str = "--default-retention=10m";

/// Starts a cluster whose shards all record.
async fn start(nodes: u64, shards: u32, arguments: &[&str]) -> Cluster {
    let arguments = [&[RETAIN], arguments].concat();
    let cluster = Cluster::start(ClusterOptions::of(nodes, shards, &arguments)).await;
    cut(&cluster, 1, false).await.unwrap();
    cluster
}

/// Repeats a request while it fails for a reason that a busy machine can cause.
async fn settled<T>(send: impl AsyncFn() -> Result<T, Status>) -> Result<T, Failure> {
    use Code::{Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    let transient = [Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable];
    until_async("the request has a definite result", TIMEOUT, || async {
        match send().await {
            Err(status) if transient.contains(&status.code()) => {
                println!("retrying: {}", status.message());
                None
            }
            result => Some(result.map_err(|status| failure(&status))),
        }
    })
    .await
}

async fn cut(cluster: &Cluster, node: u64, strict: bool) -> Result<u64, Failure> {
    let request = || within(RPC_TIMEOUT, CutRequest { strict, ..CutRequest::default() });
    let send = async || HistoryClient::new(cluster.channel(node)).cut(request()).await;
    let response = settled(send).await?.into_inner();
    assert_eq!(response.strict, strict);
    Ok(response.time)
}

/// Writes a key without a token, and returns its commit time.
async fn put(cluster: &Cluster, key: &str, value: &str) -> u64 {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let put = PutRequest { key, value, ..PutRequest::default() };
    let send = async || cluster.kv(1).put(within(RPC_TIMEOUT, put.clone())).await;
    settled(send).await.unwrap().into_inner().log_time
}

/// Writes `count` keys of one shard in a batch.
async fn put_many(cluster: &Cluster, prefix: &str, count: usize) {
    let put = |number| BatchOperation {
        key: format!("{prefix}/{number}").into(),
        action: Some(Action::Put(PutAction::default())),
        ..BatchOperation::default()
    };
    let batch = BatchRequest { operations: (0..count).map(put).collect(), ..Default::default() };
    settled(async || cluster.kv(1).batch(within(RPC_TIMEOUT, batch.clone())).await).await.unwrap();
}

fn snapshot(at: u64) -> ReadOptions {
    ReadOptions { level: ReadLevel::Snapshot.into(), at, ..ReadOptions::default() }
}

fn get_request(key: &str, at: u64) -> GetRequest {
    GetRequest { key: key.to_owned().into(), read: Some(snapshot(at)), ..GetRequest::default() }
}

async fn get(cluster: &Cluster, node: u64, key: &str, at: u64) -> Result<GetResponse, Failure> {
    let send = async || cluster.kv(node).get(within(RPC_TIMEOUT, get_request(key, at))).await;
    Ok(settled(send).await?.into_inner())
}

fn scan_request(at: u64, page_size: u64) -> ScanRequest {
    ScanRequest { read: Some(snapshot(at)), page_size, ..ScanRequest::default() }
}

/// Reads a page of one message, and moves the request to the next.
async fn page(
    cluster: &Cluster,
    node: u64,
    request: &mut ScanRequest,
) -> Result<ScanResponse, Failure> {
    let send = async || {
        let stream = cluster.kv(node).scan(within(RPC_TIMEOUT, request.clone())).await?;
        stream.into_inner().message().await
    };
    let page = settled(send).await?.expect("a message");
    let cut = page.receipts[0].log_time;
    assert!(page.receipts.iter().all(|it| (it.level(), it.log_time) == (ReadLevel::Snapshot, cut)));
    request.page_token = page.next_page_token.clone();
    Ok(page)
}

/// Returns the values of the remaining pages.
async fn scan(cluster: &Cluster, node: u64, mut request: ScanRequest) -> Vec<String> {
    let mut values = Vec::new();
    loop {
        let rows = page(cluster, node, &mut request).await.unwrap().rows;
        values.extend(rows.iter().map(|row| String::from_utf8_lossy(&row.value).into_owned()));
        if request.page_token.is_empty() {
            return values;
        }
    }
}

fn total(cluster: &Cluster, metric: &str) -> f64 {
    cluster.ids().into_iter().map(|id| cluster.metric(id, &format!("quorate_{metric}"))).sum()
}

async fn wait_for_total(cluster: &Cluster, metric: &str, holds: impl Fn(f64) -> bool) {
    until_async(metric, TIMEOUT, || async { holds(total(cluster, metric)).then_some(()) }).await;
}
