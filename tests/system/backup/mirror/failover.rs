//! Switchover and promotion.

use std::time::Duration;

use quorate_client::api::{ImportRequest, ImportRow, KeyspaceMode};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::stepper::Stepper;
use quorate_tests::{Cluster, Exit, WatchedProcess, until, until_async};

use super::{
    Bank, accepts, assert_balanced, assert_has, caught_up, consent, definition, fenced, follow,
    from, kill_in_window, mode, snapshot, stopped,
};
use crate::backup::support::{
    assert_same, command, contents, fill, kvctl, kvctl_fails, kvctl_json, small_cluster, spawn,
    two_clusters,
};

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a new revision, fence and appended key. The lock stays held.
async fn counters(cluster: &Cluster) -> (u64, u64, bytes::Bytes, impl Sized + use<>) {
    let client = cluster.client();
    let revision = client.put("counter", "").await.expect("a put").revision;
    let lease = client.lease(HOUR).await.expect("a lease");
    let lock = client.lock("lock", lease.id()).try_for(Duration::ZERO).await;
    let lock = lock.expect("a response").expect("the lock is free");
    let key = client.keyspace("queue").append("").await.expect("an append").key;
    (revision, lock.fence(), key, (lease, lock))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_round_trip_loses_no_write_and_repeats_no_revision() {
    let (a, b) = two_clusters().await;
    kvctl(&a, "keyspace create queue --partition round-robin --lanes 1");
    let first = counters(&a).await;
    assert_has(&kvctl_fails(&b, &from(&a, "switchover"), 5), "changed the mode of neither");

    let mirror = follow(&a, &b, "");
    let bank = Bank::open(&[&a, &b]);
    bank.advance();
    assert_has(&kvctl(&b, &from(&a, "switchover")), "switched queue over as of 20");
    fenced(mirror);
    assert!(!accepts(&a.client(), "late").await);
    assert!(b.client().release_lock("lock", first.1).await.unwrap());
    assert_has(&kvctl_fails(&b, &from(&a, "run --replace"), 5), "standby. Check the direction");
    assert_eq!(kvctl_json(&a, "mirror status")["promotable"], true);
    let second = counters(&b).await;
    bank.advance();

    // No mirror runs this time.
    let mut failback = spawn(&a, &from(&b, "switchover"));
    assert_eq!(failback.wait_exit(), Exit::Code(0));
    let printed = failback.rest().join("\n");
    assert!(!printed.contains("copying"), "{printed}");
    assert!(a.client().release_lock("lock", second.1).await.unwrap());
    let third = counters(&a).await;
    bank.advance();
    bank.close(&a.client()).await;
    assert_balanced(&snapshot(&a.client(), &kvctl_json(&a, "cut")["time"]).await);
    assert!(first.0 + (1 << 30) < second.0);
    for (old, new) in [(&first, &second), (&second, &third)] {
        assert!(old.0 < new.0 && old.1 < new.1 && old.2 < new.2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_in_mid_window_yields_a_snapshot_of_the_source() {
    let (mut source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    old.put("deadline", "old").ttl(HOUR).await.unwrap();
    old.put("deleted", "old").await.unwrap();
    new.put("stray", "").await.unwrap();
    let bank = Bank::open(&[&source]);
    bank.advance();
    assert_has(&kvctl_fails(&standby, &from(&source, "run"), 5), "default has keys");

    follow(&source, &standby, "--replace").line(&["discarding the data"]);
    old.put("deadline", "new").await.unwrap();
    old.delete("deleted").await.unwrap();
    bank.advance();
    kill_in_window(&source, &standby).await;

    let status = kvctl_json(&standby, "mirror status");
    let expected = snapshot(&old, &status["time"]).await;
    assert_eq!(snapshot(&new, &status["standby_time"]).await, expected);
    assert_ne!(contents(&new).await, expected);
    drop(bank);
    source.kill_all();
    until("the lag grows", TIMEOUT, || {
        let lag = kvctl_json(&standby, "mirror status")["lag_ms"].as_f64()?;
        // The gauge appears with the node's next sample.
        let gauge = standby.find_metric(1, "quorate_mirror_lag_seconds{keyspace=\"default\"}")?;
        (lag.min(gauge * 1000.0) > status["lag_ms"].as_f64()? + 300.0).then_some(())
    });
    assert_has(&kvctl(&standby, "mirror status"), &format!("{}/default", source.endpoints()));
    assert_has(&kvctl(&standby, "mirror status -o tsv"), "default\tstandby\t");

    let promoted = kvctl_json(&standby, "mirror promote");
    assert_eq!(promoted["time"], status["time"]);
    assert_eq!(contents(&new).await, expected);
    assert_balanced(&expected);
    assert_eq!(definition(&new).await.holds, []);

    // Neither a repetition nor a supervisor's restart undoes a new write.
    assert!(accepts(&new, "new").await);
    assert_has(&kvctl_fails(&standby, "mirror promote", 0), "old primary was not stopped");
    assert_has(&kvctl(&standby, "mirror promote"), "already promoted default");
    source.start_all().await;
    assert_has(&kvctl_fails(&standby, &from(&source, "run --replace"), 5), "was promoted");
    assert_has(&kvctl_fails(&standby, &from(&source, "switchover"), 5), "was promoted");
    assert!(new.get("new").await.unwrap().found);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_promotion_keeps_many_old_values_in_a_temporary_file() {
    let (source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    for key in 0..70_u8 {
        old.put(key.to_string(), vec![key; 512 << 10]).timeout(TIMEOUT).await.unwrap();
    }
    drop(follow(&source, &standby, ""));
    // Acts as a second copy that never reaches its checkpoint.
    let version = definition(&new).await.version();
    for key in 0..70_u8 {
        let rows = vec![ImportRow { key: key.to_string().into(), ..Default::default() }];
        let keyspace = Some(version.clone());
        let request = ImportRequest { keyspace, round: 1 << 20, rows, ..Default::default() };
        new.import(request).await.unwrap();
    }

    let mut promote = command(&standby.endpoints(), "mirror promote");
    let failed = promote.env("TMPDIR", standby.directory().join("absent")).output().unwrap();
    assert_has(&String::from_utf8_lossy(&failed.stderr), "(TMPDIR)");
    assert_eq!(kvctl_json(&standby, "mirror promote")["reverted_keys"], 70);
    assert_same(&old, &new).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_old_primary_rejoins_and_a_code_works_once() {
    let (a, b) = two_clusters().await;
    fill(&a.client(), "key", 20).await;
    let mirror = follow(&a, &b, "");
    kvctl(&b, "mirror promote");
    fenced(mirror);
    assert!(accepts(&a.client(), "lost").await && accepts(&b.client(), "kept").await);

    let mirror = follow(&b, &a, "--replace");
    assert_same(&a.client(), &b.client()).await;
    kvctl(&a, "mirror promote");
    fenced(mirror);

    let refusal = kvctl_fails(&b, &from(&a, "run"), 5);
    let mirror = follow(&a, &b, consent(&refusal));
    kvctl(&b, "mirror promote");
    fenced(mirror);
    let restart = from(&a, &format!("run {}", consent(&refusal)));
    assert_has(&kvctl_fails(&b, &restart, 5), "was promoted");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_refused_promotion_leaves_a_working_standby() {
    let (source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    fill(&old, "key", 20).await;
    let stepper = Stepper::new(&["Import"]);
    let proxy = stepper.proxy(&standby);
    stepper.stop_at(0);
    let mut mirror = WatchedProcess::spawn(&mut command(&proxy, &from(&source, "run")));
    stopped(&stepper);
    assert_has(&kvctl_fails(&standby, "mirror promote", 5), "its copy is incomplete");
    stepper.release(true);
    mirror.line(&["following"]);
    drop(mirror);

    // The checkpoint is lost after a promotion has begun.
    fill(&old, "more", 500).await;
    kill_in_window(&source, &standby).await;
    stepper.kill_at(0, &mut command(&proxy, "mirror promote")).unwrap();
    assert_has(&kvctl_fails(&standby, &from(&source, "run"), 5), "is being promoted");
    kvctl(&standby, "keyspace alter default --retention-bytes 4KiB");
    let status = || standby.kvctl(&["mirror", "status"]).status.code();
    until("the history is trimmed", TIMEOUT, || (status() == Some(1)).then_some(()));
    assert_has(&kvctl_fails(&standby, "mirror promote", 5), "--retention-bytes");
    assert_eq!(mode(&new).await, KeyspaceMode::Standby);
    follow(&source, &standby, "").line(&["copying again"]);
    assert_eq!(status(), Some(0));
    assert_same(&old, &new).await;

    kvctl(&source, "keyspace create partial --shards 1");
    fill(&old.keyspace("partial"), "key", 1).await;
    stepper.kill_at(0, &mut command(&proxy, &from(&source, "run partial"))).unwrap();
    let printed = kvctl(&standby, "mirror promote --accept-inconsistent");
    assert_has(&printed, "promoted default as of");
    assert_has(&printed, "promoted partial in a state that");
    assert!(accepts(&new.keyspace("partial"), "new").await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_keyspace_changes_its_partitioner_within_one_cluster() {
    let cluster = small_cluster().await;
    let (old, new) = (cluster.client(), cluster.client().keyspace("sorted"));
    fill(&old, "key", 100).await;
    kvctl(&cluster, "keyspace create sorted --partition range --split-at key000050");
    let mirror = follow(&cluster, &cluster, "default --as sorted");
    old.put("last", "").await.unwrap();
    let hint = kvctl_fails(&cluster, &from(&cluster, "switchover default --as sorted"), 0);
    fenced(mirror);
    assert_same(&old, &new).await;
    assert!(accepts(&new, "new").await && !accepts(&old, "old").await);

    let reverse = from(&cluster, "run sorted --as default");
    assert_has(&hint, &reverse);
    let _mirror = spawn(&cluster, &reverse);
    caught_up(&cluster, &cluster, "default").await;
    assert_same(&old, &new).await;
    assert_eq!(definition(&new).await.holds.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keys_expire_only_on_the_active_side() {
    let (source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    let expired = async |client: &quorate_client::Client, key: &'static str| {
        let is_gone = || async { (!client.get(key).await.ok()?.found).then_some(()) };
        until_async("the key expires", TIMEOUT, is_gone).await;
    };
    let mirror = follow(&source, &standby, "");
    old.put("short", "").ttl(Duration::from_secs(1)).await.unwrap();
    expired(&old, "short").await;
    old.put("long", "").ttl(Duration::from_secs(3)).await.unwrap();
    // Suspends the expiry, however slow the mirror is.
    kvctl(&source, "keyspace mode default read-only");
    caught_up(&source, &standby, "default").await;
    drop(mirror);
    assert_same(&old, &new).await;
    kvctl(&source, "keyspace mode default active");
    old.put("later", "").ttl(Duration::from_secs(3)).await.unwrap();
    expired(&old, "later").await;
    assert!(new.get("long").await.unwrap().found);
    let before = definition(&new).await.min_revision;
    kvctl(&standby, "mirror promote --skip-rebuild");
    assert_eq!(definition(&new).await.min_revision, before);
    expired(&new, "long").await;
}
