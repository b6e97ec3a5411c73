//! `kvbench table`: the full benchmark suite.
//!
//! | Module | Purpose |
//! |---|---|
//! | `scenarios` | The measurements to run on each entrant |
//! | `failover` | The write outage after a leader is killed |
//! | `rows` | Which readings are compared |
//! | `summary` | The table of medians and ratios |
//! | `plot` | Throughput and latency by number of clients |

mod chapters;
mod plot;
mod rows;
mod sheet;
mod silence;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::cluster::{Kind, Setup, version};
use super::fatal::Fatal;
use super::slice::Shape;
pub(super) use chapters::Chapter;
pub(super) use plot::plot;
pub(super) use sheet::Sheet;

/// The value size in bytes, unless a scenario overrides it.
pub(super) const VALUE_SIZE: usize = 256;

/// A store and configuration to measure.
#[derive(Clone, Debug)]
pub(super) struct Entrant {
    /// The display name.
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) setup: Setup,
}

#[cfg(test)]
impl Entrant {
    /// Creates an entrant that is never started.
    fn named(name: &str, kind: Kind) -> Entrant {
        Entrant { name: name.to_owned(), kind, setup: Setup::default() }
    }
}

/// The measurements from one round, by name.
pub(super) type Readings = BTreeMap<String, f64>;

/// The readings of all entrants and rounds.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// Keyed by entrant index and round.
    by: BTreeMap<(usize, u32), Readings>,
}

impl Found {
    /// Returns an entrant's readings named `name`, by round.
    fn of(&self, entrant: usize, name: &str) -> BTreeMap<u32, f64> {
        let mine = self.by.iter().filter(|((who, _), _)| *who == entrant);
        mine.filter_map(|((_, round), found)| Some((*round, *found.get(name)?))).collect()
    }

    fn add(&mut self, entrant: usize, round: u32, readings: Readings) {
        self.by.entry((entrant, round)).or_default().extend(readings);
    }
}

/// The sizes and durations that the scenarios use.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    /// The number of rounds for short scenarios.
    pub(super) rounds: u32,
    /// The default trial parameters.
    pub(super) shape: Shape,
    /// The number of keys in the `size` scenario.
    pub(super) many_keys: u64,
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

impl Extent {
    /// The scale for real measurements.
    pub(super) fn full(rounds: u32) -> Extent {
        let (warm_up, duration) = (Duration::from_secs(1), Duration::from_secs(4));
        Extent {
            rounds,
            shape: Shape { keys: 100_000, value_size: VALUE_SIZE, warm_up, duration },
            many_keys: 1_000_000,
            uncached_keys: 360_000,
            minutes: (10, Duration::from_secs(60)),
            overwritten: 2_000_000,
            kills: 20,
            idle: Duration::from_secs(30),
        }
    }

    /// The scale for a smoke test.
    pub(super) fn short() -> Extent {
        let (warm_up, duration) = (Duration::from_millis(50), Duration::from_millis(300));
        Extent {
            rounds: 1,
            shape: Shape { keys: 2_000, value_size: VALUE_SIZE, warm_up, duration },
            many_keys: 4_000,
            uncached_keys: 1_000,
            minutes: (2, Duration::from_millis(500)),
            overwritten: 100,
            kills: 1,
            idle: Duration::from_millis(500),
        }
    }
}

/// Returns the entrants: Quorate with each log store, each etcd binary, and the no-op servers.
///
/// # Errors
/// An etcd binary does not report its version.
pub(super) fn entrants(setup: &Setup, etcds: &[PathBuf]) -> Result<Vec<Entrant>, Fatal> {
    let ours = ["sled", "file"].map(|store| {
        let setup = Setup { log_store: Some(store.to_owned()), ..setup.clone() };
        Entrant { name: format!("log in {store}"), kind: Kind::Quorate, setup }
    });
    let theirs = etcds.iter().map(|etcd| {
        let version = version(etcd, "--version")?;
        let number = version.rsplit(' ').next().unwrap_or_default();
        let setup = Setup { etcd: Some(etcd.clone()), ..setup.clone() };
        Ok(Entrant { name: format!("etcd {number}"), kind: Kind::Etcd, setup })
    });
    let setup = Setup { etcd: None, ..setup.clone() };
    let noop = Entrant { name: Kind::Noop.name().to_owned(), kind: Kind::Noop, setup };
    ours.into_iter().map(Ok).chain(theirs).chain([Ok(noop)]).collect()
}

/// Runs each scenario on the entrants that it applies to, printing progress to standard error.
///
/// # Errors
/// A cluster does not start, or a trial fails.
pub(super) async fn run(
    chapters: &[Chapter],
    extent: &Extent,
    entrants: &[Entrant],
) -> Result<Found, Fatal> {
    let mut found = Found::default();
    for chapter in chapters {
        let rounds = if chapter.is_long() { 1 } else { extent.rounds };
        for round in 1..=rounds {
            // Alternate the order, to cancel out drift in the machine's speed.
            let mut order: Vec<usize> = (0..entrants.len()).collect();
            if round % 2 == 0 {
                order.reverse();
            }
            for at in order {
                let entrant = &entrants[at];
                if chapter.is_of(entrant.kind) {
                    eprintln!("{chapter}: round {round} of {rounds}: {}", entrant.name);
                    found.add(at, round, chapter.visit(entrant, extent).await?);
                }
            }
        }
    }
    Ok(found)
}
