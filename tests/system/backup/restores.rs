//! `kvctl backup restore`: what comes back, what never goes back, and what is refused.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, WriteIdSlot};
use quorate_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_proto::v1::{GetRequest, KeyspaceMode, Reason, ScanRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, seen};
use quorate_tests::{Cluster, ClusterOptions, until_async};

use super::backups::{assert_mentions, definition, location, time};
use super::support::{
    assert_same, contents, fill, kvctl, kvctl_fails, kvctl_json, small_cluster, two_clusters,
};

const HOUR: Duration = Duration::from_secs(3_600);

async fn until_absent(client: &Client, key: &'static str) {
    until_async("the key expires", TIMEOUT, || async {
        (!client.get(key).await.ok()?.found).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_delete_is_undone_beside_the_live_keyspace() {
    let cluster = small_cluster().await;
    let (at, client) = (location(&cluster), cluster.client());
    fill(&client, "order/", 20).await;
    kvctl(&cluster, &format!("backup create {at}"));
    let last_good = client.put("order/new", "v").await.unwrap().log_time;
    let mut expected = contents(&client).await;
    client.cut().await.unwrap();
    kvctl(&cluster, "del order/000003 order/new");
    kvctl(&cluster, &format!("backup create {at} --incremental"));
    let live = contents(&client).await;

    let restore = format!("backup restore {at} --at {last_good}");
    assert_mentions(kvctl_fails(&cluster, &restore, 5), "default is not empty");
    let planned = kvctl_json(&cluster, &format!("{restore} --as before --dry-run"));
    assert!(client.describe_keyspace("before").await.is_err());
    let restored = kvctl_json(&cluster, &format!("{restore} --as before"));
    assert_eq!(restored["keyspaces"], planned["keyspaces"]);
    assert_eq!(time(&restored["time"]), last_good);
    assert_eq!(contents(&client.keyspace("before")).await, expected);

    kvctl(&cluster, &format!("backup restore {at} --at {} --as earlier", last_good - 1));
    expected.remove(&b"order/new"[..]);
    assert_eq!(contents(&client.keyspace("earlier")).await, expected);
    assert_eq!(contents(&client).await, live);
    assert_eq!(definition(&cluster, "default").await.mode_epoch, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_kind_of_keyspace_is_restored_into_smaller_and_larger_clusters() {
    let three = || Cluster::start(ClusterOptions::of(3, 3, &[]));
    let (old, small) = tokio::join!(three(), small_cluster());
    let (at, client) = (location(&old), old.client());
    for arguments in [
        "alter default --retention 2h --default-read stale",
        "create hashed --shards 2 --replicas 3 --max-bytes 1GiB --ack all",
        "create ranged --partition range --split-at de/000010 --retention-bytes 8MiB",
        "create listed --partition list --list eu=de,fr",
        "create lanes --partition round-robin --lanes 2",
    ] {
        kvctl(&old, &format!("keyspace {arguments}"));
    }
    // The first round is in the base, and the second in the changes.
    for round in 0..2 {
        for name in ["hashed", "ranged", "listed"] {
            fill(&client.keyspace(name), ["de/", "fr/"][round], 20).await;
        }
        for _ in 0..4 {
            client.keyspace("lanes").append("event").await.unwrap();
        }
        let byte = [0, 0xff][round];
        client.put(vec![byte, b'\n', 0x80], "").ttl(HOUR).await.unwrap();
        kvctl(&old, &format!("backup create {at} --incremental"));
    }
    assert_mentions(&kvctl_json(&small, &format!("backup restore {at}"))["adapted"], "hashed");
    let (large, again) = (three().await, location(&small));
    kvctl(&small, &format!("backup create {again}"));
    kvctl(&large, &format!("backup restore {again}"));

    for name in ["default", "hashed", "ranged", "listed", "lanes"] {
        let shape = async |cluster| {
            let it = definition(cluster, name).await;
            let mut settings = it.settings().clone();
            settings.placement = None;
            (it.partitioner, it.lanes, it.partitions, settings)
        };
        for new in [&small, &large] {
            assert_same(&client.keyspace(name), &new.client().keyspace(name)).await;
            assert_eq!(shape(new).await, shape(&old).await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_largest_keys_and_values_are_restored() {
    let cluster = small_cluster().await;
    let (at, client) = (location(&cluster), cluster.client());
    for bytes in [[0, 1, 2], [0xfd, 0xfe, 0xff]] {
        for byte in bytes {
            let put = client.put(vec![byte; KEY_BYTES_MAX], vec![byte; VALUE_BYTES_MAX]);
            put.timeout(TIMEOUT).await.unwrap();
        }
        kvctl(&cluster, &format!("backup create {at} --incremental"));
    }
    kvctl(&cluster, &format!("backup restore {at} --as copy"));
    assert!(contents(&client).await == contents(&client.keyspace("copy")).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn leased_keys_are_named_and_passed_deadlines_are_counted() {
    let cluster = small_cluster().await;
    let (at, client) = (location(&cluster), cluster.client());
    let lease = client.grant_lease(HOUR).await.unwrap().id;
    client.put("leased", "v").lease(lease).await.unwrap();
    client.put("detached", "v").lease(lease).await.unwrap();
    client.put("attached", "v").await.unwrap();
    kvctl(&cluster, &format!("backup create {at}"));
    let brief = Duration::from_secs(1);
    client.put("detached", "v").ttl(brief).await.unwrap();
    client.put("detached", "v").await.unwrap();
    client.put("attached", "v").lease(lease).await.unwrap();
    client.cut().await.unwrap();
    let cut = client.put("brief", "v").ttl(brief).await.unwrap().log_time;
    until_absent(&client, "brief").await;
    kvctl(&cluster, &format!("backup create {at} --incremental"));

    let restored = kvctl_json(&cluster, &format!("backup restore {at} --at {cut} --as plain"));
    assert_eq!(restored["keyspaces"][0]["expired"], 1);
    assert_mentions(&restored["omitted"], "2 keys with a lease in plain");
    assert_mentions(&restored["omitted"], "attached");
    until_absent(&client.keyspace("plain"), "brief").await;
    assert_eq!(kvctl(&cluster, "-k plain scan --keys-only"), "detached");

    kvctl(&cluster, &format!("backup restore {at} --as kept --keep-leased 1h"));
    for key in ["leased", "attached"] {
        let kept = client.keyspace("kept").get(key).await.unwrap();
        assert!(kept.lease_id == 0 && kept.expires_at_ms >= (cut >> 16) + 3_600_000, "{kept:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_restore_checks_everything_before_it_changes_anything() {
    let (old, new) = two_clusters().await;
    let at = location(&old);
    kvctl(&old, "keyspace create app --shards 1");
    kvctl(&old, "keyspace create votes --type counter --shards 1");
    kvctl(&old, "-k app put k v");
    let backup = kvctl_json(&old, &format!("backup create {at}"));
    let restore = format!("backup restore {at}");
    let refused = async |part| {
        assert_mentions(kvctl_fails(&new, &restore, 5), part);
        assert_eq!(definition(&new, "default").await.mode_epoch, 0);
        assert!(new.client().describe_keyspace("app").await.is_err());
    };
    kvctl(&new, "keyspace create votes --type counter --shards 1");
    kvctl(&new, "-k votes incr yes");
    refused("votes is not empty").await;
    kvctl(&new, "keyspace drop votes --yes");
    kvctl(&new, "keyspace create votes --shards 1");
    refused("votes").await;
    kvctl(&new, "keyspace drop votes --yes");

    let mut files = fs::read_dir(Path::new(&at).join(backup["chain"].as_str().unwrap())).unwrap();
    let is_base = |file: &fs::DirEntry| file.file_name().to_string_lossy().starts_with("base-");
    let base = files.find_map(|file| file.ok().filter(is_base)).unwrap().path();
    let intact = fs::read(&base).unwrap();
    fs::remove_file(&base).unwrap();
    refused("base-").await;

    // Only reading an object shows that it was altered.
    fs::write(&base, vec![0; intact.len()]).unwrap();
    assert_mentions(kvctl_fails(&new, &format!("backup verify {at}"), 1), "base-");
    assert_mentions(kvctl_fails(&new, &format!("{restore} --dry-run"), 5), "base-");
    assert_mentions(kvctl_fails(&new, &restore, 5), "another copy");
    assert_eq!(definition(&new, "default").await.mode(), KeyspaceMode::Restoring);
    fs::write(&base, intact).unwrap();
    kvctl(&new, &restore);
    assert_eq!(kvctl(&new, "-k app get k"), "v");
}

/// Returns a new revision, lock fence and appended key.
async fn counters(client: &Client) -> (u64, u64, Bytes) {
    let revision = client.put("k", "v").await.expect("a put").revision;
    let lease = client.grant_lease(HOUR).await.expect("a lease").id;
    let lock = client.lock("lock", lease).await.expect("a lock");
    lock.release().await.expect("a release");
    (revision, lock.fence(), client.keyspace("events").append("v").await.expect("an append").key)
}

/// Reads a page of one row, and returns the token of the next.
async fn page(cluster: &Cluster, page_token: Bytes) -> Result<Bytes, tonic::Status> {
    let request = ScanRequest { page_size: 1, page_token, ..Default::default() };
    let (mut responses, mut next) = (cluster.kv(1).scan(request).await?.into_inner(), Bytes::new());
    while let Some(response) = responses.message().await? {
        next = response.next_page_token;
    }
    Ok(next)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nothing_goes_back_and_old_tokens_are_refused() {
    let mut cluster = small_cluster().await;
    let at = location(&cluster);
    kvctl(&cluster, "keyspace create events --partition round-robin --lanes 1");
    kvctl(&cluster, "keyspace alter default --retention 1h");
    fill(&cluster.client(), "a", 5).await;
    counters(&cluster.client()).await;
    kvctl(&cluster, &format!("backup create {at}"));

    for _ in 0..2 {
        let (client, slot) = (cluster.client(), WriteIdSlot::default());
        for _ in 0..10 {
            counters(&client).await;
        }
        let lost = counters(&client).await;
        let session = client.put("once", "v").note_write_id(&slot).await.unwrap().token;
        let page_token = page(&cluster, Bytes::new()).await.unwrap();
        let resume_token = client.watch().await.unwrap().resume_token().clone();
        let refusals = async |cluster: &Cluster| {
            let client = cluster.client();
            let get =
                GetRequest { key: "k".into(), read: seen(session.clone()), ..Default::default() };
            let of_status = |status: tonic::Status| failure(&status).reason();
            let of_error = |error: quorate_client::Error| error.detail().reason.unwrap_or_default();
            [
                cluster.kv(1).get(get).await.err().map(of_status),
                page(cluster, page_token.clone()).await.err().map(of_status),
                client.watch().resume(resume_token.clone()).await.err().map(of_error),
                client.put("once", "v").write_id(slot.get().unwrap()).await.err().map(of_error),
            ]
        };
        assert_eq!(refusals(&cluster).await, [None; 4]);

        // The new cluster has the same name, addresses and secret.
        cluster.kill_all();
        cluster.wipe(1);
        cluster.start_all().await;
        kvctl(&cluster, &format!("backup restore {at}"));
        let expected = [
            Reason::TokenForeign,
            Reason::BadPageToken,
            Reason::TokenForeign,
            // The client cannot tell whether the backup has the write.
            Reason::OutcomeUnknown,
        ];
        assert_eq!(refusals(&cluster).await, expected.map(Some));
        let client = cluster.client();
        let write = slot.get().unwrap();
        let cancelled = client.cancel("once", &write).await.unwrap_err();
        assert_mentions(cancelled, "another cluster");
        let txn = br#"{"then":[{"op":"put","key":"once","value":"v"}]}"#;
        let retried =
            cluster.kvctl_with_input(&["txn", "-", "--write-id", &write.to_string()], txn);
        assert_mentions(String::from_utf8_lossy(&retried.stderr), "another cluster");
        assert!(!client.get("once").await.unwrap().found);
        assert!(client.get("k").await.unwrap().revision > lost.0);
        let next = counters(&client).await;
        assert!(next.0 > lost.0 && next.1 > lost.1 && next.2 > lost.2, "{next:?} after {lost:?}");
    }
}
