//! Each command is killed after each request that changes a cluster.

#![cfg(feature = "full")]

use std::mem;
use std::time::Duration;

use quorate_client::api::KeyspaceMode;
use quorate_tests::stepper::Stepper;
use quorate_tests::{Exit, WatchedProcess};
use rustix::process::Signal;

use super::{
    accepts, assert_has, definition, fenced, follow, from, kill_in_window, mode, snapshot, stopped,
};
use crate::backup::support::{
    assert_same, command, contents, fill, kvctl, kvctl_fails, kvctl_json, spawn, two_clusters,
};

const WRITES: &[&str] = &["CreateKeyspace", "Hold", "SetMode", "Import", "RecordMirror"];

/// A kill before a request leaves the same state as one after the previous request.
fn steps() -> impl Iterator<Item = usize> {
    (1..).step_by(2)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_mirror_continues() {
    let (source, standby) = two_clusters().await;
    let (stepper, old) = (Stepper::new(WRITES), source.client());
    let (source_proxy, proxy) = (stepper.proxy(&source), stepper.proxy(&standby));
    fill(&old, "key", 40).await;
    let mut checkpoints = 0;
    for step in steps() {
        let (name, new) = (format!("k{step}"), standby.client().keyspace(format!("k{step}")));
        let run = format!("mirror run default --as {name} --from {source_proxy}");
        stepper.kill_at(step, &mut command(&proxy, &run)).unwrap();
        checkpoints += u32::from(standby.kvctl(&["mirror", "status", &name]).status.success());
        old.delete(format!("key{step:06}")).await.unwrap();
        old.put(name.clone(), "").await.unwrap();
        drop(follow(&source, &standby, &format!("default --as {name}")));
        assert_same(&old, &new).await;
        new.drop_keyspace(name).await.unwrap();
        // The first checkpoint, and the moves of both holds.
        if checkpoints == 3 {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_promotion_finishes_and_keeps_new_writes() {
    let mut kept = 0;
    for step in steps() {
        let (source, standby) = two_clusters().await;
        let (stepper, old, new) = (Stepper::new(WRITES), source.client(), standby.client());
        fill(&old, "key", 10).await;
        drop(follow(&source, &standby, ""));
        old.delete("key000000").await.unwrap();
        fill(&old, "late", 10).await;
        kill_in_window(&source, &standby).await;

        let at = stepper.kill_at(step, &mut command(&stepper.proxy(&standby), "mirror promote"));
        let was_active = accepts(&new, "late000000").await;
        let promoted = kvctl_json(&standby, "mirror promote");
        let mut rows = contents(&new).await;
        assert_eq!(rows.remove(b"late000000".as_slice()).is_some(), was_active, "{at:?}");
        assert_eq!(rows, snapshot(&old, &promoted["time"]).await, "{at:?}");
        assert!(accepts(&new, "new").await && definition(&new).await.holds.is_empty(), "{at:?}");
        if at.is_none() {
            break;
        }
        kept += u32::from(was_active);
    }
    assert!(kept > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_switchover_finishes_and_never_has_two_active_sides() {
    let (mut source, mut standby) = two_clusters().await;
    drop(follow(&source, &standby, ""));
    let (mut written, mut outages) = (0, 0);
    for step in steps() {
        let (stepper, old, new) = (Stepper::new(WRITES), source.client(), standby.client());
        let lease = old.lease(Duration::from_secs(3600)).await.unwrap();
        old.put("leased", "").lease(lease.id()).await.unwrap();
        let revision = old.put(format!("before{step}"), "").await.unwrap().revision;
        let arguments = format!("mirror switchover --from {}", stepper.proxy(&source));
        let at = stepper.kill_at(step, &mut command(&stepper.proxy(&standby), &arguments));

        let key = format!("during{step}");
        let active =
            usize::from(accepts(&old, &key).await) + usize::from(accepts(&new, &key).await);
        assert!(active <= 1, "{at:?}");
        let notes = kvctl_fails(&standby, &from(&source, "switchover"), 0);
        assert!(!notes.contains("copying"), "{at:?}: {notes}");
        assert!(new.put(format!("after{step}"), "").await.unwrap().revision > revision, "{at:?}");
        (written, outages) = (written + 2 + active, outages + 1 - active);
        assert_eq!(contents(&new).await.len(), written + 1, "{at:?}");
        assert_eq!(new.describe_lease(lease.id(), true).await.unwrap().keys, ["leased"], "{at:?}");
        assert_eq!(mode(&old).await, KeyspaceMode::Standby, "{at:?}");
        if at.is_none() {
            break;
        }
        mem::swap(&mut source, &mut standby);
    }
    assert!(outages > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_switchover_can_go_back() {
    let (source, mut standby) = two_clusters().await;
    let (stepper, old) = (Stepper::new(&["SetMode"]), source.client());
    let lease = old.lease(Duration::from_secs(3600)).await.unwrap();
    old.put("leased", "").lease(lease.id()).await.unwrap();
    let mirror = follow(&source, &standby, "");
    let arguments = format!("mirror switchover --from {}", stepper.proxy(&source));
    let mut switchover = command(&standby.endpoints(), &arguments);

    // The source's modes are active, read-only, standby, and standby again to clean up.
    stepper.stop_at(4);
    let mut process = WatchedProcess::spawn(&mut switchover);
    stopped(&stepper);
    fenced(mirror);
    spawn(&standby, &from(&source, "run")).line(&["waiting for a switchover"]);
    process.signal(Signal::INT);
    process.line(&["may be read-only", "--abort"]);
    assert_eq!(process.wait_exit(), Exit::Code(130));
    stepper.release(false);
    assert!(!accepts(&old, "key").await);
    standby.kill_all();
    kvctl(&standby, &from(&source, "switchover --abort --timeout 3s"));
    assert!(accepts(&old, "key").await);
    standby.start_all().await;

    // The new primary is lost before the old one has been cleaned up.
    stepper.kill_at(6, &mut switchover).unwrap();
    assert_has(
        &kvctl_fails(&standby, &from(&source, "switchover --abort"), 5),
        "already a standby",
    );
    let revision = standby.client().put("lost", "").await.unwrap().revision;
    standby.kill_all();
    assert_eq!(kvctl_json(&source, "mirror promote")["reverted_keys"], 0);
    assert_eq!(Vec::from_iter(contents(&old).await.into_keys()), ["key", "leased"]);
    assert!(old.put("new", "").await.unwrap().revision > revision);
}
