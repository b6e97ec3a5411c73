//! Reads single scan pages over plain gRPC.
//!
//! Only a single page is a snapshot of each shard, and the client library hides page boundaries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_checker::{Level, Part, Response, Row, Scan};
use quorate_client::Client;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{
    ClusterMap, Failure, ReadLevel, ReadOptions, ScanRequest, ScanResponse, ScanRow,
};
use rand::seq::IndexedRandom;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::Completion;
use super::convert::{Parsed, receipt, wire_level};
use crate::values;

/// The page size.
pub(super) const ROWS: u64 = 48;

/// The timeout for one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads pages from random nodes.
pub(super) struct PageReader {
    nodes: Vec<KvClient<Channel>>,
}

impl PageReader {
    pub(super) fn new(nodes: Vec<Channel>) -> PageReader {
        PageReader { nodes: nodes.into_iter().map(KvClient::new).collect() }
    }

    /// Reads one page. `client` provides the keyspace, the cluster map and the session token.
    pub(super) async fn read(&self, client: &Client, scan: &Scan, level: Level) -> Completion {
        let level = wire_level(level);
        let token = (level == ReadLevel::Session).then(|| client.session_token());
        let read = Some(ReadOptions { level: level as i32, token, ..ReadOptions::default() });
        let (start, end) = range(scan);
        let keyspace = client.keyspace_name().to_owned();
        let request =
            ScanRequest { keyspace, page_size: ROWS, start, end, read, ..ScanRequest::default() };
        let node = self.nodes.choose(&mut rand::rng()).expect("there are nodes").clone();
        let messages = match tokio::time::timeout(PAGE_TIMEOUT, receive(node, request)).await {
            Ok(Ok(messages)) => messages,
            Ok(Err(status)) => {
                let failure = Failure::from_details(status.details());
                return Completion::Fail(failure.map_or_else(
                    || status.code().to_string(),
                    |(failure, _)| failure.reason().name().to_owned(),
                ));
            }
            Err(_) => return Completion::Fail("timed out".into()),
        };
        let receipts = || messages.iter().flat_map(|message| &message.receipts);
        let fits = |map: &ClusterMap| receipts().all(|receipt| map.shard(receipt.shard).is_some());
        let map = match client.known_map().filter(fits) {
            Some(map) => Some(map),
            None => client.map().await.ok().filter(fits),
        };
        let Some(map) = map else { return Completion::Fail("the page's shards are gone".into()) };
        answer(&map, &messages).map_or_else(Completion::Malformed, Completion::Ok)
    }
}

/// Returns the inclusive start and exclusive end of a scan.
pub(super) fn range(scan: &Scan) -> (Bytes, Bytes) {
    let start = match &scan.after {
        None => scan.prefix.clone(),
        Some(after) => format!("{after}\0"),
    };
    // Keys are UTF-8, so none contains the byte 0xff.
    (start.into(), [scan.prefix.as_bytes(), &[0xff]].concat().into())
}

pub(super) fn row(row: &ScanRow) -> Parsed<Row> {
    let key = String::from_utf8_lossy(&row.key);
    Ok(Row {
        value: values::content(&row.value)?,
        ..Row::at(key, row.revision).written_at(row.log_time)
    })
}

/// Receives all messages of a page. The last one carries the receipts.
async fn receive(
    mut node: KvClient<Channel>,
    request: ScanRequest,
) -> Result<Vec<ScanResponse>, Status> {
    let mut request = Request::new(request);
    request.set_timeout(PAGE_TIMEOUT);
    let mut page = node.scan(request).await?.into_inner();
    let mut messages = Vec::new();
    while let Some(message) = page.message().await? {
        messages.push(message);
    }
    match messages.last() {
        Some(last) if !last.receipts.is_empty() => Ok(messages),
        _ => Err(Status::unavailable("the page ended before its last message")),
    }
}

fn answer(map: &ClusterMap, messages: &[ScanResponse]) -> Parsed<Response> {
    let last = messages.last().ok_or("a page has a message")?;
    let more = !last.next_page_token.is_empty();
    let parts = last.receipts.iter().map(|of_shard| {
        (of_shard.shard, Part { receipt: Some(receipt(of_shard)), rows: Vec::new() })
    });
    let mut parts: BTreeMap<u64, Part> = parts.collect();
    for sent in messages.iter().flat_map(|message| &message.rows) {
        let row = row(sent)?;
        let owns = |id: u64| map.shard(id).is_some_and(|it| it.span().contains(&sent.key));
        let Some((_, part)) = parts.iter_mut().find(|(id, _)| owns(**id)) else {
            return Err(format!("a page has {}, but no receipt of its shard", row.key));
        };
        part.rows.push(row);
    }
    Ok(Response { more, parts: parts.into_values().collect(), ..Response::default() })
}
