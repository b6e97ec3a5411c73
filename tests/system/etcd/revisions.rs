//! The numbering of revisions, and its continuation after imports and restores.

use std::path::Path;

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    SnapshotRequest, WatchCreateRequest, WatchResponse,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::until_async;
use tonic::transport::Channel;

use super::{KEYSPACE, Watch, bytes, connect, get, prepare, put, revision, start, wait_serving};
use crate::cluster::membership::{kvctl, says};

/// The first number that Lua's JSON library rounds.
pub const FIFTEEN_DIGITS: i64 = 100_000_000_000_000;

async fn current(node: &Channel) -> i64 {
    revision(KvClient::new(node.clone()).range(get("any")).await.unwrap().into_inner().header)
}

async fn write(node: &Channel, request: PutRequest) -> i64 {
    revision(KvClient::new(node.clone()).put(request).await.unwrap().into_inner().header)
}

/// Returns the first response after the creation of a watcher of the key `a`.
async fn watch_from(node: &Channel, start_revision: i64) -> WatchResponse {
    let request = WatchCreateRequest { key: bytes("a"), start_revision, ..Default::default() };
    Watch::open(node, request).await.0.next().await
}

async fn save(node: &Channel, path: &Path) {
    let snapshot = MaintenanceClient::new(node.clone()).snapshot(SnapshotRequest {}).await;
    let (mut parts, mut file) = (snapshot.unwrap().into_inner(), Vec::new());
    while let Some(part) = parts.message().await.unwrap() {
        file.extend(part.blob);
    }
    std::fs::write(path, file).unwrap();
}

fn first_revision(response: &WatchResponse) -> Option<i64> {
    Some(response.events.first()?.kv.as_ref()?.mod_revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_adds_one_through_either_api_and_across_restarts() {
    let mut cluster = start(1).await;
    let node = &connect(&cluster, 1);
    assert_eq!((current(node).await, write(node, put("a", "1")).await), (1, 2));
    let (mut kv, mut leases) = (KvClient::new(node.clone()), LeaseClient::new(node.clone()));
    leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 5 }).await.unwrap();
    let absent = DeleteRangeRequest { key: bytes("absent"), ..Default::default() };
    assert_eq!(revision(kv.delete_range(absent).await.unwrap().into_inner().header), 2);

    let native = cluster.client().keyspace(KEYSPACE);
    assert_eq!(native.put("b", "1").await.unwrap().revision, 3);
    let lock = native.lock("job", 5).await.unwrap();
    assert_eq!(lock.fence(), 4);
    let revoked = leases.lease_revoke(LeaseRevokeRequest { id: 5 }).await.unwrap();
    assert_eq!(revision(revoked.into_inner().header), 5);

    cluster.kill(1);
    cluster.start_all().await;
    wait_serving(node).await;
    assert_eq!((current(node).await, write(node, put("a", "2")).await), (5, 6));
    assert_eq!(first_revision(&watch_from(node, 1).await), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_current_revision_outlasts_the_retention() {
    let cluster = start(1).await;
    kvctl(&cluster, &format!("keyspace alter {KEYSPACE} --retention 1s"), 0);
    let node = &connect(&cluster, 1);
    for value in ["1", "2", "3"] {
        write(node, put("a", value)).await;
    }
    until_async("the older changes are trimmed", TIMEOUT, || async {
        (watch_from(node, 3).await.compact_revision == 4).then_some(())
    })
    .await;
    assert_eq!(first_revision(&watch_from(node, 4).await), Some(4));
    let past = KvClient::new(node.clone()).range(RangeRequest { revision: 3, ..get("a") }).await;
    assert_eq!(past.unwrap().into_inner().kvs[0].value, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_under_a_new_name_continues_after_the_snapshot() {
    let source = start(1).await;
    let old = &connect(&source, 1);
    for value in ["1", "2"] {
        write(old, put("a", value)).await;
    }
    let path = source.directory().join("saved.db");
    save(old, &path).await;

    for (option, last) in [("", 3), (" --bump-revision 1000", 1_003)] {
        let mut target = prepare(1, &[]);
        target.start_all().await;
        kvctl(&target, &format!("etcd import {} --as {KEYSPACE}{option}", path.display()), 0);
        let node = &connect(&target, 1);
        wait_serving(node).await;
        assert_eq!((current(node).await, write(node, put("a", "3")).await), (last, last + 1));
        assert_eq!(first_revision(&watch_from(node, last + 1).await), Some(last + 1));
        // This watcher would miss the snapshot's last change.
        assert_eq!(watch_from(node, 3).await.compact_revision, last + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_without_a_revision_resumes_after_an_import() {
    let (source, mut target) = (start(1).await, prepare(1, &[]));
    let (old, path) = (&connect(&source, 1), source.directory().join("saved.db"));
    write(old, put("a", "1")).await;
    save(old, &path).await;
    target.start_all().await;
    kvctl(&target, &format!("etcd import {} --as {KEYSPACE}", path.display()), 0);
    let node = &connect(&target, 1);
    wait_serving(node).await;
    let imported = current(node).await;

    // Go's client resumes at the revision of this response.
    let plain = WatchCreateRequest { key: bytes("a"), ..Default::default() };
    let created = revision(Watch::open(node, plain).await.1.header);
    write(node, put("other", "")).await;
    let changed = write(node, put("a", "2")).await;
    assert_eq!(first_revision(&watch_from(node, created).await), Some(changed));
    assert_eq!(watch_from(node, imported).await.compact_revision, created);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn restores_keep_14_digits_beside_a_keyspace_that_has_16() {
    let cluster = start(1).await;
    let node = &connect(&cluster, 1);
    kvctl(&cluster, "keyspace create plain --shards 1", 0);
    let mut last = write(node, put("a", "1")).await;
    for round in 0..2 {
        let backups = cluster.directory().join(format!("backups-{round}")).display().to_string();
        kvctl(&cluster, &format!("backup create {backups} --keyspaces k8s,plain"), 0);
        let lost = write(node, put("a", "lost")).await;
        assert_eq!(lost, last + 1);
        for name in [KEYSPACE, "plain"] {
            kvctl(&cluster, &format!("keyspace drop {name} --yes"), 0);
        }
        kvctl(&cluster, &format!("backup restore {backups}"), 0);
        wait_serving(node).await;
        last = write(node, put("a", "2")).await;
        // The second restore is ahead of the first only by the time between them.
        let gap = if round == 0 { 1 << 27 } else { 1_000 };
        assert!((lost + gap..FIFTEEN_DIGITS).contains(&last), "{last} after {lost}");
        let plain = cluster.client().keyspace("plain").put("a", "1").await.unwrap().revision;
        assert!(plain.cast_signed() > FIFTEEN_DIGITS, "{plain}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_import_under_an_old_name_compares_revisions_and_ends_its_watches() {
    let cluster = start(1).await;
    let (node, path) = (&connect(&cluster, 1), cluster.directory().join("saved.db"));
    let import = format!("etcd import {} --as {KEYSPACE}", path.display());
    write(node, put("a", "1")).await;
    save(node, &path).await;
    let delete = DeleteRangeRequest { key: bytes("a"), ..Default::default() };
    KvClient::new(node.clone()).delete_range(delete).await.unwrap();
    // These move only the log index.
    for id in 1..=10 {
        let grant = LeaseGrantRequest { ttl: 600, id };
        LeaseClient::new(node.clone()).lease_grant(grant).await.unwrap();
    }
    says(&cluster, &import, 5, "has reached 3,");
    kvctl(&cluster, &format!("{import} --allow-older"), 0);
    wait_serving(node).await;
    assert_eq!((current(node).await, watch_from(node, 4).await.compact_revision), (4, 5));

    kvctl(&cluster, &format!("keyspace drop {KEYSPACE} --yes"), 0);
    says(&cluster, &import, 5, "has reached 5,");
    kvctl(&cluster, &format!("keyspace create {KEYSPACE} --etcd"), 0);
    wait_serving(node).await;
    assert_eq!((current(node).await, watch_from(node, 5).await.compact_revision), (6, 6));
}
