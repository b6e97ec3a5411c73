//! Get, MultiGet and Scan at a cut.

use futures::{StreamExt, stream};
use quorate_client::txn;
use quorate_proto::v1::pipeline_answer::Result as Answer;
use quorate_proto::v1::pipeline_operation::Operation;
use quorate_proto::v1::{MultiGetRequest, PipelineOperation, PipelineRequest};

use super::*;
use crate::durability::crash_points::{arm, disarm, use_seeded};

async fn multi_get(cluster: &Cluster, node: u64, keys: &[String], at: u64) -> Vec<String> {
    let keys = keys.iter().map(|key| key.clone().into()).collect();
    let request = MultiGetRequest { keys, read: Some(snapshot(at)), ..Default::default() };
    let send = async || {
        let stream = cluster.kv(node).multi_get(within(RPC_TIMEOUT, request.clone())).await?;
        let response = stream.into_inner().message().await?.expect("a message");
        match response.results.iter().find_map(|result| result.failure.clone()) {
            Some(failure) => Err(Status::new(failure.code.into(), failure.message)),
            None => Ok(response),
        }
    };
    let response = settled(send).await.unwrap();
    let cut = if at == FRESH { response.receipts[0].log_time } else { at };
    assert!(response.receipts.iter().all(|receipt| receipt.log_time == cut));
    response.results.iter().map(|it| String::from_utf8_lossy(&it.value).into_owned()).collect()
}

async fn pipelined_get(cluster: &Cluster, key: &str, at: u64) -> GetResponse {
    let (operation, timeout) =
        (Some(Operation::Get(get_request(key, at))), TIMEOUT.try_into().ok());
    let operations = vec![PipelineOperation { id: 1, operation, timeout, ..Default::default() }];
    let frames = stream::iter([PipelineRequest { operations, ..Default::default() }]);
    let mut responses = cluster.kv(1).pipeline(frames.chain(stream::pending())).await.unwrap();
    loop {
        let mut frame = responses.get_mut().message().await.unwrap().expect("a frame");
        match frame.answers.pop().and_then(|answer| answer.result) {
            Some(Answer::Get(response)) => return response,
            other => assert_eq!(other, None),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_sees_the_state_at_its_cut_on_any_node() {
    let cluster = Cluster::start(ClusterOptions::of(3, 3, &["--replicas=1"])).await;
    let keys = [(1, "a"), (2, "b"), (3, "c")].map(|(shard, name)| key_in(shard, 3, name));
    let [changed, deleted, created] = &keys;
    kvctl(&cluster, "keyspace alter default --retention 0", 0);
    let unrecorded = put(&cluster, changed, "old").await;
    let off = get(&cluster, 1, changed, FRESH).await.unwrap_err();
    assert_eq!(off.reason(), Reason::NotRecording);
    kvctl(&cluster, off.message.split('`').nth(1).unwrap().trim_start_matches("kvctl "), 0);

    put(&cluster, deleted, "gone").await;
    let before = cut(&cluster, 2, true).await.unwrap();
    put(&cluster, changed, "new").await;
    cluster.client().delete(deleted.clone()).timeout(TIMEOUT).await.unwrap();
    put(&cluster, created, "born").await;
    for (at, values) in [(before, ["old", "gone", ""]), (FRESH, ["new", "", "born"])] {
        for (node, (key, value)) in (1..).zip(keys.iter().zip(values)) {
            let got = get(&cluster, 2, key, at).await.unwrap();
            assert_eq!((got.found, &*got.value), (!value.is_empty(), value.as_bytes()));
            assert!(at == FRESH || got.receipt.unwrap().log_time == at);
            assert_eq!(pipelined_get(&cluster, key, at).await.value, value);
            assert_eq!(multi_get(&cluster, node, &keys, at).await, values);
            let mut present: Vec<_> = values.into_iter().filter(|it| !it.is_empty()).collect();
            assert_eq!(scan(&cluster, node, scan_request(at, 1)).await, present);
            present.reverse();
            let reverse = ScanRequest { reverse: true, ..scan_request(at, 1) };
            assert_eq!(scan(&cluster, node, reverse).await, present);
        }
    }

    let compacted = get(&cluster, 2, changed, unrecorded).await.unwrap_err();
    assert_eq!(compacted.reason(), Reason::Compacted);
    assert_eq!(get(&cluster, 2, changed, compacted.log_time).await.unwrap().value, "old");
    for future in [before + (3_600_000 << 16), u64::MAX] {
        let refused = page(&cluster, 1, &mut scan_request(future, 0)).await.unwrap_err();
        assert_eq!(refused.reason(), Reason::TimeAhead);
    }
    let read = Some(ReadOptions { at: before, ..ReadOptions::default() });
    let refused = cluster.kv(1).get(GetRequest { read, ..get_request(changed, 0) }).await;
    assert_eq!(failure(&refused.unwrap_err()).field, "read.at");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_paged_scan_keeps_its_cut_through_a_split_a_merge_and_an_election() {
    let mut cluster = start(3, 1, &[]).await;
    let write_all = async |value| {
        for number in 0..8 {
            put(&cluster, &key_in(1 + number % 2, 2, &number.to_string()), value).await;
        }
    };
    write_all("old").await;
    let mut request = scan_request(FRESH, 2);
    page(&cluster, 1, &mut request).await.unwrap();
    let mut shard = 1;
    for (node, command, shards) in [(2, "shard split 1", 2), (3, "shard merge 2", 1)] {
        write_all(command).await;
        kvctl(&cluster, command, 0);
        shard = map_where(&cluster, command, |map| map.shards.len() == shards).await.shards[0].id;
        assert_eq!(scan(&cluster, node, request.clone()).await, ["old"; 6]);
        assert_eq!(scan(&cluster, node, scan_request(FRESH, 0)).await, [command; 8]);
    }
    let leader = cluster.leader(shard).await;
    cluster.kill(leader);
    cut(&cluster, leader % 3 + 1, true).await.unwrap();
    assert_eq!(scan(&cluster, leader % 3 + 1, request).await, ["old"; 6]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_scan_advances_over_keys_that_were_created_after_its_cut() {
    let cluster = start(2, 1, &["--replicas=1"]).await;
    let at = put(&cluster, "z", "old").await;
    for batch in 0..170 {
        put_many(&cluster, &batch.to_string(), 100).await;
    }
    for node in cluster.ids() {
        let mut request = scan_request(at, 0);
        assert_eq!(page(&cluster, node, &mut request).await.unwrap().count, 0);
        assert_eq!(scan(&cluster, node, request).await, ["old"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_partition_that_is_listed_after_a_cut_is_empty_at_it() {
    let cluster = start(1, 1, &[]).await;
    kvctl(&cluster, "keyspace create users --partition list --list eu=de --replicas 1", 0);
    let client = cluster.client().keyspace("users");
    let at = client.put("de/a", "de").await.unwrap().log_time;
    kvctl(&cluster, "keyspace alter users --list eu=fr", 0);
    client.put("fr/a", "fr").await.unwrap();
    let request = |at| ScanRequest { keyspace: "users".into(), ..scan_request(at, 0) };
    assert_eq!(scan(&cluster, 1, request(at)).await, ["de"]);
    assert_eq!(scan(&cluster, 1, request(FRESH)).await, ["de", "fr"]);
    let unlisted = ScanRequest { prefix: "es/".into(), ..request(FRESH) };
    assert!(scan(&cluster, 1, unlisted).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_cut_never_splits_a_transaction() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 2, &[RETAIN]));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    let keys = [key_in(1, 2, "from"), key_in(2, 2, "to")];
    let before = cut(&cluster, 1, false).await.unwrap();
    arm(&cluster, 1, "HoldResolve");
    let transfer = txn::program().then(txn::increment(keys[0].clone(), -1));
    let transfer = transfer.then(txn::increment(keys[1].clone(), 1)).build();
    let committed = cluster.client().commit(transfer).await.unwrap().receipt.unwrap().log_time;

    // Only the reads that the intent can affect wait for it.
    assert_eq!(multi_get(&cluster, 1, &keys, before).await, ["", ""]);
    let ticks = total(&cluster, "closing_ticks_total");
    let other = get(&cluster, 1, &key_in(2, 2, "other"), FRESH).await.unwrap();
    assert!(!other.found && other.receipt.unwrap().log_time >= committed);
    let (past, fresh, ()) = tokio::join!(
        scan(&cluster, 1, scan_request(committed, 0)),
        get(&cluster, 1, &keys[1], FRESH),
        async {
            wait_for_total(&cluster, "intent_waits_total", |waits| waits > 0.0).await;
            wait_for_total(&cluster, "closing_ticks_total", |now| now > ticks).await;
            put(&cluster, &key_in(2, 2, "other"), "after the Tick").await;
            disarm(&cluster, 1, "HoldResolve");
        }
    );
    assert_eq!(past, ["-1", "1"]);
    assert_eq!(fresh.unwrap().value, "1");
    assert_eq!(multi_get(&cluster, 1, &keys, committed - 1).await, ["", ""]);
}
