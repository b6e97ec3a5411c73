//! Responses that exceed a node's buffers.

#![cfg(feature = "full")]

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse,
    TxnRequest, WatchCreateRequest,
};
use quorate_tests::Cluster;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::http::send;
use serde_json::Value;
use tokio::task::block_in_place;
use tokio::time::interval;
use tonic::Code;
use tonic::transport::Channel;

use super::gateway::http;
use super::scale::peak_mib;
use super::{
    KEYSPACE, Watch, assert_fails, bytes, connect, get, prepare, put, revision, start,
    start_prepared,
};
use crate::cluster::membership::{kvctl, says};
use crate::ops::metrics::wait_for;

/// With the least memory, a node has 8 MiB for all requests and responses.
async fn start_small(nodes: u64) -> Cluster {
    start_prepared(prepare(nodes, &["--memory", "128MiB"])).await
}

fn client(cluster: &Cluster, id: u64) -> KvClient<Channel> {
    KvClient::new(connect(cluster, id)).max_decoding_message_size(usize::MAX)
}

fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// The keys under `s/`.
#[derive(Clone, Copy)]
pub(super) struct Keys {
    pub count: usize,
    pub value_bytes: usize,
}

impl Keys {
    fn entry(self, number: usize) -> (Bytes, Bytes) {
        (format!("s/{number:06}").into(), vec![number as u8; self.value_bytes].into())
    }

    pub async fn fill(self, cluster: &Cluster) {
        let (mut kv, numbers) = (client(cluster, 1), Vec::from_iter(0..self.count));
        for numbers in numbers.chunks(((1 << 20) / self.value_bytes).min(1_000)) {
            let put = |number: &usize| {
                let (key, value) = self.entry(*number);
                Request::RequestPut(PutRequest { key, value, ..Default::default() }).into()
            };
            let success = numbers.iter().map(put).collect();
            kv.txn(patient(TxnRequest { success, ..Default::default() })).await.expect("the puts");
        }
    }

    #[track_caller]
    pub fn assert_are(self, kvs: impl IntoIterator<Item = KeyValue>) {
        let found = kvs.into_iter().map(|kv| (kv.version, (kv.key, kv.value)));
        assert!(found.eq((0..self.count).map(|number| (1, self.entry(number)))));
    }

    /// Lists them through each of `nodes`, all at once.
    async fn list(self, cluster: &Cluster, nodes: &[u64], request: RangeRequest) {
        let list = |id: &u64| {
            let (mut kv, request) = (client(cluster, *id), request.clone());
            async move {
                let page = kv.range(patient(request)).await.expect("a page").into_inner();
                assert_eq!((page.count, page.more), (self.count as i64, false));
                self.assert_are(page.kvs);
            }
        };
        join_all(nodes.iter().map(list)).await;
    }

    /// Deletes them through node `id`, which also has a watcher. Both get the previous values.
    async fn delete(self, cluster: &Cluster, id: u64) {
        let RangeRequest { key, range_end, .. } = prefix();
        let delete =
            DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: true };
        let create = WatchCreateRequest {
            key,
            range_end,
            prev_kv: true,
            fragment: true,
            ..Default::default()
        };
        let (mut watch, _) = Watch::open(&connect(cluster, id), create).await;
        let deleted = client(cluster, id).delete_range(patient(delete)).await.expect("a deletion");
        self.assert_are(deleted.into_inner().prev_kvs);
        let mut previous = Vec::new();
        while previous.len() < self.count {
            previous.extend(watch.next().await.events.into_iter().flat_map(|it| it.prev_kv));
        }
        self.assert_are(previous);
    }
}

pub(super) fn prefix() -> RangeRequest {
    RangeRequest { range_end: bytes("s0"), ..get("s/") }
}

/// Returns a node without a replica of the keyspace's shard.
async fn outsider(cluster: &Cluster) -> u64 {
    let map = cluster.newest_map().await.expect("the map");
    let shard = &map.shards_in(map.keyspace_named(KEYSPACE).expect("the keyspace").id)[0];
    let is_outside = |id: &u64| shard.replicas.iter().all(|replica| replica.node_id != *id);
    cluster.ids().into_iter().find(is_outside).expect("a node without a replica")
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_deletions_and_events_may_exceed_the_buffers() {
    let (cluster, keys) = (start_small(4).await, Keys { count: 90, value_bytes: 100_000 });
    keys.fill(&cluster).await;
    keys.list(&cluster, &cluster.ids(), prefix()).await;
    keys.delete(&cluster, outsider(&cluster).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_list_of_small_values_arrives_whole_also_as_json() {
    let (cluster, keys) = (start_small(1).await, Keys { count: 3_000, value_bytes: 300 });
    keys.fill(&cluster).await;
    keys.list(&cluster, &[1], prefix()).await;
    let (address, body) =
        (cluster.etcd_endpoint(KEYSPACE, 1), r#"{"key": "cy8=", "range_end": "czA="}"#);
    let (code, text) = http(&address, "POST /v3/kv/range", body).expect("a response");
    let page: Value = text.parse().expect("JSON");
    let kvs = page["kvs"].as_array().expect("keys");
    assert_eq!((code, kvs.len(), page["count"].as_str()), (200, 3_000, Some("3000")));
    assert_eq!(kvs[0]["value"], "A".repeat(400));
}

/// Returns what the chunks of a RangeStream add up to, and their number. `meanwhile` runs after the
/// stream has begun.
async fn streamed(
    mut kv: KvClient<Channel>,
    request: RangeRequest,
    meanwhile: impl Future,
) -> (RangeResponse, usize) {
    let mut stream = kv.range_stream(request).await.expect("a stream").into_inner();
    meanwhile.await;
    let (mut kvs, mut summary, mut chunks) = (Vec::new(), RangeResponse::default(), 0);
    while let Some(chunk) = stream.message().await.expect("a chunk") {
        assert_eq!(summary, RangeResponse::default(), "only the last chunk has more than keys");
        summary = chunk.range_response.expect("a range");
        kvs.append(&mut summary.kvs);
        chunks += 1;
    }
    (RangeResponse { kvs, ..summary }, chunks)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chunks_of_a_range_stream_add_up_to_the_range() {
    let cluster = start_small(4).await;
    let mut kv = client(&cluster, outsider(&cluster).await);
    // The values of the first 90 keys are large, and exceed the buffers together.
    Keys { count: 6_000, value_bytes: 300 }.fill(&cluster).await;
    let old = revision(kv.range(get("any")).await.unwrap().into_inner().header);
    Keys { count: 90, value_bytes: 100_000 }.fill(&cluster).await;
    for (request, is_divided) in [
        (prefix(), true),
        (RangeRequest { limit: 5_000, ..prefix() }, true),
        (RangeRequest { revision: old, ..prefix() }, true),
        (RangeRequest { keys_only: true, limit: 10, ..prefix() }, false),
        (RangeRequest { count_only: true, ..prefix() }, false),
        (get("s/000001"), false),
        (get("absent"), false),
    ] {
        let whole = kv.range(patient(request.clone())).await.unwrap().into_inner();
        let (merged, chunks) = streamed(kv.clone(), request.clone(), async {}).await;
        assert!(merged == whole && (chunks > 1) == is_divided, "{chunks} chunks for {request:?}");
    }

    let whole = kv.range(patient(prefix())).await.unwrap().into_inner();
    let overwrite = async {
        let written = client(&cluster, 1).put(put("s/005999", "new")).await.unwrap();
        let revision = revision(written.into_inner().header);
        client(&cluster, 1).compact(CompactionRequest { revision, physical: true }).await.unwrap();
    };
    assert!(streamed(kv.clone(), prefix(), overwrite).await.0 == whole);

    let descending = RangeRequest { sort_order: SortOrder::Descend.into(), ..prefix() };
    for (request, code, words) in [
        (descending, Code::Unimplemented, "custom sort orders"),
        (RangeRequest { min_mod_revision: 1, ..prefix() }, Code::Unimplemented, "revision filters"),
        (RangeRequest { revision: old, ..prefix() }, Code::OutOfRange, "has been compacted"),
        (get(""), Code::InvalidArgument, "key is not provided"),
    ] {
        assert_fails(kv.range_stream(request).await, code, words);
    }
}

/// Sends a JSON request, runs `meanwhile`, and reads the response more slowly than a hold lasts
/// without renewals.
async fn read_slowly(address: &str, path: &str, body: &str, meanwhile: impl Future) -> Value {
    let line = format!("POST /v3/kv/{path}");
    let (_, mut response) =
        block_in_place(|| send(address, &line, "", body, TIMEOUT)).expect("a response");
    meanwhile.await;
    let (mut text, mut pace) = (Vec::new(), interval(Duration::from_secs(1)));
    for _ in 0..9 {
        pace.tick().await;
        block_in_place(|| response.by_ref().take(1 << 20).read_to_end(&mut text)).expect("a part");
    }
    block_in_place(|| response.read_to_end(&mut text)).expect("the rest");
    serde_json::from_slice(&text).expect("a complete response")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_compaction_or_size_limit_cuts_a_response_short() {
    const ALL: &str = r#"{"key": "cy8=", "range_end": "czA=", "prev_kv": true}"#;
    let (cluster, keys) = (start_small(4).await, Keys { count: 400, value_bytes: 100_000 });
    kvctl(&cluster, &format!("keyspace alter {KEYSPACE} --retention-bytes 1MiB"), 0);
    let address = cluster.etcd_endpoint(KEYSPACE, outsider(&cluster).await);
    let replace = async || {
        keys.fill(&cluster).await;
        let mut kv = client(&cluster, 1);
        let revision = revision(kv.put(put("last", "")).await.expect("a put").into_inner().header);
        kv.compact(CompactionRequest { revision, physical: true }).await.expect("a compaction");
    };
    keys.fill(&cluster).await;
    for (path, field) in [("range", "kvs"), ("deleterange", "prev_kvs")] {
        let response = read_slowly(&address, path, ALL, replace()).await;
        assert_eq!(response[field].as_array().map(Vec::len), Some(keys.count), "{path}");
        wait_for(&cluster, "history_bytes", |bytes| bytes < f64::from(4 << 20)).await;
    }
}

/// Kubernetes fills its caches with pages of 10,000 objects.
#[tokio::test(flavor = "multi_thread")]
async fn pages_of_110_mb_take_little_memory() {
    let (cluster, keys) = (start_small(4).await, Keys { count: 110, value_bytes: 1_000_000 });
    keys.fill(&cluster).await;
    let outsider = outsider(&cluster).await;
    let other = if outsider == 1 { 2 } else { 1 };
    let before = [outsider, other].map(|id| (id, peak_mib(&cluster, id)));
    keys.list(&cluster, &[outsider, other].repeat(4), RangeRequest { limit: 10_000, ..prefix() })
        .await;
    keys.delete(&cluster, outsider).await;
    for (id, before) in before {
        let after = peak_mib(&cluster, id);
        assert!(after < before + 100, "node {id} grew from {before} to {after} MiB");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_unlimited_lists_of_many_keys_wait_for_each_other() {
    let (cluster, keys) = (start_small(1).await, Keys { count: 60_000, value_bytes: 200 });
    keys.fill(&cluster).await;
    keys.list(&cluster, &[1; 16], prefix()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sorted_lists_that_fit_one_at_a_time_wait_for_each_other() {
    // Each takes a little more than half of the buffers.
    let (cluster, keys) = (start_small(1).await, Keys { count: 12_000, value_bytes: 200 });
    keys.fill(&cluster).await;
    // All keys have the same version, so they stay in key order.
    let (sort_target, sort_order) = (SortTarget::Version.into(), SortOrder::Ascend.into());
    keys.list(&cluster, &[1; 16], RangeRequest { sort_target, sort_order, ..prefix() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_catch_up_over_a_huge_revision_wait_for_each_other() {
    let (cluster, keys) = (start_small(1).await, Keys { count: 30_000, value_bytes: 400 });
    keys.fill(&cluster).await;
    let RangeRequest { key, range_end, .. } = prefix();
    let delete =
        DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: false };
    let deleted = client(&cluster, 1).delete_range(patient(delete)).await.expect("a deletion");
    let start_revision = revision(deleted.into_inner().header);
    let create =
        WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    let before = peak_mib(&cluster, 1);
    let open = |_| async {
        let (mut watch, _) = Watch::open(&connect(&cluster, 1), create.clone()).await;
        keys.assert_are(watch.next().await.events.into_iter().flat_map(|it| it.prev_kv));
    };
    join_all((0..24).map(open)).await;
    let after = peak_mib(&cluster, 1);
    assert!(after < before + 200, "the node grew from {before} to {after} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_beyond_the_limit_is_deleted_in_parts_if_the_keyspace_allows_it() {
    let (cluster, keys) = (start(1).await, Keys { count: 70_000, value_bytes: 1 });
    keys.fill(&cluster).await;
    let mut kv = client(&cluster, 1);
    for neighbour in ["s", "s0"] {
        kv.put(put(neighbour, "")).await.unwrap();
    }
    let RangeRequest { key, range_end, .. } = prefix();
    let all = DeleteRangeRequest { key, range_end, prev_kv: false };
    let refused = kv.delete_range(patient(all.clone())).await;
    assert_fails(refused, Code::InvalidArgument, "--delete-in-parts");

    kvctl(&cluster, &format!("keyspace alter {KEYSPACE} --delete-in-parts"), 0);
    says(&cluster, &format!("keyspace show {KEYSPACE}"), 0, "delete-in-parts    true");
    let in_txn = TxnRequest::from(Request::RequestDeleteRange(all.clone()));
    assert_fails(kv.txn(patient(in_txn)).await, Code::InvalidArgument, "at most 65536 keys");
    let with_values = patient(DeleteRangeRequest { prev_kv: true, ..all.clone() });
    assert_fails(kv.delete_range(with_values).await, Code::InvalidArgument, "without prev_kv");

    let before = revision(kv.range(get("s")).await.unwrap().into_inner().header);
    let deleted = kv.delete_range(all.clone()).await.unwrap().into_inner();
    assert!(deleted.deleted == 70_000 && revision(deleted.header) > before + 1, "{deleted:?}");
    let left = RangeRequest { range_end: bytes("t"), ..get("s") };
    let left = kv.range(left).await.unwrap().into_inner();
    assert_eq!(Vec::from_iter(left.kvs.into_iter().map(|it| it.key)), ["s", "s0"]);
    assert_eq!(revision(left.header), revision(deleted.header));

    // A range within the limit is still deleted at one revision.
    Keys { count: 5_000, ..keys }.fill(&cluster).await;
    let before = revision(kv.range(get("s")).await.unwrap().into_inner().header);
    let deleted = kv.delete_range(all).await.unwrap().into_inner();
    assert_eq!((deleted.deleted, revision(deleted.header)), (5_000, before + 1));
}
