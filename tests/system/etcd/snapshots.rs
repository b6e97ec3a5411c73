//! `etcdctl snapshot save` and `kvctl etcd import`.

use std::fs;
use std::io::Write;
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, KeyValue, LeaseGrantRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, SnapshotRequest,
    TxnRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::{WatchedProcess, binaries, until, until_async};
use tonic::Code;
use tonic::transport::Channel;

use super::etcdctl::Etcdctl;
use super::{
    RealEtcd, assert_fails, bytes, connect, get, prepare, put, revision, start, wait_serving,
};
use crate::cluster::membership::{kvctl, says};
use crate::compat::frozen::commands::check_json_since;

/// Positive, because etcd 3.5.1 forgets other leases at every start.
const LEASE: i64 = 5;

/// Writes keys of many sizes and versions, around a compaction. The last change is a deletion.
async fn fill(node: &Channel, transactions: usize) {
    let mut kv = KvClient::new(node.clone());
    LeaseClient::new(node.clone())
        .lease_grant(LeaseGrantRequest { ttl: 900, id: LEASE })
        .await
        .unwrap();
    for number in 0..transactions {
        let put = |it: usize| {
            let key = format!("k{}", (number * 100 + it) * 7_919 % (transactions * 80));
            let value = key.repeat([0, 40, 80, 80, 80, 800][it % 6]);
            Request::RequestPut(put(&key, &value)).into()
        };
        let txn = TxnRequest { success: (0..100).map(put).collect(), ..Default::default() };
        let revision = revision(kv.txn(txn).await.unwrap().into_inner().header);
        if number == transactions / 2 {
            kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        }
    }
    kv.put(PutRequest { lease: LEASE, ..put("leased", &"v".repeat(1_400_000)) }).await.unwrap();
    let some = DeleteRangeRequest { key: bytes("k7"), range_end: bytes("k8"), prev_kv: false };
    kv.delete_range(some).await.unwrap();
}

/// Returns the revision and all keys.
async fn contents(node: &Channel) -> (i64, Vec<KeyValue>) {
    let mut kv = KvClient::new(node.clone()).max_decoding_message_size(1 << 30);
    let all = kv.range(RangeRequest { range_end: bytes("\0"), ..get("\0") }).await.unwrap();
    (revision(all.get_ref().header), all.into_inner().kvs)
}

/// Checks that a store has the contents and continues after them, which changes it.
async fn assert_continues(node: &Channel, (saved, keys): &(i64, Vec<KeyValue>)) {
    assert!(contents(node).await.1 == *keys, "the keys differ");
    let lease = LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease =
        LeaseClient::new(node.clone()).lease_time_to_live(lease).await.unwrap().into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (900, vec![bytes("leased")]));
    let (mut kv, old) =
        (KvClient::new(node.clone()), keys.iter().find(|it| it.key == "k0").unwrap());
    let earlier = RangeRequest { revision: saved - 1, ..get("k0") };
    assert_fails(kv.range(earlier).await, Code::OutOfRange, "compacted");
    kv.put(put("k0", "later")).await.unwrap();
    let new = kv.range(get("k0")).await.unwrap().into_inner().kvs.remove(0);
    assert_eq!((new.create_revision, new.version), (old.create_revision, old.version + 1));
    assert!(new.mod_revision > *saved);
    let before = RangeRequest { revision: new.mod_revision - 1, ..get("k0") };
    assert_eq!(kv.range(before).await.unwrap().into_inner().kvs[0], *old);
}

async fn hash(node: &Channel, revision: i64) -> u32 {
    let hashed = MaintenanceClient::new(node.clone()).hash_kv(HashKvRequest { revision }).await;
    hashed.unwrap().into_inner().hash
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_keyspace_is_imported_with_its_revisions_and_leases() {
    let mut cluster = start(1).await;
    let (node, mut file) = (&connect(&cluster, 1), Vec::new());
    fill(node, 40).await;
    let (saved, checksum) = (contents(node).await, hash(node, 0).await);
    let mut parts =
        MaintenanceClient::new(node.clone()).snapshot(SnapshotRequest {}).await.unwrap();
    KvClient::new(node.clone()).put(put("leased", "not in the snapshot")).await.unwrap();
    while let Some(part) = parts.get_mut().message().await.unwrap() {
        file.extend(part.blob);
    }
    assert!(hash(node, 0).await != checksum && hash(node, saved.0).await == checksum);

    let path = cluster.directory().join("saved.db");
    let import = format!("etcd import {} --as k8s", path.display());
    fs::write(&path, &file).unwrap();
    says(&cluster, &import, 5, "is not empty");
    kvctl(&cluster, "keyspace drop k8s --yes", 0);
    let flipped = [&file[..50_000], &[!file[50_000]], &file[50_001..]].concat();
    for (content, words) in [
        (&flipped[..], "checksum is wrong"),
        (&file[..file.len() / 2], "incomplete"),
        (&file[..file.len() - 32], "--skip-hash-check"),
        (&file[..file.len() - 10], "damaged"),
        (b"\x1f\x8b\x08", "decompress"),
        (&file, "--allow-older"),
    ] {
        fs::write(&path, content).unwrap();
        says(&cluster, &import, 5, words);
    }
    kvctl(&cluster, &format!("{import} --allow-older --dry-run"), 0);
    assert!(!kvctl(&cluster, "keyspaces", 0).contains("k8s"));

    let printed = kvctl(&cluster, &format!("{import} --allow-older -o json"), 0);
    let report: serde_json::Value = printed.lines().next().unwrap().parse().unwrap();
    check_json_since(4, "etcd import", &report);
    cluster.kill(1);
    cluster.start_all().await;
    wait_serving(node).await;
    assert_eq!(hash(node, 0).await, checksum);
    assert_continues(node, &saved).await;
    LeaseClient::new(node.clone()).lease_revoke(LeaseRevokeRequest { id: LEASE }).await.unwrap();
    assert_eq!(contents(node).await.1.len(), saved.1.len() - 1);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_gzipped_snapshot_is_imported_only_within_the_quota() {
    let cluster = start(1).await;
    let (node, client) = (&connect(&cluster, 1), cluster.client());
    fill(node, 4).await;
    let mut parts =
        MaintenanceClient::new(node.clone()).snapshot(SnapshotRequest {}).await.unwrap();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    while let Some(part) = parts.get_mut().message().await.unwrap() {
        gzip.write_all(&part.blob).unwrap();
    }
    let (file, path) = (gzip.finish().unwrap(), cluster.directory().join("saved.db.gz"));
    let import = format!("etcd import {} --as copy", path.display());
    fs::write(&path, &file[..file.len() - 4]).unwrap();
    says(&cluster, &import, 5, "cannot decompress");
    fs::write(&path, &file).unwrap();

    kvctl(&cluster, "keyspace create copy --etcd --max-bytes 1MiB", 0);
    let refusal = kvctl(&cluster, &import, 5);
    assert!(refusal.contains("kvctl keyspace alter copy --max-bytes"), "{refusal}");
    assert_eq!(kvctl(&cluster, "-k copy scan --count", 0).trim(), "0");
    let (_, rest) = refusal.split_once("keys need ").unwrap();
    let needed: u64 = rest.split(' ').next().unwrap().parse().unwrap();
    kvctl(&cluster, &format!("keyspace alter copy --max-bytes {}B", needed + 1), 0);
    kvctl(&cluster, &import, 0);
    until_async("both keyspaces use what kvctl has computed", TIMEOUT, || async {
        let used = async |name: &str| client.describe_keyspace(name).await.ok()?.bytes;
        (used("k8s").await? == needed && used("copy").await? == needed).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn data_moves_from_etcd_and_back_despite_a_killed_import() {
    if !met("data_moves_from_etcd_and_back_despite_a_killed_import", Need::Etcd) {
        return;
    }
    // One node has no replica.
    let (mut cluster, etcd) = (prepare(4, &[]), RealEtcd::start().await);
    cluster.start_all().await;
    fill(&etcd.connect(), 300).await;
    let (saved, old) = (contents(&etcd.connect()).await, Etcdctl(etcd.endpoint()));
    let path = cluster.directory().join("saved.db");
    let (save, import) = (
        format!("snapshot save {}", path.display()),
        format!("etcd import {} --as k8s", path.display()),
    );
    for line in ["user add ada:password", &format!("put {} v", "long".repeat(2_000)), &save] {
        old.run(line);
    }
    let refusal = kvctl(&cluster, &import, 5);
    assert!(refusal.contains("8000 bytes") && refusal.contains("imported: ada"), "{refusal}");

    let import = format!("{import} --skip-oversized");
    let mut command = Command::new(binaries::path("kvctl"));
    let killed = WatchedProcess::spawn(
        command.args(["--endpoints", &cluster.endpoints()]).args(import.split(' ')),
    );
    let has_rows = |id| cluster.metric(id, "quorate_imported_rows_total") > 0.0;
    until("the first rows", TIMEOUT, || cluster.ids().into_iter().any(has_rows).then_some(()));
    drop(killed);
    says(&cluster, &import, 0, "starts again");
    assert_continues(&connect(&cluster, 1), &saved).await;
    cluster.wait_converged().await;

    let saved = contents(&connect(&cluster, 1)).await;
    for id in cluster.ids() {
        Etcdctl(cluster.etcd_endpoint(super::KEYSPACE, id)).run(&save);
        let back = RealEtcd::start_from(Some(&path)).await;
        assert_continues(&back.connect(), &saved).await;
        // This makes bbolt merge and free the pages.
        let back = Etcdctl(back.endpoint());
        back.run(&format!("compaction {} --physical", back.revision("del k --prefix")));
        back.run("defrag");
        assert_eq!(back.run("get a --from-key --keys-only").trim(), "leased");
    }
}
