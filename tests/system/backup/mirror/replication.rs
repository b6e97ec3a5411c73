//! What `mirror run` copies, omits and refuses.

#![cfg(feature = "full")]

use std::time::Duration;

use quorate_client::api::{KeyspaceMode, SetModeRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::stepper::Stepper;
use quorate_tests::{Exit, WatchedProcess, until_async};

use super::{
    accepts, assert_has, caught_up, consent, definition, fenced, follow, from, kill_in_window,
    snapshot, stopped,
};
use crate::backup::backups::location;
use crate::backup::support::{
    assert_same, command, contents, fill, kvctl, kvctl_fails, kvctl_json, spawn, two_clusters,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_follows_keys_and_keyspaces_until_another_starts() {
    let (source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    kvctl(&source, "keyspace create hits --type counter --shards 1");
    fill(&old, "key", 50).await;
    for (cluster, arguments, code, message) in [
        (&source, "run", 2, "the same cluster"),
        (&source, "run default --as default", 2, "the same cluster"),
        (&standby, "run --as other", 2, "exactly one keyspace"),
        (&standby, "run default --as A", 2, "1 to 64 characters"),
        (&standby, "run missing", 2, "no keyspace \"missing\""),
        (&standby, "run hits", 5, "CRDT"),
    ] {
        assert_has(&kvctl_fails(cluster, &from(&source, arguments), code), message);
    }
    let swapped = kvctl_fails(&source, &from(&standby, "run --replace"), 5);
    assert_has(&swapped, "the source's is empty. Check the direction");
    assert_has(&swapped, &format!("at {}, pass --replace=", source.endpoints()));
    assert_has(&kvctl_fails(&standby, "mirror status", 1), "no standby keyspace");
    assert_has(&kvctl_fails(&standby, "mirror promote default", 5), "not a standby");

    let first = follow(&source, &standby, "");
    assert!(!accepts(&new, "key").await);
    let mut mirror = spawn(&standby, &from(&source, "run -o json"));
    assert_has(&fenced(first), "users and roles");
    mirror.line(&[r#"{"event":"omitted","keyspace":"hits""#]);

    kvctl(&source, "keyspace create regions --partition list --list west=eu");
    mirror.line(&["following", "regions"]);
    kvctl(&source, "keyspace alter regions --list east=jp");
    old.keyspace("regions").put("jp/key", "").await.unwrap();
    old.delete("key000000").await.unwrap();
    let lease = old.lease(Duration::from_secs(3600)).await.unwrap();
    old.put("key000001", "").lease(lease.id()).await.unwrap();
    caught_up(&source, &standby, "regions").await;
    caught_up(&source, &standby, "default").await;
    assert_same(&old, &new).await;

    old.drop_keyspace("regions").await.unwrap();
    mirror.line(&["regions", "the source has dropped it"]);
    kvctl(&source, "keyspace create regions --shards 1");
    mirror.line(&["regions", "recreated"]);
    assert!(new.keyspace("regions").get("jp/key").await.unwrap().found);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_copy_writes_only_differences() {
    let (source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    // Several chunks.
    for number in 0..40 {
        old.put(format!("large{number:02}"), vec![number; 256 << 10]).await.unwrap();
    }
    drop(follow(&source, &standby, ""));
    let unchanged = new.get("large39").await.unwrap().revision;
    let time = kvctl_json(&standby, "mirror status")["time"].as_str().unwrap().parse().unwrap();
    kvctl(&source, "keyspace alter default --retention-bytes 4KiB");
    for number in 0..20 {
        old.delete(format!("large{number:02}")).await.unwrap();
    }
    old.put("large30", "changed").await.unwrap();
    fill(&old, "new", 20).await;
    let is_trimmed = || async { old.scan().at(time).count().await.err() };
    until_async("the history is trimmed", TIMEOUT, is_trimmed).await;

    follow(&source, &standby, "").line(&["copying again", "--retention-bytes"]);
    assert_same(&old, &new).await;
    assert_eq!(new.get("large39").await.unwrap().revision, unchanged);
}

#[tokio::test(flavor = "multi_thread")]
async fn slices_that_end_within_a_half_applied_window_are_exact() {
    let (source, standby) = two_clusters().await;
    let (old, new) = (source.client(), standby.client());
    kvctl(&source, "keyspace alter default --retention 1h");
    drop(follow(&source, &standby, ""));
    for number in 0..60 {
        old.put(format!("key{number}"), vec![0; 4 << 10]).await.unwrap();
    }
    kill_in_window(&source, &standby).await;
    kvctl(&standby, "keyspace alter default --retention-bytes 1MiB");

    let stepper = Stepper::new(&["RecordMirror"]);
    let mut run = command(&stepper.proxy(&standby), &from(&source, "run"));
    let mut sizes = Vec::new();
    while sizes.last() != Some(&61) {
        stepper.kill_at(2 * sizes.len() + 1, &mut run);
        let status = kvctl_json(&standby, "mirror status");
        let rows = snapshot(&new, &status["standby_time"]).await;
        assert!(rows == snapshot(&old, &status["time"]).await, "after {sizes:?}");
        sizes.push(rows.len());
    }
    assert!(sizes.iter().any(|size| (1..60).contains(size)), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_source_does_not_erase_the_standby() {
    let (mut source, standby) = two_clusters().await;
    fill(&source.client(), "key", 20).await;
    let mut mirror = follow(&source, &standby, "--replace");
    source.kill_all();
    source.wipe(1);
    source.start_all().await;
    mirror.line(&["the source is now another cluster"]);
    assert_eq!(mirror.wait_exit(), Exit::Code(5));
    let refusal = kvctl_fails(&standby, &from(&source, "run --replace"), 5);
    assert_has(&refusal, "has another source");
    assert_eq!(contents(&standby.client()).await.len(), 20);
    kvctl(&standby, "mirror status");

    drop(follow(&source, &standby, consent(&refusal)));
    assert_eq!(contents(&standby.client()).await.len(), 0);
}

/// A switchover that is killed at its commit point leaves the old source in this state.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_a_checkpoint_is_not_erased() {
    let (source, standby) = two_clusters().await;
    let client = standby.client();
    fill(&client, "key", 20).await;
    let (keyspaces, mode) =
        (vec![definition(&client).await.version()], KeyspaceMode::Standby.into());
    let request = SetModeRequest { keyspaces, mode, replace: true, ..Default::default() };
    client.set_mode(request).await.unwrap();

    let mut mirror = spawn(&standby, &from(&source, "run"));
    mirror.line(&["has keys"]);
    assert_eq!(mirror.wait_exit(), Exit::Code(5));
    kvctl(&standby, "mirror promote --accept-inconsistent");
    assert_eq!(contents(&client).await.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_waits_for_a_restore_of_its_source() {
    let (source, standby) = two_clusters().await;
    kvctl(&source, "put key value");
    kvctl(&source, &format!("backup create {}", location(&source)));
    kvctl(&source, "keyspace create copy --shards 1");

    // The restore begins after the mirror has created its keyspace, and before it copies it.
    let stepper = Stepper::new(&["SetMode"]);
    stepper.stop_at(0);
    let mut mirror =
        WatchedProcess::spawn(&mut command(&stepper.proxy(&standby), &from(&source, "run copy")));
    stopped(&stepper);
    assert!(!accepts(&standby.client().keyspace("copy"), "stray").await);
    let restore = format!("backup restore {} --as copy", location(&source));
    let imports = Stepper::new(&["Import"]);
    imports.kill_at(0, &mut command(&imports.proxy(&source), &restore)).unwrap();
    stepper.release(true);
    mirror.line(&["no longer mirrored: the source is restoring it"]);
    assert_eq!(kvctl_json(&standby, "mirror status")["promotable"], true);

    kvctl(&source, &restore);
    caught_up(&source, &standby, "copy").await;
    assert_eq!(kvctl(&standby, "-k copy get key"), "value");
}
