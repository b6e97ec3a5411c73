//! The space of large values returns once they are deleted and their history is compacted.

#![cfg(feature = "full")]

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use quorate_storage::{Database, DatabaseOptions};
use quorate_tests::{Cluster, ClusterOptions, Exit};
use tonic::transport::Channel;

use crate::cluster::membership::kvctl;
use crate::etcd::{KEYSPACE, connect, get, put, revision, wait_serving};
use crate::ops::metrics::wait_for;

const KEYS: usize = 80;
const KEPT: usize = 20;
const VALUE_BYTES: usize = 40_000;

fn value(key: usize, version: usize) -> String {
    format!("{key:04}/{version:02} ").repeat(VALUE_BYTES / 8)
}

/// Restarts the node, which writes a checkpoint when it stops.
async fn restart(cluster: &mut Cluster) -> KvClient<Channel> {
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_all().await;
    let node = connect(cluster, 1);
    wait_serving(&node).await;
    KvClient::new(node)
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_values_leave_the_database_after_a_compaction() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.serve_etcd(KEYSPACE);
    cluster.start_all().await;
    kvctl(&cluster, &format!("keyspace create {KEYSPACE} --etcd"), 0);
    let node = connect(&cluster, 1);
    wait_serving(&node).await;
    let (mut kv, name) = (KvClient::new(node), |key: usize| format!("{key:04}"));
    for (key, version) in (0..KEYS).flat_map(|key| [(key, 0), (key, 1)]) {
        kv.put(put(&name(key), &value(key, version))).await.expect("a put");
    }

    let mut kv = restart(&mut cluster).await;
    let (key, range_end) = (name(KEPT).into(), name(KEYS).into());
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    kv.delete_range(delete).await.expect("a deletion");
    let replaced = (2 * KEYS - KEPT) * VALUE_BYTES;
    wait_for(&cluster, "history_bytes", |bytes| bytes > replaced as f64).await;
    // A compaction keeps the changes of its own revision.
    let revision = revision(kv.put(put("last", "")).await.expect("a put").into_inner().header);
    kv.compact(CompactionRequest { revision, physical: false }).await.expect("a compaction");
    wait_for(&cluster, "history_bytes", |bytes| bytes < VALUE_BYTES as f64).await;

    let mut kv = restart(&mut cluster).await;
    for key in 0..KEPT {
        let found = kv.range(get(&name(key))).await.expect("a range").into_inner().kvs;
        assert!(found[0].value == value(key, 1), "key {key}");
    }
    // A node that stops leaves the merged tables to its next checkpoint.
    kv.put(put("last", "again")).await.expect("a put");
    assert_eq!(cluster.stop(1), Exit::Code(0));
    let database = Database::open(&cluster.node(1).data.join("sled"), DatabaseOptions::default());
    let (database, mut stored) = (database.expect("it opens"), 0);
    for name in database.tree_names().iter().filter(|name| name.contains(&b'/')) {
        let tree = database.tree(name).expect("the tree of a shard");
        stored += tree.range::<&[u8]>(..).map(|row| row.expect("a row").1.len()).sum::<usize>();
    }
    stored += database.value_file_bytes() as usize;
    let live = KEPT * VALUE_BYTES;
    assert!((live..2 * live).contains(&stored), "{stored} bytes are stored for {live}");
}
