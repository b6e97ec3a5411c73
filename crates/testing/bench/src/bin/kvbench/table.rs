//! `kvbench table`: the full benchmark suite.
//!
//! | Module | Purpose |
//! |---|---|
//! | `scenarios` | The measurements to run on each entrant |
//! | `failover` | The write outage after a leader is killed |
//! | `rows` | Which readings are compared |
//! | `summary` | The table of medians and ratios |
//! | `curves` | Throughput and latency by number of clients |

mod curves;
pub(super) mod failover;
mod rows;
mod scenarios;
mod summary;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::cluster::{ClusterSetup, StoreKind, version};
use super::error::KvbenchError;
use super::trial::TrialConfig;
pub(super) use curves::plot;
pub(super) use scenarios::Scenario;
pub(super) use summary::Summary;

/// The value size in bytes, unless a scenario overrides it.
pub(super) const VALUE_SIZE: usize = 256;

/// A store and configuration to measure.
#[derive(Clone, Debug)]
pub(super) struct Entrant {
    /// The display name.
    pub(super) name: String,
    pub(super) kind: StoreKind,
    pub(super) setup: ClusterSetup,
}

#[cfg(test)]
impl Entrant {
    /// Creates an entrant that is never started.
    fn named(name: &str, kind: StoreKind) -> Entrant {
        Entrant { name: name.to_owned(), kind, setup: ClusterSetup::default() }
    }
}

/// The measurements from one round, by name.
pub(super) type Readings = BTreeMap<String, f64>;

/// Returns the name of the reading that counts the errors of a rate.
fn errors_of(rate: &str) -> String {
    format!("{rate} errors")
}

/// The readings of all entrants and rounds.
#[derive(Debug, Default)]
pub(super) struct SuiteResults {
    /// Keyed by entrant index and round.
    readings: BTreeMap<(usize, u32), Readings>,
}

impl SuiteResults {
    /// Returns an entrant's readings named `name`, by round.
    fn by_round(&self, entrant: usize, name: &str) -> BTreeMap<u32, f64> {
        let mine = self.readings.iter().filter(|((who, _), _)| *who == entrant);
        mine.filter_map(|((_, round), results)| Some((*round, *results.get(name)?))).collect()
    }

    fn add(&mut self, entrant: usize, round: u32, readings: Readings) {
        self.readings.entry((entrant, round)).or_default().extend(readings);
    }
}

/// The sizes and durations that the scenarios use.
#[derive(Clone, Debug)]
pub(super) struct Scale {
    /// The number of rounds for short scenarios.
    pub(super) rounds: u32,
    /// The default trial parameters.
    pub(super) config: TrialConfig,
    /// The number of keys in the `cache` scenario.
    pub(super) uncached_keys: u64,
    /// The number and length of the trials in the `age` scenario.
    pub(super) minutes: (u32, Duration),
    /// The number of puts after which disk usage is measured.
    pub(super) overwritten: u64,
    /// How many leaders are killed.
    pub(super) kills: u32,
    /// How long an idle cluster is measured.
    pub(super) idle: Duration,
}

impl Scale {
    /// The scale for real measurements.
    pub(super) fn full(rounds: u32) -> Scale {
        let (warm_up, duration) = (Duration::from_secs(1), Duration::from_secs(4));
        Scale {
            rounds,
            config: TrialConfig {
                keys: 100_000,
                value_size: VALUE_SIZE,
                warm_up,
                duration,
                ..TrialConfig::default()
            },
            uncached_keys: 360_000,
            minutes: (10, Duration::from_secs(60)),
            overwritten: 2_000_000,
            kills: 20,
            idle: Duration::from_secs(30),
        }
    }

    /// The scale for a smoke test.
    pub(super) fn short() -> Scale {
        let (warm_up, duration) = (Duration::from_millis(50), Duration::from_millis(300));
        Scale {
            rounds: 1,
            config: TrialConfig {
                keys: 2_000,
                value_size: VALUE_SIZE,
                warm_up,
                duration,
                ..TrialConfig::default()
            },
            uncached_keys: 1_000,
            minutes: (2, Duration::from_millis(500)),
            overwritten: 100,
            kills: 1,
            idle: Duration::from_millis(500),
        }
    }
}

/// Returns the entrants: Quorate, each etcd binary, and the no-op servers.
///
/// # Errors
/// An etcd binary does not report its version.
pub(super) fn entrants(
    setup: &ClusterSetup,
    etcds: &[PathBuf],
) -> Result<Vec<Entrant>, KvbenchError> {
    let kind = StoreKind::Quorate;
    let ours = [Entrant { name: kind.name().to_owned(), kind, setup: setup.clone() }];
    let theirs = etcds.iter().map(|etcd| {
        let version = version(etcd, "--version")?;
        let number = version.rsplit(' ').next().unwrap_or_default();
        let setup = ClusterSetup { etcd: Some(etcd.clone()), ..setup.clone() };
        Ok(Entrant { name: format!("etcd {number}"), kind: StoreKind::Etcd, setup })
    });
    let setup = ClusterSetup { etcd: None, ..setup.clone() };
    let noop = Entrant { name: StoreKind::Noop.name().to_owned(), kind: StoreKind::Noop, setup };
    ours.into_iter().map(Ok).chain(theirs).chain([Ok(noop)]).collect()
}

/// Runs each scenario on the entrants that it applies to, printing progress to standard error.
///
/// # Errors
/// A cluster does not start, or a trial fails.
pub(super) async fn run(
    scenarios: &[Scenario],
    scale: &Scale,
    entrants: &[Entrant],
) -> Result<SuiteResults, KvbenchError> {
    let mut results = SuiteResults::default();
    for scenario in scenarios {
        let rounds = if scenario.is_long() { 1 } else { scale.rounds };
        for round in 1..=rounds {
            // Alternate the order, to cancel out drift in the machine's speed.
            let mut order: Vec<usize> = (0..entrants.len()).collect();
            if round % 2 == 0 {
                order.reverse();
            }
            for at in order {
                let entrant = &entrants[at];
                if scenario.applies_to(entrant.kind) {
                    eprintln!("{scenario}: round {round} of {rounds}: {}", entrant.name);
                    results.add(at, round, scenario.run(entrant, scale).await?);
                }
            }
        }
    }
    Ok(results)
}
