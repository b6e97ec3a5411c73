//! Jepsen-style tests: clients run workloads under faults, and a checker verifies their history.
//! Kills at specific moments are in the suite `kills`.

use std::time::Duration;

use quorate_checker::crdt::CrdtKind;
use quorate_checker::{Ack, Verdict};
use quorate_harness::faults::{FaultKind, distribute};
use quorate_harness::keyspace::Keyspace;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Plan, run};
use quorate_harness::workload::Workload;
use quorate_proto::v1::Partitioner;
use quorate_tests::needs::{Need, met};
use quorate_tests::runs::concurrently;
use quorate_tests::{Network, frozen, programs, seed, slots};
use rand::SeedableRng;
use rand::rngs::StdRng;

/// Plans a run that injects each fault once.
pub fn plan(workload: Workload, faults: Vec<FaultKind>) -> Plan {
    let nodes = if faults.iter().any(|kind| kind.needs_five_nodes()) { 5 } else { 3 };
    let release = faults.contains(&FaultKind::Upgrade).then(frozen::last);
    let older = release.map(|version| programs::released(&version, "kvnode"));
    Plan { time: Duration::ZERO, nodes, older, ..Plan::new(workload, faults, seed()) }
}

/// Returns the command and the report of a run that is not valid.
async fn failure(plan: Plan) -> Option<String> {
    let directory = tempfile::tempdir().expect("a directory for the history");
    eprintln!("{}", plan.command());
    let outcome = run(&plan, directory.path(), &Progress::new()).await;
    let report = outcome.expect("the history can be written").report;
    (report.verdict != Verdict::Valid).then(|| format!("{}\n{report}", plan.command()))
}

pub async fn assert_all_valid(plans: impl IntoIterator<Item = Plan>) {
    let failures = concurrently(plans.into_iter().map(failure)).await;
    let failures: Vec<String> = failures.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn registers_stay_linearizable_through_kills_and_partitions() {
    let faults = vec![FaultKind::KillLeader, FaultKind::KillAll, FaultKind::PartitionLeader];
    let plan = Plan { processes: 9, defaults: true, ..plan(Workload::Register, faults) };
    if let Some(failure) = failure(plan).await {
        panic!("{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn transactions_and_counters_survive_partitions_and_resets() {
    for (workload, faults) in [
        (Workload::Append, vec![FaultKind::PartitionOne, FaultKind::KillLeader]),
        (Workload::Counter, vec![FaultKind::PartitionClients, FaultKind::Resets]),
    ] {
        if let Some(failure) = failure(plan(workload, faults)).await {
            panic!("{failure}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_workload_and_every_fault_runs() {
    // The others are below, in the suites `kills` and `security`, and in the tests of kvharness.
    let mut kinds = FaultKind::ALL.to_vec();
    kinds.retain(|kind| !kind.name().starts_with("kill-in") && *kind != FaultKind::Rotate);
    kinds.retain(|kind| kind.is_supported_by(Network::Proxies) && kind.crash_point().is_none());
    kinds.retain(|kind| kind.suits(Workload::Register) && *kind != FaultKind::Recover);
    kinds.retain(|kind| !kind.is_gray());
    for (need, dependent) in [
        (Need::ControlGroups, &[FaultKind::Memory, FaultKind::Cpu][..]),
        (Need::LoopMount, &[FaultKind::DiskFull]),
        (Need::Fuse, &[FaultKind::DiskSlow]),
    ] {
        if !met(&format!("the faults {dependent:?}"), need) {
            kinds.retain(|kind| !dependent.contains(kind));
        }
    }
    // The tests below run the workloads that an older release does not support.
    let mut workloads = Workload::ALL.to_vec();
    workloads.retain(|workload| workload.partitioner().is_none() && !workload.crosses_shards());
    let each = kinds.len().div_ceil(workloads.len());
    let faults = distribute(&kinds, workloads.len(), each, &mut StdRng::seed_from_u64(seed()));
    let runs = workloads.into_iter().zip(faults);
    assert_all_valid(runs.map(|(workload, faults)| plan(workload, faults))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_partitioner_and_ack_level_survives_failovers_and_resharding() {
    let faults =
        [FaultKind::KillLeader, FaultKind::PartitionLeader, FaultKind::Split, FaultKind::Merge];
    let runs = [
        (Workload::Scan, Partitioner::Range, 1, Ack::Quorum),
        (Workload::Register, Partitioner::List, 0, Ack::All),
        (Workload::Set, Partitioner::Hash, 0, Ack::Leader),
        (Workload::Stream, Partitioner::RoundRobin, 1, Ack::Quorum),
    ];
    let plans = runs.map(|(workload, partitioner, readers, ack)| {
        let keyspace = Some(Keyspace { readers, ..Keyspace::new(partitioner) });
        Plan { keyspace, ack, processes: 12, ..plan(workload, faults.to_vec()) }
    });
    assert_all_valid(plans).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn crdts_stay_writable_in_partitions_and_survive_wipes_and_repair() {
    let runs = [
        (CrdtKind::Set, vec![FaultKind::Repair]),
        (CrdtKind::Bounded, vec![FaultKind::PartitionRestart, FaultKind::Wipe]),
    ];
    let plans = runs.map(|(kind, faults)| plan(Workload::Crdt(kind), faults));
    assert_all_valid(plans.map(|plan| Plan { processes: 12, shards: 2, ..plan })).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn recovered_shards_stay_correct_when_their_lost_nodes_return() {
    let plans = [Workload::Register, Workload::Bank].map(|it| plan(it, vec![FaultKind::Recover]));
    assert_all_valid(plans.map(|plan| Plan { processes: 12, ..plan })).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn crdts_lose_no_update_to_nodes_that_return_retired_or_rolled_back() {
    let runs = [(CrdtKind::Set, FaultKind::Recover), (CrdtKind::Bounded, FaultKind::Rollback)];
    let plans = runs.map(|(kind, fault)| plan(Workload::Crdt(kind), vec![fault]));
    assert_all_valid(plans.map(|plan| Plan { processes: 12, shards: 2, ..plan })).await;
}

/// Runs each gray fault once. Requests have a deadline, so no other cluster may run meanwhile.
async fn assert_serves_through_gray_faults(plan: Plan) {
    if !met("the gray faults", Need::Fuse) || !met("the gray faults", Need::ControlGroups) {
        return;
    }
    slots::run_alone();
    let mut faults = FaultKind::named("gray").expect("the gray faults");
    faults.retain(|kind| kind.is_supported_by(plan.network));
    if let Some(failure) = failure(Plan { faults, processes: 6, defaults: true, ..plan }).await {
        panic!("{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn three_nodes_serve_both_apis_through_gray_faults() {
    let plan = Plan { keyspace: Some(Keyspace::ETCD), ..plan(Workload::Register, Vec::new()) };
    Box::pin(assert_serves_through_gray_faults(plan)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn five_nodes_serve_all_shards_through_gray_faults() {
    let plan = Plan { nodes: 5, shards: 8, ..plan(Workload::Bank, Vec::new()) };
    Box::pin(assert_serves_through_gray_faults(plan)).await;
}

/// Plans a run on nodes that have crash points.
fn with_crashes(workload: Workload, faults: Vec<FaultKind>) -> Plan {
    Plan { program: Some(programs::seeded()), processes: 12, ..plan(workload, faults) }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn transfers_stay_atomic_when_their_coordinator_crashes_after_deciding() {
    assert_all_valid([with_crashes(Workload::Bank, vec![FaultKind::CrashDecided])]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_coordinator_can_crash_at_every_step() {
    let crashes = FaultKind::named("crash").expect("the crashes");
    let workloads = [Workload::Bank, Workload::ListAppend];
    assert_all_valid(workloads.map(|workload| with_crashes(workload, crashes.clone()))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn transactions_across_shards_survive_failovers_wrong_clocks_and_resharding() {
    use FaultKind::{Clock, KillAll, Merge, PartitionLeader, PauseLeader, Split};
    let runs = [
        (Workload::ListAppend, Partitioner::Hash),
        (Workload::Bank, Partitioner::Range),
        (Workload::ListAppend, Partitioner::List),
    ];
    let plans = runs.map(|(workload, partitioner)| {
        let faults = vec![KillAll, PauseLeader, PartitionLeader, Clock, Split, Merge];
        Plan { keyspace: Some(Keyspace::new(partitioner)), processes: 12, ..plan(workload, faults) }
    });
    assert_all_valid(plans).await;
}
