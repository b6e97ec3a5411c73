//! Checked load on every kind of keyspace while the nodes of a release are upgraded.

#![cfg(feature = "full")]

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_checker::Ack;
use quorate_checker::coordination::Subject;
use quorate_harness::faults::FaultKind;
use quorate_harness::keyspace::Keyspace;
use quorate_harness::run::Plan;
use quorate_harness::workload::Workload;
use quorate_proto::v1::Partitioner;
use quorate_proto::version::FEATURE_LEVEL;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen, programs, until_async};

use super::wait_version;
use crate::cluster::membership::kvctl;
use crate::jepsen::{assert_all_valid, plan};

/// The upgrade includes a rollback. The restart follows it, and so reads the new formats.
fn upgrade(workload: Workload) -> Plan {
    let faults = vec![FaultKind::Upgrade, FaultKind::Restart];
    Plan { processes: 12, ..plan(workload, faults) }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_keyspace_is_upgraded_under_load() {
    let [hash, range, list] =
        [Partitioner::Hash, Partitioner::Range, Partitioner::List].map(Keyspace::new);
    let runs = [
        (Workload::Set, hash, Ack::Leader),
        (Workload::Register, list, Ack::All),
        (Workload::Receipts, Keyspace { readers: 1, ..range }, Ack::Quorum),
        (Workload::Bank, range, Ack::Quorum),
        (Workload::Register, Keyspace::ETCD, Ack::Quorum),
        (Workload::Coordination(Subject::Watch), Keyspace::ETCD, Ack::Quorum),
    ];
    let plans =
        runs.map(|(it, keyspace, ack)| Plan { keyspace: Some(keyspace), ack, ..upgrade(it) });
    // Appends, CRDTs, watches, snapshots and locks bring their own keyspaces.
    let others = Workload::ALL.into_iter().filter(|it| it.partitioner().is_some());
    assert_all_valid(plans.into_iter().chain(others.map(upgrade))).await;
}

/// The harness has no workload for maps.
#[tokio::test(flavor = "multi_thread")]
async fn a_crdt_map_is_upgraded_under_load() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    for id in cluster.ids() {
        cluster.set_binary(id, Some(programs::released(&frozen::last(), "kvnode")));
    }
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create map --type map --shards 1", 0);
    let map = cluster.client().crdt("map");
    let acknowledged = Arc::new(Mutex::new(Vec::<(u64, String)>::new()));
    let writers = [1, 2, 3].map(|node: u64| {
        let (map, acknowledged) = (map.pinned(node), acknowledged.clone());
        tokio::spawn(async move {
            let mut pace = tokio::time::interval(Duration::from_millis(50));
            for number in 0..u64::MAX {
                pace.tick().await;
                let field = format!("{node}-{number}");
                if map.put_field("key", field.clone(), field.clone()).await.is_ok() {
                    acknowledged.lock().push((node, field));
                }
            }
        })
    });
    let writes_continue = async |node: u64| {
        let count = || acknowledged.lock().iter().filter(|it| it.0 == node).count();
        let enough = count() + 20;
        until_async("writes continue", TIMEOUT, || async { (count() >= enough).then_some(()) })
            .await;
    };
    for id in cluster.ids() {
        writes_continue(id).await;
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
        cluster.set_binary(id, None);
        cluster.start_all().await;
        writes_continue(id).await;
    }
    wait_version(&cluster, FEATURE_LEVEL).await;
    writes_continue(1).await;
    writers.iter().for_each(|writer| writer.abort());
    let fields = acknowledged.lock().clone();
    for id in cluster.ids() {
        let entries = map.pinned(id).get("key").exact().timeout(TIMEOUT).entries().await.unwrap();
        for (_, field) in &fields {
            let entry = entries.iter().find(|it| it.member == field.as_str());
            assert!(entry.is_some_and(|it| it.values == [field.as_str()]), "n{id} lacks {field}");
        }
    }
}
