//! `MultiGet` returns results in request order, and each key fails independently.

#![cfg(feature = "full")]

use std::collections::BTreeSet;

use quorate_proto::v1::{
    MultiGetRequest, MultiGetResponse, MultiGetResult, ReadLevel, ReadOptions, Reason,
};
use quorate_tests::raw::{RPC_TIMEOUT, at, seen, within};
use quorate_tests::{Cluster, ClusterOptions};
use tonic::Status;

/// One call of MultiGet, whole: its results and its last message.
async fn multi_get(
    cluster: &Cluster,
    id: u64,
    keys: &[String],
    read: Option<ReadOptions>,
) -> Result<(Vec<MultiGetResult>, MultiGetResponse), Status> {
    let keys = keys.iter().map(|key| key.clone().into()).collect();
    let request = MultiGetRequest { keys, read, ..MultiGetRequest::default() };
    let mut stream = cluster.kv(id).multi_get(within(RPC_TIMEOUT, request)).await?.into_inner();
    let mut results = Vec::new();
    let mut last = None;
    while let Some(mut message) = stream.message().await? {
        assert!(last.is_none(), "nothing follows the message with the token");
        results.append(&mut message.results);
        last = message.token.is_some().then_some(message);
    }
    Ok((results, last.expect("the last message carries the token")))
}

/// With one replica a shard, half of the keys are on the other node, whichever is asked.
#[tokio::test(flavor = "multi_thread")]
async fn many_keys_are_read_in_their_order_from_every_node_at_every_level() {
    const SHARDS: u64 = 8;
    for replicas in [1, 3] {
        let options = ClusterOptions {
            nodes: 3,
            shards: SHARDS as u32,
            arguments: vec!["--replicas".to_owned(), replicas.to_string()],
            ..ClusterOptions::default()
        };
        let mut cluster = Cluster::start(options).await;
        let client = cluster.client();
        let value = |number: u64| format!("{number}").repeat(40_000);
        for number in 0..60 {
            client.put(format!("many-{number}"), value(number)).await.expect("a put");
        }
        if replicas > 1 {
            cluster.wait_converged().await;
        }
        // Backwards, each fifth one twice, with absent ones between.
        let mut keys = Vec::new();
        for number in (0..60).rev() {
            keys.push(format!("many-{number}"));
            match number % 5 {
                0 => keys.push(format!("many-{number}")),
                1 => keys.push(format!("absent-{number}")),
                _ => {}
            }
        }
        for id in cluster.ids() {
            for read in [None, seen(Some(client.session_token())), at(ReadLevel::Stale)] {
                let wanted = read.as_ref().map_or(ReadLevel::Linearizable, ReadOptions::level);
                let (results, last) =
                    multi_get(&cluster, id, &keys, read).await.expect("every node answers");
                assert_eq!(results.len(), keys.len());
                for (key, result) in keys.iter().zip(&results) {
                    assert_eq!(result.failure, None, "{key} at node {id}, {wanted:?}");
                    let number = key.strip_prefix("many-").map(|n| n.parse().expect("a number"));
                    let expected = number.map_or_else(String::new, value);
                    assert!(result.value == expected, "{key} at node {id}, {wanted:?}");
                    assert_eq!(
                        (result.found, result.revision > 0),
                        (number.is_some(), result.found)
                    );
                }
                let shards: Vec<u64> = last.receipts.iter().map(|receipt| receipt.shard).collect();
                assert_eq!(shards, (1..=SHARDS).collect::<Vec<_>>(), "one receipt for each");
                assert!(last.receipts.iter().all(|receipt| receipt.level() == wanted));
                let served: BTreeSet<u64> = last.receipts.iter().map(|r| r.node_id).collect();
                assert_eq!(served.len() > 1, replicas == 1, "node {id}: {served:?}");
                let token = last.token.expect("what was seen");
                for receipt in &last.receipts {
                    assert!(token.index_of(receipt.shard) >= receipt.index, "{receipt:?}");
                }
            }
        }
        let got = client.multi_get(keys.clone()).await;
        assert!(got.iter().all(Result::is_ok) && got.len() == keys.len());
        if replicas > 1 {
            continue;
        }
        // The keys of a node that is gone fail by themselves, and the others are answered.
        cluster.kill(3);
        let map = client.map().await.expect("the map");
        let gone =
            |key: &String| map.shard_of(key.as_bytes()).expect("it").replicas[0].node_id == 3;
        let (results, _) = multi_get(&cluster, 1, &keys, None).await.expect("it is answered");
        for (key, result) in keys.iter().zip(&results) {
            match &result.failure {
                None => assert!(!gone(key) && result.found == key.starts_with("many-"), "{key}"),
                Some(failure) => {
                    assert!(gone(key), "{key}: {failure:?}");
                    let fair = matches!(failure.reason(), Reason::NoLeader | Reason::ReadTimeout);
                    assert!(fair, "{key}: {failure:?}");
                }
            }
        }
        assert!(keys.iter().any(gone), "node 3 has keys");
    }
}
