//! `--hold-cluster-version`, which keeps an upgrade reversible after its last node.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use quorate_checker::{Header, Options, Verdict, check as check_history};
use quorate_harness::ClientKind;
use quorate_harness::workers::{LoadConfig, Workers};
use quorate_harness::workload::Workload;
use quorate_proto::v1::ClusterMap;
use quorate_proto::version::{FEATURE_LEVEL, MAINTENANCE_LEVEL};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::mixed_value;
use quorate_tests::{Cluster, ClusterOptions, Exit, WatchedProcess};
use quorate_tests::{binaries, frozen, programs, until, until_async};
use tokio::task::block_in_place;

use super::keyspaces::run_released;
use super::{BETWEEN, wait_version};
use crate::cluster::membership::{kvctl, says, will_say};
use crate::compat::frozen::features::{prepare, served, set_up, write};

const HOLD: &str = "--hold-cluster-version";
const GAUGE: &str = "quorate_cluster_version_held";

/// With [`mixed_value`], these keys have more than 3 MiB.
const KEYS: u32 = 200;

async fn restart(cluster: &mut Cluster, id: u64, program: Option<&Path>, flags: &[&str]) {
    if cluster.is_running(id) {
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
    }
    cluster.set_binary(id, program.map(Path::to_owned));
    cluster.start_node_with(id, flags);
    cluster.wait_ready().await;
}

async fn map_where(cluster: &Cluster, what: &str, is: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
    until_async(what, TIMEOUT, || async { cluster.newest_map().await.ok().filter(&is) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_holds_the_cluster_version_until_it_restarts_without_the_setting() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    let old = MAINTENANCE_LEVEL - 1;
    cluster.start_node(1);
    cluster.start_node_with(2, &[HOLD]);
    cluster.start_node_with(3, &["--feature-level", &old.to_string()]);
    cluster.wait_ready().await;
    wait_version(&cluster, old).await;

    // The change that records the label would also raise the version.
    restart(&mut cluster, 3, None, &["--locality", "rack=a"]).await;
    let has_label = |map: &ClusterMap| map.node(3).is_some_and(|it| it.labels.contains_key("rack"));
    let map = map_where(&cluster, "the map has the label", has_label).await;
    assert_eq!(map.cluster_version, old);
    will_say(&cluster, "status", &format!("stays at version {old} ({HOLD} on n2)"));
    until("the gauge", TIMEOUT, || (cluster.metric(2, GAUGE) == 1.0).then_some(()));
    says(&cluster, "node maintain 3 --for 1m", 5, &format!("running without {HOLD}"));

    restart(&mut cluster, 2, None, &[]).await;
    wait_version(&cluster, FEATURE_LEVEL).await;
    assert_eq!(cluster.metric(2, GAUGE), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_has_no_version_to_hold() {
    let cluster = Cluster::start(ClusterOptions::of(1, 1, &[HOLD])).await;
    wait_version(&cluster, FEATURE_LEVEL).await;
    let status = kvctl(&cluster, "status", 0);
    assert!(!status.contains("VERSION_HELD"), "{status}");
}

async fn operations_continue(work: &Workers) {
    let enough = work.tally().answered + BETWEEN;
    let has_enough = || async { (work.tally().answered >= enough).then_some(()) };
    until_async("operations continue", TIMEOUT, has_enough).await;
}

async fn check_values(cluster: &Cluster) {
    let client = cluster.client();
    for key in 0..KEYS {
        let got = client.get(format!("mixed-{key}")).timeout(TIMEOUT).await.expect("a read");
        assert!(got.value == mixed_value(key, 1), "mixed-{key} has changed");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_held_upgrade_is_rolled_back_after_splits_and_moves_under_load() {
    let release = frozen::last();
    let (old, level) = (programs::released(&release, "kvnode"), frozen::feature_level(&release));
    let (mut cluster, seen) = (prepare(), &mut BTreeSet::new());
    for id in cluster.ids() {
        cluster.set_binary(id, Some(old.clone()));
    }
    cluster.start_all().await;
    set_up(&cluster, seen).await;
    write(&cluster, "1", seen).await;
    let endpoints = cluster.ids().into_iter().map(|id| cluster.endpoint(id)).collect();
    let clients = vec![ClientKind::Pipeline, ClientKind::Unary];
    let load = LoadConfig { clients, timeout: TIMEOUT, ..LoadConfig::new(Workload::Register, 1) };
    let history = cluster.directory().join("history");
    let work = Workers::start(endpoints, load, &Header::new("rollback"), &history);
    let work = work.expect("the history can be written");

    let held = ["--shard-split-bytes", "1MiB", HOLD];
    for id in cluster.ids() {
        operations_continue(&work).await;
        restart(&mut cluster, id, None, &held).await;
    }
    write(&cluster, "2", seen).await;
    says(&cluster, "shard split 1", 0, "done");
    let map = map_where(&cluster, "the split has ended", |map| map.reshardings.is_empty()).await;
    says(&cluster, &format!("shard merge {}", map.shards[0].id), 0, "done");
    let client = cluster.client();
    for key in 0..KEYS {
        let put = client.put(format!("mixed-{key}"), mixed_value(key, 1));
        put.timeout(TIMEOUT).await.expect("it is acknowledged");
    }
    // The old release will also have to open a directory that it has not created.
    let joined = cluster.add_node();
    restart(&mut cluster, joined, None, &held).await;
    map_where(&cluster, "shards have split by themselves and moved", |map| {
        let has_moved = map.all_shards().any(|shard| shard.has_voter_on(joined));
        has_moved && map.shards.len() >= 4 && map.moves.is_empty()
    })
    .await;
    write(&cluster, "3", seen).await;
    will_say(&cluster, "status", &format!("stays at version {level} ({HOLD} on n1 n2 n3 n4)"));
    let before = served(&cluster, cluster.directory()).await;

    for id in cluster.ids() {
        operations_continue(&work).await;
        // The old release must read the files of a crash as well as those of a clean stop.
        if id == 2 {
            cluster.kill(id);
        }
        restart(&mut cluster, id, Some(old.as_path()), &[]).await;
    }
    operations_continue(&work).await;
    let recorded = work.finish().await.expect("the history can be read");
    let report = check_history(&recorded.history, &Options::default());
    assert_eq!((report.verdict, &recorded.violations[..]), (Verdict::Valid, &[][..]), "{report}");
    assert_eq!((report.counts.failed, report.counts.unknown), (0, 0), "{report}");
    wait_version(&cluster, level).await;
    assert_eq!(served(&cluster, cluster.directory()).await, before);
    check_values(&cluster).await;
    let is_at_rest = |map: &ClusterMap| map.moves.is_empty() && map.reshardings.is_empty();
    map_where(&cluster, "the old release has finished all copies", is_at_rest).await;
    cluster.wait_converged().await;
    kvctl(&cluster, "verify", 0);
    // The old release replaces a replica that it cannot read, which would hide the fault.
    let events = kvctl(&cluster, "events", 0);
    assert!(!events.contains("damaged"), "{events}");

    // A second attempt finds this release's own files outdated.
    for id in cluster.ids() {
        restart(&mut cluster, id, None, &[]).await;
    }
    wait_version(&cluster, FEATURE_LEVEL).await;
    assert_eq!(served(&cluster, cluster.directory()).await, before);
    check_values(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_last_kvctl_and_python_package_work_through_an_upgrade_and_its_rollback() {
    let release = frozen::last();
    let (old, level) = (programs::released(&release, "kvnode"), frozen::feature_level(&release));
    let package = programs::released_python(&release);
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    for id in cluster.ids() {
        cluster.set_binary(id, Some(old.clone()));
    }
    cluster.start_all().await;
    let create = "keyspace create bank --partition range --split-at m --retention 1h";
    run_released(&release, &cluster, create);

    let mut command = Command::new("python3");
    command.arg("-B").arg(binaries::repository().join("tests/frozen/released_clients.py"));
    command.arg(cluster.endpoints()).arg(programs::released(&release, "kvctl"));
    command.env("PYTHONPATH", &package);
    let (mut clients, mut input) = WatchedProcess::spawn_with_input(&mut command);
    clients.line(&["the package is", package.to_str().unwrap()]);
    let mut clients_continue = || {
        // If the script has failed, the wait reports its output.
        let _ = writeln!(input);
        block_in_place(|| clients.line(&["both clients continue"]));
    };

    let steps: [(Option<&Path>, &[&str], u32); 3] =
        [(None, &[HOLD], level), (Some(old.as_path()), &[], level), (None, &[], FEATURE_LEVEL)];
    for (program, flags, version) in steps {
        for id in cluster.ids() {
            clients_continue();
            restart(&mut cluster, id, program, flags).await;
        }
        wait_version(&cluster, version).await;
    }
    clients_continue();
    drop(input);
    assert_eq!(clients.wait_exit(), Exit::Code(0));
    cluster.wait_converged().await;
}
