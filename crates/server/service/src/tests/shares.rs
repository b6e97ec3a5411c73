//! Work ends with its request, and one user cannot hold what all need.

use quorate_router::read::{from_disk, storage_failure};
use quorate_storage::{RowKey, RowKind, SCAN_PINS_MAX, ScanPin, StorageError};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::*;

#[test]
fn an_abandoned_read_stops_and_leaves_its_replica_intact() {
    let reads: [fn(&ScanPin) -> Option<StorageError>; 2] = [
        |pin| pin.rows(RowKind::User).find_map(Result::err),
        |pin| pin.get(&RowKey::new(RowKind::User, 0, b"key")).err(),
    ];
    run(|node| async move {
        node.put("key", vec![1]).await;
        let (shard, context) =
            (node.shared.engine.shards().get(GroupId(1)).unwrap(), context("30S"));
        for read in reads {
            let ((start, started), (stop, stopped)) = (oneshot::channel(), oneshot::channel());
            let pin = shard.reader.pin_internal();
            let endless = move || {
                start.send(read(&pin)).unwrap();
                stop.send(std::iter::repeat(&pin).find_map(read)).unwrap();
            };
            tokio::select! {
                _ = from_disk(&context, &node.shared.scan_threads, endless) => panic!("it ended"),
                error = started => assert!(error.unwrap().is_none()),
            }
            let error = timeout(Duration::from_secs(10), stopped).await.expect("it stops");
            let failure = storage_failure(&node.shared, &shard, &error.unwrap().unwrap());
            assert_eq!(failure.reason(), Reason::ReadTimeout);
        }
        assert_eq!(page(node.scan("5S", ScanRequest::default()).await).await.0, ["key"]);
        node.stop();
    });
}

#[test]
fn the_scans_of_one_user_leave_pins_and_end_with_their_client() {
    run(|node| async move {
        let threads = (0..SCAN_THREADS).map(|_| node.shared.scan_threads.take(None, 1));
        let _busy = futures::future::join_all(threads).await;
        let (store, mut scans) = (Store::new(node.shared.clone()), Vec::new());
        let [ada, bob] =
            [1, 2].map(|it| RequestContext { principal: Some([it; 16]), ..context("30S") });
        while let Ok(scan) = store.scan(&ada, ScanRequest::default(), None).await {
            scans.push(scan);
        }
        assert_eq!(scans.len(), SCAN_PINS_MAX / 4 * 3);
        assert!(store.scan(&bob, ScanRequest::default(), None).await.is_ok());
        drop(scans);
        until("the scans end", || node.shared.lifecycle.in_flight() == 0).await;
        let timed_out = node.shared.metrics.shed.warnings();
        assert!(!timed_out.concat().contains("scan threads"), "{timed_out:?}");
        assert!(store.scan(&ada, ScanRequest::default(), None).await.is_ok());
    });
}
