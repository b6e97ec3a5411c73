//! Latencies and outages, measured alone and held to the figures of docs/sizing.md#known-costs.
//!
//! Other suites run the same scenarios beside other tests, with bounds that only detect a stall.

use std::time::Duration;

use quorate_harness::faults::FaultKind;
use quorate_harness::run::Plan;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Network, slots};

use crate::cluster::{clocks, membership};
use crate::durability::kills;
use crate::security::throttling;
use crate::transactions::recovery;

/// The default of `--election-min`.
const ELECTION_MIN: Duration = Duration::from_millis(600);
/// The longest outage that the manual gives for the replacement of a leader.
const FAILOVER_MAX: Duration = Duration::from_millis(3_100);
/// The longest pause that the manual gives for a split or merge.
const PAUSE_MAX: Duration = Duration::from_millis(1_200);

/// Takes the machine for the calling test. Returns false if the test must be skipped.
#[must_use]
pub fn begin() -> bool {
    let can_measure = met(std::thread::current().name().unwrap_or("timing"), Need::ReleaseBinaries);
    if can_measure {
        slots::run_alone();
    }
    can_measure
}

/// Prints the samples, and returns their median.
pub fn median<T: Copy + PartialOrd + std::fmt::Debug>(what: &str, mut samples: Vec<T>) -> T {
    println!("{what}: {samples:.2?}");
    samples.sort_by(|a, b| a.partial_cmp(b).expect("a number"));
    samples[samples.len() / 2]
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_killed_leader_is_replaced_without_an_election_timeout() {
    if !begin() {
        return;
    }
    // A proxy would accept the connections that a killed node refuses.
    let plan = Plan {
        defaults: true,
        network: Network::Direct,
        ..kills::plan(vec![FaultKind::KillLeader; 7])
    };
    let outages = kills::leader_outages(&plan, 2_000).await;
    assert!(outages.iter().all(|outage| *outage <= FAILOVER_MAX), "{outages:?}");
    assert!(median("outages", outages) < ELECTION_MIN);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn changes_of_members_and_shards_pause_writes_only_briefly() {
    if !begin() {
        return;
    }
    let (pause, failed, all) = membership::grow_and_shrink_under_load().await;
    assert!(pause <= PAUSE_MAX, "{pause:?}");
    // The scenario kills a node, which fails the writes that are in flight to it.
    assert!(failed * 100 < all, "{failed} of {all} puts failed");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_user_at_ten_times_its_limit_gets_its_rate_and_stalls_no_other() {
    if !begin() {
        return;
    }
    let floods = throttling::assert_throttled(&throttling::IDLE_FLOODER, 200, 7).await;
    let sent = floods.iter().map(|it| it.sent_per_second);
    assert!(median("puts sent per second", sent.collect()) >= 0.9 * 2_000.0);
    assert!(floods.iter().all(|it| it.served_per_second >= 0.9 * 200.0), "{floods:?}");
    let slowdowns = floods.iter().map(|it| it.p99_beside.div_duration_f64(it.p99_alone));
    // Both bounds are above the medians in the manual, because the rounds vary.
    assert!(median("p99 beside the flood / alone", slowdowns.collect()) < 3.0);
    // That includes the permitted puts, whose commits share the cores with the gets.
    let by_excess = floods.iter().map(|it| it.p99_beside.div_duration_f64(it.p99_at_limit));
    assert!(median("p99 beside the flood / at the limit", by_excess.collect()) < 2.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn session_writes_keep_their_rate_through_every_node_whatever_one_clock_shows() {
    if !begin() {
        return;
    }
    let baseline = clocks::start_with_correct_clocks().await;
    for offset in clocks::OFFSETS_MS {
        let slowdown = clocks::slowdown_of_session_writes(&baseline, offset).await;
        assert!(slowdown < 1.5, "{offset} ms off: {slowdown:.2} times as slow");
    }
}

/// Only the test build has crash points, so this measures debug binaries.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_keys_of_a_dead_coordinator_are_free_after_one_failover() {
    slots::run_alone();
    recovery::assert_keys_are_freed(FAILOVER_MAX).await;
}
