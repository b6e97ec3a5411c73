//! Rolling upgrade and rollback in a mixed-version cluster. New formats are enabled only after the
//! last node is upgraded.

mod features;
mod hold;
pub mod keyspaces;
mod values;
mod workloads;

use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_checker::{Header, Options, Verdict, check as check_history};
use quorate_harness::ClientKind;
use quorate_harness::workers::{LoadConfig, Workers};
use quorate_harness::workload::Workload;
use quorate_proto::v1::GetInfoRequest;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::version::{FEATURE_LEVEL, KEYSPACE_LEVEL};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen, programs, until_async};

/// Operations answered between two steps, at least.
const BETWEEN: u64 = 200;

/// The cluster version by every node that runs; `None` while they differ.
async fn cluster_version(cluster: &Cluster) -> Option<u32> {
    let mut versions = Vec::new();
    for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
        let mut client = ClusterClient::new(cluster.channel(id));
        let info = client.get_info(GetInfoRequest::default()).await.ok()?;
        versions.push(info.into_inner().cluster_version);
    }
    versions.dedup();
    (versions.len() == 1).then(|| versions[0])
}

async fn wait_version(cluster: &Cluster, version: u32) {
    until_async(&format!("cluster version {version}"), TIMEOUT, || async {
        (cluster_version(cluster).await == Some(version)).then_some(())
    })
    .await;
}

/// The group, id and node of each replica. Ids are never reused, so even a move back would show.
async fn replicas(cluster: &Cluster) -> BTreeSet<(u64, u64, u64)> {
    let map = cluster.client().map().await.expect("the map");
    let groups = map.groups();
    groups.flat_map(|(id, all)| all.iter().map(move |it| (id, it.replica_id, it.node_id))).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nodes_of_each_release_are_upgraded_and_rolled_back_under_load() {
    for version in frozen::releases_to_run(1) {
        eprintln!("upgrading from {}", version.display());
        upgrade_from(programs::released(&version, "kvnode"), frozen::feature_level(&version)).await;
    }
}

async fn upgrade_from(old: PathBuf, level: u32) {
    let mut cluster = Cluster::prepare(ClusterOptions { shards: 4, ..ClusterOptions::default() });
    for id in cluster.ids() {
        cluster.set_binary(id, Some(old.clone()));
    }
    cluster.start_all().await;
    let placed = replicas(&cluster).await;
    let endpoints = cluster.ids().into_iter().map(|id| cluster.endpoint(id)).collect();
    // Native clients alone: they see each of their requests through.
    let clients = vec![ClientKind::Pipeline, ClientKind::Unary];
    let load = LoadConfig { clients, timeout: TIMEOUT, ..LoadConfig::new(Workload::Register, 1) };
    let history = cluster.directory().join("history");
    let work = Workers::start(endpoints, load, &Header::new("upgrade"), &history);
    let work = work.expect("the history can be written");
    // Node 3 is old until the end, so the way back stays open for the others.
    let (new, old): (Option<PathBuf>, _) = (None, Some(old));
    let steps = [(1, &new), (2, &new), (1, &old), (2, &old), (1, &new), (2, &new), (3, &new)];
    for (id, program) in steps {
        let answered = work.tally().answered;
        until_async("operations continue", TIMEOUT, || async {
            (work.tally().answered >= answered + BETWEEN).then_some(())
        })
        .await;
        if level < KEYSPACE_LEVEL {
            keyspaces::check_not_offered(&cluster).await;
        }
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
        cluster.set_binary(id, program.clone());
        cluster.start_node(id);
        cluster.wait_ready().await;
    }
    wait_version(&cluster, FEATURE_LEVEL).await;
    assert_eq!(replicas(&cluster).await, placed, "the upgrade moved a replica");
    keyspaces::add_keyspace(&cluster).await;
    let recorded = work.finish().await.expect("the history can be read");
    let report = check_history(&recorded.history, &Options::default());
    assert_eq!((report.verdict, &recorded.violations[..]), (Verdict::Valid, &[][..]), "{report}");
    assert_eq!((report.counts.failed, report.counts.unknown), (0, 0), "{report}");
    cluster.wait_converged().await;
}

/// With more nodes than replicas, the scheduler has somewhere to move them.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_upgrade_of_five_nodes_moves_no_replica() {
    let release = frozen::last();
    let mut cluster = Cluster::prepare(ClusterOptions::of(5, 5, &[]));
    for id in cluster.ids() {
        cluster.set_binary(id, Some(programs::released(&release, "kvnode")));
    }
    cluster.start_all().await;
    let placed = replicas(&cluster).await;
    for id in cluster.ids() {
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
        cluster.set_binary(id, None);
        cluster.start_all().await;
        fill(&cluster.client(), &format!("n{id}"), 20).await;
    }
    wait_version(&cluster, FEATURE_LEVEL).await;
    cluster.settle().await.expect("the scheduler comes to rest");
    assert_eq!(replicas(&cluster).await, placed);
    check(&cluster.client(), "n1", 20).await;
}

/// The old node stops its replicas at the first command that it cannot read, so that they are equal
/// at the end shows that there was none.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_cluster_version_waits_for_the_last_old_node_and_then_keeps_it_out() {
    let mut cluster = Cluster::prepare(ClusterOptions { shards: 2, ..ClusterOptions::default() });
    let old = ["--feature-level", "1"];
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.start_node_with(3, &old);
    cluster.wait_ready().await;
    wait_version(&cluster, 1).await;
    fill(&cluster.client(), "while-one-is-old", 40).await;
    cluster.wait_converged().await;

    assert_eq!(cluster.stop(3), Exit::Code(0));
    fill(&cluster.client(), "while-it-is-away", 10).await;
    assert_eq!(cluster_version(&cluster).await, Some(1), "it may come back as it was");
    cluster.start_node(3);
    cluster.wait_ready().await;
    wait_version(&cluster, FEATURE_LEVEL).await;
    fill(&cluster.client(), "upgraded", 40).await;
    cluster.wait_converged().await;

    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.start_node_with(3, &old);
    assert_eq!(cluster.wait_exit_within(3, TIMEOUT), Exit::Code(12));
    let log = cluster.log(3);
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains(&format!("the cluster has version {FEATURE_LEVEL}, but")), "{last}");
    cluster.start_node(3);
    cluster.wait_ready().await;
    check(&cluster.client(), "while-one-is-old", 40).await;
    check(&cluster.client(), "upgraded", 40).await;
}
