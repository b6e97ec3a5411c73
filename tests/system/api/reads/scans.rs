//! Scans: options, paging, concurrent writes and remote shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::v1::{ReadLevel, ReadOptions, ScanRequest, ScanResponse, ScanRow};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, at, within};
use quorate_tests::{Cluster, ClusterOptions, Exit, until_async};
use tonic::Status;

/// One call of a scan, whole: its rows and its last message.
async fn scan(
    cluster: &Cluster,
    id: u64,
    request: ScanRequest,
    timeout: Duration,
) -> Result<(Vec<ScanRow>, ScanResponse), Status> {
    let mut stream = cluster.kv(id).scan(within(timeout, request)).await?.into_inner();
    let mut rows = Vec::new();
    let mut last = None;
    while let Some(mut message) = stream.message().await? {
        assert!(last.is_none(), "nothing follows the message with the receipts");
        rows.append(&mut message.rows);
        if !message.receipts.is_empty() {
            last = Some(message);
        }
    }
    Ok((rows, last.expect("the last message carries the receipts")))
}

type Row = (Bytes, Bytes);

fn pairs(rows: &[ScanRow]) -> Vec<Row> {
    rows.iter().map(|row| (row.key.clone(), row.value.clone())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_gives_what_was_put_in_every_shape_from_every_node() {
    const SHARDS: u32 = 4;
    let options = ClusterOptions { shards: SHARDS, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let mut model: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    for number in 0..60u32 {
        let key = match number % 3 {
            0 => format!("a/{number:03}").into(),
            1 => format!("b/{number:03}").into(),
            // Bytes that are no text, and the greatest ones.
            _ => Bytes::from(vec![0xff, number as u8, 0]),
        };
        let value = Bytes::from(format!("value {number}"));
        client.put(key.clone(), value.clone()).await.expect("put");
        model.insert(key, value);
    }
    for gone in ["a/000", "b/001"] {
        client.delete(gone).await.expect("delete");
        model.remove(gone.as_bytes());
    }
    cluster.wait_converged().await;
    let all: Vec<Row> = model.into_iter().collect();
    for id in cluster.ids() {
        for level in [ReadLevel::Linearizable, ReadLevel::Session, ReadLevel::Stale] {
            let base = ScanRequest { read: at(level), ..ScanRequest::default() };
            shapes(&cluster, id, base, &all, SHARDS).await;
        }
    }
    pages(&cluster, &all).await;
}

async fn shapes(cluster: &Cluster, id: u64, base: ScanRequest, all: &[Row], shards: u32) {
    let level = base.read.as_ref().map(ReadOptions::level);
    let run =
        |request| async move { scan(cluster, id, request, RPC_TIMEOUT).await.expect("a scan") };
    let (rows, last) = run(base.clone()).await;
    assert_eq!(pairs(&rows), all, "node {id}, {level:?}");
    assert_eq!((last.count, last.next_page_token.len()), (all.len() as u64, 0));
    let touched: BTreeSet<u64> = last.receipts.iter().map(|receipt| receipt.shard).collect();
    assert_eq!(touched, (1..=u64::from(shards)).collect(), "every shard");
    assert_eq!(last.receipts.len(), touched.len(), "and each has one receipt");
    let token = last.token.as_ref().expect("what was seen");
    for receipt in &last.receipts {
        assert_eq!(Some(receipt.level()), level);
        assert_eq!(token.index_of(receipt.shard), receipt.index);
        assert!(receipt.index > 0 && receipt.term > 0 && receipt.map_epoch > 0, "{receipt:?}");
    }

    let mut reversed = all.to_vec();
    reversed.reverse();
    let (rows, _) = run(ScanRequest { reverse: true, ..base.clone() }).await;
    assert_eq!(pairs(&rows), reversed);

    let with_b: Vec<Row> = all.iter().filter(|(key, _)| key.starts_with(b"b/")).cloned().collect();
    let (rows, _) = run(ScanRequest { prefix: "b/".into(), ..base.clone() }).await;
    assert_eq!(pairs(&rows), with_b);
    // A prefix of the greatest byte has no key behind it.
    let (rows, _) = run(ScanRequest { prefix: vec![0xff].into(), ..base.clone() }).await;
    assert!(rows.len() == 20 && rows.iter().all(|row| row.key[0] == 0xff));

    let range = ScanRequest { start: "a/010".into(), end: "b/020".into(), ..base.clone() };
    let within: Vec<Row> = all
        .iter()
        .filter(|(key, _)| key[..] >= b"a/010"[..] && key[..] < b"b/020"[..])
        .cloned()
        .collect();
    let (rows, _) = run(range.clone()).await;
    assert_eq!(pairs(&rows), within);
    let (rows, last) = run(ScanRequest { reverse: true, limit: 5, ..range.clone() }).await;
    let downwards: Vec<Row> = within.iter().rev().take(5).cloned().collect();
    assert_eq!(pairs(&rows), downwards);
    assert!(last.next_page_token.is_empty(), "the limit is the end, not a page");

    let (rows, last) = run(ScanRequest { count_only: true, ..range.clone() }).await;
    assert_eq!((rows.len(), last.count), (0, within.len() as u64));
    let (rows, _) = run(ScanRequest { keys_only: true, ..range }).await;
    assert!(rows.iter().all(|row| row.value.is_empty() && row.revision > 0));
    let keys: Vec<_> = rows.into_iter().map(|row| row.key).collect();
    assert_eq!(keys, within.into_iter().map(|(key, _)| key).collect::<Vec<_>>());
}

/// A call with little time ends early with a page token, as one with a size of its page does; the
/// next one may go to another node.
async fn pages(cluster: &Cluster, all: &[Row]) {
    let mut request =
        ScanRequest { page_size: 7, limit: 33, read: at(ReadLevel::Stale), ..Default::default() };
    let (mut rows, mut sizes) = (Vec::new(), Vec::new());
    for id in cluster.ids().into_iter().cycle() {
        let page = scan(cluster, id, request.clone(), RPC_TIMEOUT).await;
        let (mut more, last) = page.expect("a page");
        sizes.push(more.len());
        rows.append(&mut more);
        if last.next_page_token.is_empty() {
            break;
        }
        request.page_token = last.next_page_token;
    }
    assert_eq!(sizes, [7, 7, 7, 7, 5]);
    assert_eq!(pairs(&rows), all[..33]);
    for (reverse, limit) in [(false, 0), (true, 0), (false, 12)] {
        let mut request =
            ScanRequest { reverse, limit, read: at(ReadLevel::Stale), ..ScanRequest::default() };
        let mut rows = Vec::new();
        let (mut calls, started) = (0, Instant::now());
        for id in cluster.ids().into_iter().cycle() {
            assert!(started.elapsed() < TIMEOUT, "{} rows in {calls} pages", rows.len());
            // On a machine that is busy elsewhere so short a call may not even begin.
            let page = scan(cluster, id, request.clone(), Duration::from_millis(45)).await;
            let Ok((mut more, last)) = page else { continue };
            calls += 1;
            rows.append(&mut more);
            if last.next_page_token.is_empty() {
                break;
            }
            request.page_token = last.next_page_token;
        }
        let mut expected = all.to_vec();
        if reverse {
            expected.reverse();
        }
        if limit != 0 {
            expected.truncate(limit as usize);
        }
        assert_eq!(pairs(&rows), expected, "reverse {reverse}, limit {limit}");
        assert!(calls > 1, "the scan came in one page");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_scan_while_writing_never_tears_a_batch() {
    const KEYS: usize = 6;
    let cluster = Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::default() }).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let (client, stop) = (cluster.client(), stop.clone());
        tokio::spawn(async move {
            let mut number = 0u64;
            while !stop.load(Ordering::Relaxed) {
                number += 1;
                let mut batch = client.batch();
                for key in 0..KEYS {
                    // Of different length each time, so that rows move in what holds them.
                    let value = format!("{number}:{}", "x".repeat(number as usize * 37 % 900));
                    batch = batch.put(format!("{{torn}}{key}"), value);
                }
                batch.await.expect("the batch is acknowledged");
            }
            number
        })
    };
    let client = cluster.client();
    until_async("the first batch", TIMEOUT, || async {
        client.get("{torn}0").await.ok().filter(|got| got.found)
    })
    .await;
    let mut seen_values = BTreeSet::new();
    let started = Instant::now();
    while seen_values.len() < 40 || started.elapsed() < Duration::from_secs(3) {
        assert!(started.elapsed() < TIMEOUT, "only {} batches were seen", seen_values.len());
        for (id, level) in cluster.ids().into_iter().flat_map(|id| {
            [ReadLevel::Linearizable, ReadLevel::Stale].map(move |level| (id, level))
        }) {
            let reverse = seen_values.len() % 2 == 1;
            let prefix = Bytes::from_static(b"{torn}");
            let request =
                ScanRequest { prefix, reverse, read: at(level), ..ScanRequest::default() };
            let (rows, last) = scan(&cluster, id, request, RPC_TIMEOUT).await.expect("a scan");
            if rows.is_empty() && level == ReadLevel::Stale {
                continue;
            }
            assert_eq!(rows.len(), KEYS, "all of a batch or nothing");
            let whole = rows
                .iter()
                .all(|row| row.revision == rows[0].revision && row.value == rows[0].value);
            assert!(whole, "node {id}, {level:?}: a batch is torn: {rows:?}");
            let at = last.receipts.iter().map(|receipt| receipt.index).max();
            assert!(at >= Some(rows[0].revision), "the receipt is older than what it is for");
            seen_values.insert(rows[0].revision);
        }
    }
    stop.store(true, Ordering::Relaxed);
    let written = writer.await.expect("no batch failed");
    assert!(written >= 40, "{written} batches");
}

/// With 32 shards on the other node and rows of more than the window of a connection, one stream
/// that waits must not hold up the others, nor the writes beside them.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_scan_over_many_shards_of_another_node_ends_and_holds_up_no_write() {
    const ROWS: usize = 160;
    let options = ClusterOptions {
        nodes: 2,
        shards: 64,
        arguments: vec!["--replicas".to_owned(), "1".to_owned()],
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let puts = (0..ROWS).map(|row| {
        let put = client.put(format!("row-{row}"), vec![7; 256 << 10]).timeout(TIMEOUT);
        async move { put.await.map(drop) }
    });
    futures::future::try_join_all(puts).await.expect("the rows are written");
    assert_eq!(client.scan().prefix("row-").collect().await.expect("it is whole").len(), ROWS);
    let writing = Arc::new(AtomicBool::new(true));
    let writes = tokio::spawn({
        let (client, writing) = (cluster.client(), Arc::clone(&writing));
        async move {
            let mut written = 0;
            while writing.load(Ordering::Relaxed) {
                let put = client.put(format!("beside-{}", written % 64), "x").timeout(TIMEOUT);
                put.await.expect("writes go on beside scans");
                written += 1;
            }
            written
        }
    });
    for id in cluster.ids() {
        let request = ScanRequest { prefix: "row-".into(), ..ScanRequest::default() };
        // A page holds less than all rows; with the fault none came at all.
        let scans = (0..3).map(|_| scan(&cluster, id, request.clone(), TIMEOUT));
        for page in futures::future::join_all(scans).await {
            let (rows, _) = page.expect("the scan ends");
            assert!(!rows.is_empty(), "node {id}");
        }
        let count = ScanRequest { count_only: true, ..request };
        let (_, last) = scan(&cluster, id, count, TIMEOUT).await.expect("the scan ends");
        assert!(last.count > 0);
    }
    writing.store(false, Ordering::Relaxed);
    assert!(writes.await.expect("the writer ends") > 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn scans_over_deleted_keys_cause_a_checkpoint_without_further_writes() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    let keys: Vec<String> = (0..=1_000).map(|number| format!("jobs/{number:04}")).collect();
    let client = cluster.client();
    for batch in keys.chunks(50) {
        let puts = batch.iter().map(|key| client.put(key.clone(), "job").into_future());
        futures::future::try_join_all(puts).await.expect("puts");
    }
    // Only a key that a checkpoint has stored leaves a tombstone.
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_all().await;
    let client = cluster.client();
    for batch in keys[..1_000].chunks(50) {
        let deletes = batch.iter().map(|key| client.delete(key.clone()).into_future());
        futures::future::try_join_all(deletes).await.expect("deletes");
    }

    let checkpoints = || cluster.metric(1, "quorate_checkpoint_seconds_count");
    let before = checkpoints();
    until_async("a checkpoint is written", TIMEOUT, || async {
        for _ in 0..25 {
            let head = client.scan().prefix("jobs/").limit(1).collect().await.expect("a scan");
            assert_eq!(head[0].key, keys[1_000].as_bytes());
        }
        (checkpoints() > before).then_some(())
    })
    .await;
}
