//! Fences only grow through restores, promotions and switchovers in any order.

#![cfg(feature = "full")]

use std::mem;

use quorate_tests::Cluster;
use rand::seq::{IndexedRandom, SliceRandom};

use super::from;
use crate::backup::support::{kvctl, kvctl_fails, spawn, two_clusters};

#[derive(Clone, Copy, Debug)]
enum Step {
    Restore,
    Promote,
    Switchover,
}

fn fence(cluster: &Cluster) -> u64 {
    kvctl(cluster, "-k k lock job -- printenv QUORATE_FENCE").parse().expect("a fence")
}

/// Runs a mirror until its first checkpoint.
fn copy(source: &Cluster, standby: &Cluster, flag: &str) {
    spawn(standby, &from(source, &format!("run k {flag}"))).line(&["k: following"]);
}

/// Like [`copy`], for a standby whose data must be given up.
fn replace(source: &Cluster, standby: &Cluster) {
    let refusal = kvctl_fails(standby, &from(source, "run k"), 5);
    let code = refusal.split_whitespace().find(|word| word.starts_with("--replace="));
    copy(source, standby, code.unwrap_or("--replace"));
}

async fn run(kind: &str) {
    use Step::{Promote, Restore, Switchover};
    let (mut active, mut standby) = two_clusters().await;
    kvctl(&active, &format!("keyspace create k {kind}"));
    kvctl(&active, "-k k put key value");
    copy(&active, &standby, "");
    let mut parts: [&[Step]; 4] =
        [&[Restore, Promote], &[Switchover, Switchover], &[Restore], &[Promote]];
    parts.shuffle(&mut rand::rng());
    let steps = parts.concat();
    let (mut last, mut backups, mut is_outdated) = (fence(&active), Vec::new(), false);
    for (index, step) in steps.iter().enumerate() {
        let backup = active.directory().join(format!("backup-{index}")).display().to_string();
        kvctl(&active, &format!("backup create {backup} --keyspaces k"));
        backups.push(backup);
        match step {
            Restore => {
                let backup = backups.choose(&mut rand::rng()).expect("a backup");
                kvctl(&active, "keyspace drop k --yes");
                kvctl(&active, &format!("backup restore {backup}"));
                is_outdated = true;
            }
            Promote => {
                kvctl(&standby, "mirror promote k");
                mem::swap(&mut active, &mut standby);
                replace(&active, &standby);
                is_outdated = false;
            }
            Switchover => {
                if mem::take(&mut is_outdated) {
                    replace(&active, &standby);
                }
                kvctl(&standby, &from(&active, "switchover k"));
                mem::swap(&mut active, &mut standby);
            }
        }
        let next = fence(&active);
        assert!(next > last, "{next} follows {last} at step {index} of {steps:?}");
        last = next;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fences_of_a_plain_keyspace_never_go_back() {
    run("--shards 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fences_of_an_etcd_keyspace_never_go_back() {
    run("--etcd").await;
}
