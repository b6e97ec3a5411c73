//! Backups and restores that are killed, interrupted or overtaken.

use quorate_proto::v1::KeyspaceMode;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::stepper::Stepper;
use quorate_tests::{Cluster, Exit, WatchedProcess, until};
use rustix::process::Signal;
use serde_json::json;

use super::backups::{assert_mentions, definition, location, time};
use super::support::{
    assert_same, command, contents, fill, kvctl, kvctl_fails, kvctl_json, small_cluster,
    two_clusters,
};

/// Starts kvctl, and waits until it is stopped at `step`.
pub fn freeze(
    stepper: &Stepper,
    cluster: &Cluster,
    step: usize,
    arguments: &str,
) -> WatchedProcess {
    stepper.stop_at(step);
    let process = WatchedProcess::spawn(&mut command(&stepper.proxy(cluster), arguments));
    until("kvctl reaches the step", TIMEOUT, || stepper.stopped());
    process
}

/// Returns the cut of the last complete backup, or 0.
fn last_cut(cluster: &Cluster, location: &str) -> u64 {
    let listed = cluster.kvctl(&["backup", "list", location, "--all", "-o", "raw"]).stdout;
    String::from_utf8_lossy(&listed).lines().last().map_or(0, |cut| cut.parse().expect("a cut"))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_interrupted_backup_leaves_no_hold_and_a_restore_can_be_abandoned() {
    let (old, new) = two_clusters().await;
    let at = location(&old);
    fill(&old.client(), "k", 20).await;
    let stepper = Stepper::new(&["Scan"]);
    let mut backup = freeze(&stepper, &old, 1, &format!("backup create {at}"));
    assert_eq!(definition(&old, "default").await.holds.len(), 1);
    backup.signal(Signal::INT);
    assert_eq!(backup.wait_exit(), Exit::Code(130));
    let keyspace = definition(&old, "default").await;
    assert_eq!((keyspace.holds.len(), keyspace.backed_up), (0, 0));
    assert_mentions(kvctl_fails(&old, &format!("backup verify {at}"), 1), "no complete backup");

    kvctl(&old, &format!("backup create {at}"));
    let stepper = Stepper::new(&["Import"]);
    let mut restore = freeze(&stepper, &new, 1, &format!("backup restore {at}"));
    restore.signal(Signal::TERM);
    restore.line(&["interrupted", "--abandon"]);
    assert_eq!(restore.wait_exit(), Exit::Code(130));
    for arguments in ["get k000001", "scan", "put k v"] {
        assert_mentions(kvctl_fails(&new, arguments, 5), "restor");
    }
    assert_eq!(kvctl_json(&new, "backup restore --abandon")["abandoned"], json!(["default"]));
    kvctl(&new, "put k v");
    assert_eq!(kvctl(&new, "scan --keys-only"), "k");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_backup_can_be_killed_at_every_step() {
    let cluster = small_cluster().await;
    let client = cluster.client();
    kvctl(&cluster, "keyspace create votes --type counter --shards 1");
    kvctl(&cluster, "-k votes incr yes");
    let stepper = Stepper::new(&["Hold", "CutKeyspaces", "Scan", "Watch", "ExportCrdt"]);
    let proxy = stepper.proxy(&cluster);
    for kind in ["full", "incremental"] {
        let mut completed = Vec::new();
        for step in 0.. {
            let at = format!("{}-{kind}-{step}", location(&cluster));
            let create = format!("backup create {at} --incremental");
            if kind == "incremental" {
                kvctl(&cluster, &create);
            }
            let before = last_cut(&cluster, &at);
            let reported = definition(&cluster, "default").await.backed_up;
            fill(&client, &format!("{kind}{step}-"), 3).await;
            let Some(place) = stepper.kill_at(step, &mut command(&proxy, &create)) else { break };

            let durable = last_cut(&cluster, &at);
            assert!(definition(&cluster, "default").await.backed_up <= reported.max(durable));
            let verified = cluster.kvctl(&["backup", "verify", &at]).status.success();
            assert_eq!(verified, durable != 0, "{place}");
            completed.extend((durable != before).then(|| place.clone()));

            let next = kvctl_json(&cluster, &format!("{create} --no-hold"));
            assert_eq!(next["kind"] == "full", durable == 0, "{place}: {next}");
            kvctl(&cluster, &format!("backup verify {at}"));
            kvctl(&cluster, &format!("backup restore {at} -k default --as copy"));
            assert_same(&client, &client.keyspace("copy")).await;
            client.drop_keyspace("copy").await.unwrap();
        }
        // Only the report to the cluster follows the manifest.
        assert_eq!(completed, ["before Hold", "after Hold"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_restore_can_be_killed_at_every_step() {
    let old = small_cluster().await;
    let at = location(&old);
    kvctl(&old, "keyspace create votes --type counter --shards 1");
    kvctl(&old, "keyspace alter default --max-bytes 1GiB");
    let mut states = Vec::new();
    for prefix in ["early", "late"] {
        fill(&old.client(), prefix, 10).await;
        kvctl(&old, &format!("-k votes incr {prefix}"));
        let backup = kvctl_json(&old, &format!("backup create {at} --incremental"));
        let state = (contents(&old.client()).await, kvctl(&old, "-k votes scan"));
        states.push((time(&backup["time"]), state));
    }
    let stepper = Stepper::new(&["SetMode", "CreateKeyspace", "AlterKeyspace", "Import"]);
    let mut completed = Vec::new();
    for step in 0.. {
        let new = small_cluster().await;
        let restore = format!("backup restore {at}");
        let mut killed = command(&stepper.proxy(&new), &restore);
        let Some(place) = stepper.kill_at(step, &mut killed) else { break };

        let keyspace = definition(&new, "default").await;
        let expected = if keyspace.mode() == KeyspaceMode::Active && keyspace.mode_epoch > 0 {
            completed.push(place.clone());
            &states[1].1
        } else {
            for name in ["default", "votes"] {
                assert_eq!(new.kvctl(&["-k", name, "scan"]).stdout, b"", "{name} {place}");
            }
            // An earlier time shows whether the keys of the killed restore are cleared.
            kvctl(&new, &format!("{restore} --at {}", states[0].0));
            &states[0].1
        };
        let state = (contents(&new.client()).await, kvctl(&new, "-k votes scan"));
        assert_eq!(state, *expected, "step {step}, {place}");
    }
    assert_eq!(completed, ["after SetMode"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_delayed_restore_overwrites_nothing() {
    let (old, new) = two_clusters().await;
    let restore = format!("backup restore {}", location(&old));
    kvctl(&old, "put k old");
    kvctl(&old, &format!("backup create {}", location(&old)));

    // A client writes after the check for keys.
    let stepper = Stepper::new(&["SetMode"]);
    let mut delayed = freeze(&stepper, &new, 0, &restore);
    kvctl(&new, "put k new");
    stepper.release(true);
    assert_eq!(delayed.wait_exit(), Exit::Code(5));
    assert_eq!(kvctl(&new, "get k"), "new");
    kvctl(&new, "del k");

    // Another restore finishes first.
    let stepper = Stepper::new(&["Import"]);
    let mut delayed = freeze(&stepper, &new, 0, &restore);
    kvctl(&new, &restore);
    kvctl(&new, "put k new");
    stepper.release(true);
    assert_eq!(delayed.wait_exit(), Exit::Code(5));
    assert_eq!(kvctl(&new, "get k"), "new");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_backup_outlasts_a_dropped_keyspace_and_a_stalled_strict_cut() {
    let cluster = small_cluster().await;
    let create = format!("backup create {} --incremental -o json", location(&cluster));
    kvctl(&cluster, "keyspace create doomed --shards 1");
    let stepper = Stepper::new(&["Scan"]);
    let mut backup = freeze(&stepper, &cluster, 0, &create);
    cluster.client().drop_keyspace("doomed").await.unwrap();
    stepper.release(true);
    backup.line(&["\"keyspaces\":[\"default\"]", "\"strict\":true"]);
    assert_eq!(backup.wait_exit(), Exit::Code(0));

    // The first cut only checks the caller's rights.
    let stepper = Stepper::new(&["CutKeyspaces"]);
    let mut backup = freeze(&stepper, &cluster, 2, &create);
    backup.line(&["no strict cut"]);
    stepper.release(true);
    backup.line(&["incremental", "\"strict\":false"]);
    assert_eq!(backup.wait_exit(), Exit::Code(0));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_keyspace_that_a_restore_creates_never_serves_before_it() {
    let cluster = small_cluster().await;
    kvctl(&cluster, "put k 7");
    kvctl(&cluster, &format!("backup create {}", location(&cluster)));
    let stepper = Stepper::new(&["SetMode"]);
    let mut restore =
        freeze(&stepper, &cluster, 0, &format!("backup restore {} --as copy", location(&cluster)));
    for arguments in ["-k copy get k", "-k copy incr k"] {
        assert_mentions(kvctl_fails(&cluster, arguments, 5), "restoring");
    }
    stepper.release(true);
    assert_eq!(restore.wait_exit(), Exit::Code(0));
    assert_eq!(kvctl(&cluster, "-k copy incr k"), "8");
}
