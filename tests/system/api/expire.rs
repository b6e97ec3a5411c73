//! Setting, keeping and removing the deadline of a key without replacing its value.

use std::assert_matches;
use std::time::{Duration, SystemTime};

use quorate_client::{Client, Error, txn};
use quorate_proto::v1::{ChangeCause, ExpireRequest, PutRequest, Reason};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, key_in};
use quorate_tests::{Cluster, ClusterOptions, until_async};

use crate::cluster::membership::{kvctl, map_where};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Returns the value of a key, and its TTL at its last write in whole minutes.
async fn stored(client: &Client, key: &str) -> (String, Option<u64>) {
    let read = client.get(key.to_owned()).timeout(TIMEOUT).await.expect("a read");
    let minutes = |deadline: u64| (deadline + 30_000 - (read.log_time >> 16)) / 60_000;
    let ttl = Some(read.expires_at_ms).filter(|it| *it != 0).map(minutes);
    (String::from_utf8_lossy(&read.value).into_owned(), ttl)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn kvctl_prints_the_time_that_remains() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    let remaining = || kvctl(&cluster, "ttl k", 0).trim().parse::<u64>().unwrap();
    assert!(kvctl(&cluster, "ttl k", 1).contains("there is no key k"));
    kvctl(&cluster, "put k 1", 0);
    assert_eq!(kvctl(&cluster, "ttl k", 0).trim(), "never");
    assert!(!kvctl(&cluster, "ttl k -o json", 0).contains("remaining_ms"));
    kvctl(&cluster, "expire k 600", 0);
    assert!((500..=601).contains(&remaining()));
    assert!(kvctl(&cluster, "ttl k -o json", 0).contains("remaining_ms"));
    assert!(kvctl(&cluster, "expire k 5M", 0).contains("means months"));
    assert!(remaining() > 150 * 24 * 3_600);
    let lease = kvctl(&cluster, "lease grant 300", 0);
    kvctl(&cluster, &format!("put k 1 --lease {}", lease.trim()), 0);
    assert!((200..=310).contains(&remaining()));
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_and_transactions_set_keep_and_remove_deadlines() {
    let cluster = Cluster::start(ClusterOptions::of(1, 2, &[])).await;
    let client = cluster.client();
    for (command, value, ttl) in [
        ("put k 1 --ttl 1h", "1", Some(60)),
        ("put k 2 --keep-ttl", "2", Some(60)),
        ("incr k --ttl 2h --keep-ttl", "3", Some(60)),
        ("cas k --expect 3 --value 4 --keep-ttl", "4", Some(60)),
        ("expire k 2h --keep-ttl", "4", Some(60)),
        ("expire k 5m", "4", Some(5)),
        ("expire k never", "4", None),
        ("incr k --ttl 2h --keep-ttl", "5", Some(120)),
    ] {
        kvctl(&cluster, command, 0);
        assert_eq!(stored(&client, "k").await, (value.to_owned(), ttl), "{command}");
    }
    assert!(kvctl(&cluster, "expire absent 5m", 1).contains("there is no key absent"));
    assert!(kvctl(&cluster, "expire k 5m --if-revision 1", 1).contains("not applied"));
    assert!(kvctl(&cluster, "expire k 0s", 2).contains("from 1s to 10 years"));
    assert_eq!(stored(&client, "k").await.1, Some(120));

    // Across shards, the coordinator writes the value back. This one has a row of its own.
    let ([a, b], large) = ([1, 2].map(|shard| key_in(shard, 2, "key")), "v".repeat(4_096));
    client.put(a.clone(), large.clone()).await.unwrap();
    let first = client.put(b.clone(), "1").ttl(HOUR).await.unwrap();
    let both = client.txn().then(txn::expire(a.clone(), MINUTE));
    assert_eq!(both.then(txn::put(b.clone(), "2").keep_ttl()).await.unwrap().revision, 0);
    assert_eq!(stored(&client, &a).await, (large.clone(), Some(1)));
    assert_eq!(stored(&client, &b).await, ("2".to_owned(), Some(60)));
    assert!(!client.expire(b.clone(), None).if_revision(first.revision).await.unwrap().applied);

    // Mirrors and incremental backups learn of a new deadline from this event.
    let mut watcher = client.watch().key(a.clone()).await.unwrap();
    let revision = client.expire(a.clone(), HOUR).await.unwrap().revision;
    let row = watcher.next().await.unwrap().and_then(|event| event.row).unwrap();
    let read = client.get(a.clone()).await.unwrap();
    assert_eq!((row.revision, row.expires_at_ms), (revision, read.expires_at_ms));
    assert_eq!(row.value, large);
    assert_eq!(stored(&client, &a).await.1, Some(60));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn writes_do_not_wait_for_a_backlog_of_expiries() {
    let cluster = Cluster::start(ClusterOptions::of(1, 2, &["--expiry-rate", "100"])).await;
    let (client, ttl) = (cluster.client(), Duration::from_secs(2));
    for shard in [1, 2] {
        let keys = (0..3_000).map(|it| key_in(shard, 2, &format!("backlog-{it}")));
        keys.fold(client.batch(), |batch, key| batch.put_with_ttl(key, "", ttl)).await.unwrap();
    }
    let [session, cart, lock] = ["session", "cart", "lock"].map(|name| key_in(1, 2, name));
    let [counter, last] = ["counter", "last"].map(|name| key_in(2, 2, name));
    for key in [&session, &cart, &lock, &counter, &last] {
        client.put(key.clone(), "7").ttl(ttl).await.unwrap();
    }
    let mut watcher = client.watch().key(cart.clone()).await.unwrap();
    let due = Duration::from_millis(client.get(last.clone()).await.unwrap().expires_at_ms + 1);
    until_async("the deadlines have passed", TIMEOUT, || async {
        (SystemTime::now() > SystemTime::UNIX_EPOCH + due).then_some(())
    })
    .await;

    assert!(!client.expire(session.clone(), HOUR).await.unwrap().found);
    let both = client.txn().then(txn::put(cart.clone(), "new").ttl(HOUR).keep_ttl());
    both.then(txn::increment(counter.clone(), 1)).await.unwrap();
    assert_eq!(stored(&client, &cart).await, ("new".to_owned(), Some(60)));
    assert_eq!(stored(&client, &counter).await, ("1".to_owned(), None));
    for cause in [ChangeCause::Ttl, ChangeCause::Write] {
        assert_eq!(watcher.next().await.unwrap().unwrap().cause(), cause);
    }
    let lease = client.lease(MINUTE).await.unwrap();
    assert!(client.lock(lock, lease.id()).try_for(Duration::ZERO).await.unwrap().is_some());

    let read = client.txn().then(txn::get(session)).then(txn::get(last.clone()));
    read.await.unwrap();
    assert!(client.get(last).await.unwrap().found, "reads leave a key to the backlog");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_frees_a_lock_that_has_lost_its_lease() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    let client = cluster.client();
    let lease = client.lease(MINUTE).await.unwrap();
    let lock = client.lock("lock", lease.id()).await.unwrap();
    client.put("lock", "detached").ttl(HOUR).await.unwrap();
    assert!(lock.release().await.unwrap());
    assert!(!client.get("lock").await.unwrap().found);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guarded_write_never_detaches_its_own_lock() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    let client = cluster.client();
    let lease = client.lease(MINUTE).await.unwrap();
    let lock = client.campaign("lock", "1", lease.id()).await.unwrap();
    for refused in [
        client.expire("lock", HOUR).guarded_by(&lock).await.err(),
        client.expire("lock", HOUR).fence("lock", lock.fence()).await.err(),
        client.batch().expire("lock", HOUR).guarded_by(&lock).await.err(),
        client.txn().then(txn::expire("lock", HOUR)).guarded_by(&lock).await.err(),
        client.put("lock", "2").ttl(HOUR).keep_ttl().guarded_by(&lock).await.err(),
    ] {
        assert_matches!(refused, Some(Error::Invalid { .. }));
    }
    let lease_of_lock = async || client.get("lock").await.unwrap().lease_id;
    client.expire("lock", None).guarded_by(&lock).await.unwrap();
    client.put("lock", "2").keep_ttl().guarded_by(&lock).await.unwrap();
    assert_eq!(lease_of_lock().await, lease.id());
    let again = client.txn().then(txn::delete("lock")).then(txn::put("lock", "3").keep_ttl());
    again.guarded_by(&lock).await.unwrap();
    assert_eq!(lease_of_lock().await, lease.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn expire_waits_for_the_upgrade_and_survives_a_failover() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.start_node_with(3, &["--feature-level", "6"]);
    cluster.wait_ready().await;
    map_where(&cluster, "cluster version 6", |map| map.cluster_version == 6).await;
    let client = cluster.client();
    for key in ["kept", "brief"] {
        client.put(key, "1").ttl(HOUR).timeout(TIMEOUT).await.unwrap();
    }
    let put =
        PutRequest { key: "kept".into(), value: "2".into(), keep_ttl: true, ..Default::default() };
    let refused = failure(&cluster.kv(1).put(put.clone()).await.unwrap_err());
    assert_eq!(refused.reason(), Reason::NotOffered);
    assert!(refused.message.contains("keep_ttl requires cluster version 7"), "{refused:?}");
    for refused in [
        client.expire("kept", None).await.err(),
        client.txn().then(txn::put("kept", "2").keep_ttl()).await.err(),
    ] {
        assert_eq!(refused.and_then(|it| it.reason()), Some(Reason::NotOffered));
    }
    assert_eq!(stored(&client, "kept").await, ("1".to_owned(), Some(60)));

    cluster.kill(3);
    cluster.start_node(3);
    cluster.wait_ready().await;
    // Two of the nodes forward both requests.
    let ttl = HOUR.try_into().ok();
    let expire = ExpireRequest { key: "kept".into(), ttl, ..Default::default() };
    for id in cluster.ids() {
        until_async("the node accepts both", TIMEOUT, || async {
            assert!(cluster.kv(id).expire(expire.clone()).await.ok()?.into_inner().found);
            cluster.kv(id).put(put.clone()).await.ok()
        })
        .await;
        assert_eq!(stored(&client, "kept").await, ("2".to_owned(), Some(60)));
    }

    client.expire("brief", Duration::from_secs(2)).timeout(TIMEOUT).await.unwrap();
    let leader = cluster.leader(1).await;
    cluster.kill(leader);
    until_async("the key expires", TIMEOUT, || async {
        (!client.get("brief").await.ok()?.found).then_some(())
    })
    .await;
    assert_eq!(stored(&client, "kept").await, ("2".to_owned(), Some(60)));
}
