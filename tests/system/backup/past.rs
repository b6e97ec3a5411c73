//! Reads of the past give the state of that time, or are refused.

#![cfg(feature = "full")]

use quorate_tests::{Cluster, ClusterOptions};

use super::backups::{assert_mentions, location, time};
use super::reverts::script;
use super::support::{kvctl, kvctl_fails, kvctl_json, small_cluster, spawn, two_clusters};
use crate::cluster::membership::recover;

/// Asserts that every read of `key` in the keyspace `app` at a time is refused.
#[track_caller]
fn assert_unknown(cluster: &Cluster, key: &str, at: &str, cause: &str) {
    for read in [
        "get K --at",
        "get K K2 --at",
        "scan K --at",
        "watch K --until now --after",
        "revert K --to",
    ] {
        let read = format!("-k app {} {at}", read.replace('K', key));
        assert_mentions(kvctl_fails(cluster, &read, 5), cause);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_times_of_imports_do_not_pass_for_those_of_the_writes() {
    let (east, west) = two_clusters().await;
    let [from_east, from_west] = [&east, &west].map(|it| format!("--from {}", it.endpoints()));
    let before = script(&east, "keyspace create app --etcd; -k app put a 1; -k app cut");
    spawn(&west, &format!("mirror run app {from_east}")).line(&["app: following"]);
    let backup = format!("backup create {} --incremental", location(&west));
    kvctl(&west, &backup);
    let checkpoint = time(&kvctl_json(&west, "mirror status app")["standby_time"]);
    let lagging = script(&east, "-k app put b 1; -k app cut");
    for at in [&before, "1ms"] {
        assert_unknown(&west, "b", at, "a mirror's imports");
    }
    let own = kvctl_json(&west, "-k app cut");
    let own_read = format!("-k app get a --at {}", time(&own["time"]));
    assert_eq!(kvctl(&west, &own_read), "1");

    kvctl(&west, &format!("mirror switchover app {from_east}"));
    let after = kvctl(&west, "-k app cut");
    for at in [&before, &lagging] {
        assert_unknown(&west, "b", at, "ceased to be a standby");
    }
    assert_eq!(kvctl(&west, &format!("-k app get a --at {checkpoint}")), "1");
    let mark = time(&own["history_mark"]);
    assert_eq!(kvctl(&west, &format!("{own_read} --history-mark {mark}")), "1");
    assert_eq!(script(&west, &format!("-k app del b; -k app revert b --to {after}")), "1");
    assert_eq!(kvctl_json(&west, &backup)["keys"], 0);
    let revert = format!("-k app revert b --to {lagging} --from {}", location(&west));
    assert_mentions(kvctl_fails(&west, &revert, 5), "was a standby");

    let away = script(&west, "-k app put c 1; -k app cut");
    kvctl(&east, &format!("mirror switchover app {from_west}"));
    assert_unknown(&east, "c", &away, "ceased to be a standby");
    assert_eq!(kvctl(&east, &format!("-k app get b --at {lagging}")), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_to_before_a_keyspace_existed_needs_consent() {
    let cluster = small_cluster().await;
    for (name, kind) in [("a", "--etcd"), ("b", "--partition list --list eu=de")] {
        let create = format!("keyspace create {name} {kind} --retention 1h");
        let empty = script(&cluster, &format!("{create}; -k {name} cut"));
        let (put, revert) =
            (format!("-k {name} put de/1 v"), format!("-k {name} revert de/1 --yes"));
        kvctl(&cluster, &put);
        assert_mentions(kvctl_fails(&cluster, &format!("{revert} --to 10M"), 5), "was created at");
        assert_eq!(kvctl(&cluster, &format!("{revert} --to 10M --before-creation")), "1");
        assert_eq!(script(&cluster, &format!("{put}; {revert} --to {empty}")), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_partition_does_not_answer_for_a_dropped_keyspace() {
    let cluster = small_cluster().await;
    let create = "keyspace create app --retention 1h --partition list --list";
    let cut = script(&cluster, &format!("{create} eu=de; -k app put de/1 v; -k app cut"));
    script(&cluster, &format!("keyspace drop app --yes; {create} am=us"));
    script(&cluster, "keyspace alter app --list eu=de; -k app put de/1 v");
    assert_unknown(&cluster, "de/1", &cut, "starts with its creation");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_cluster_does_not_answer_for_the_times_that_it_lost() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let kept = script(&cluster, "keyspace create app --etcd; -k app put a 1; -k app cut");
    cluster.wait_converged().await;
    cluster.kill(3);
    let lost = script(&cluster, "-k app put a 2; -k app cut");
    cluster.kill_all();
    recover(&cluster, &["apply", "--accept-loss"], &[3], 0);
    cluster.start_node(3);
    cluster.wait_ready().await;
    for at in [kept, kvctl(&cluster, "-k app cut")] {
        assert_eq!(kvctl(&cluster, &format!("-k app get a --at {at}")), "1");
    }
    assert_unknown(&cluster, "a", &lost, "was recovered");
}
