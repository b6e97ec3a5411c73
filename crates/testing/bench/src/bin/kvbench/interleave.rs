//! Interleaves load across Quorate clusters, to compare them on a noisy machine.
//!
//! A shared machine's speed varies within seconds, by more than the clusters differ. All clusters
//! therefore keep running while the load switches between them several times a second. Idle or
//! deferred work, such as a checkpoint, may fall into another cluster's turn, so this method cannot
//! compare such work and does not suit etcd.

use std::time::Duration;

use serde::Serialize;

use super::error::KvbenchError;
use super::testbed::{ClientKind, Testbed};
use super::trial::{TrialConfig, TrialResult, Workload};

/// The measured length of a turn.
const TURN: Duration = Duration::from_millis(200);
/// Excludes the burst at the start of a turn, when all clients send at once.
const TURN_WARM_UP: Duration = Duration::from_millis(30);

/// Results averaged over several turns.
#[derive(Debug, Serialize)]
pub(super) struct Mean {
    pub(super) per_second: f64,
    pub(super) failed: u64,
    pub(super) server_cpu_us: f64,
}

impl Mean {
    /// Computes the means from totals, because one turn's CPU time is only a few clock ticks.
    pub(super) fn of(turns: &[TrialResult]) -> Mean {
        let sum = |of: fn(&TrialResult) -> f64| turns.iter().map(of).sum::<f64>();
        let operations = sum(|turn| turn.operations as f64);
        Mean {
            per_second: operations / sum(|turn| turn.seconds),
            failed: turns.iter().map(|turn| turn.failed).sum(),
            server_cpu_us: sum(|turn| turn.server_cpu_us * turn.operations as f64) / operations,
        }
    }
}

/// Warms up each cluster, then alternates the load until each has been measured for the configured
/// duration. Returns the results of each cluster's turns, in input order.
///
/// # Errors
/// No operation of a turn succeeds, or a server exits.
pub(super) async fn run(
    testbeds: &mut [Testbed],
    client_kind: ClientKind,
    workload: Workload,
    clients: u32,
    config: &TrialConfig,
) -> Result<Vec<Vec<TrialResult>>, KvbenchError> {
    let mut turn = TrialConfig { duration: TURN, ..config.clone() };
    for testbed in testbeds.iter_mut() {
        testbed.measure(client_kind, workload, clients, &turn).await?;
    }
    turn.warm_up = TURN_WARM_UP;
    let mut all = vec![Vec::new(); testbeds.len()];
    for _ in 0..config.duration.div_duration_f64(TURN).ceil() as usize {
        for (testbed, turns) in testbeds.iter_mut().zip(&mut all) {
            let (trial, result) = testbed.trial(client_kind, workload, clients, &turn).await?;
            if let Some(why) = &result.first_failure {
                eprintln!("{trial}: {} errors, the first: {why}", result.failed);
            }
            turns.push(result);
        }
    }
    Ok(all)
}
