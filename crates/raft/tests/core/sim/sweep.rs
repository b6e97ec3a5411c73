//! Runs many seeds in parallel and collects statistics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_bugs::Bugs;

use super::plan::Plan;
use super::shrink::{shrink, try_to_play};
use super::situations::Tally;

/// How long a failing plan is made shorter.
const SHRINKING: Duration = Duration::from_secs(30);

/// Which seeds to simulate.
#[derive(Clone, Copy, Debug)]
pub struct Seeds {
    pub first: u64,
    pub count: u64,
    /// When to stop although there are more.
    pub time: Duration,
    pub threads: u64,
}

/// What was simulated.
#[derive(Default)]
pub struct SweepStats {
    pub seeds: u64,
    pub tally: Tally,
    /// How long each seed took, in microseconds.
    took: Vec<u64>,
}

impl SweepStats {
    fn merge(&mut self, other: SweepStats) {
        self.seeds += other.seeds;
        self.tally.merge(&other.tally);
        self.took.extend(other.took);
    }

    /// The median time of a seed, in milliseconds.
    pub fn median_ms(&mut self) -> f64 {
        self.took.sort_unstable();
        self.took.get(self.took.len() / 2).map_or(0.0, |&took| took as f64 / 1_000.0)
    }
}

/// Simulates these seeds.
///
/// # Panics
/// When one fails: with its number, and the shortest plan that fails in the same way.
pub fn sweep(seeds: Seeds) -> SweepStats {
    let (next, failed) = (AtomicU64::new(0), AtomicBool::new(false));
    let end = Instant::now() + seeds.time;
    let total = Mutex::new(SweepStats::default());
    let work = || {
        let mut stats = SweepStats::default();
        while Instant::now() < end && !failed.load(Ordering::Relaxed) {
            let at = next.fetch_add(1, Ordering::Relaxed);
            if at >= seeds.count {
                break;
            }
            let begun = Instant::now();
            let plan = Plan::of(seeds.first + at);
            let outcome = try_to_play(&plan, Bugs::default()).unwrap_or_else(|failure| {
                failed.store(true, Ordering::Relaxed);
                report(&plan, &failure)
            });
            stats.took.push(begun.elapsed().as_micros() as u64);
            stats.seeds += 1;
            stats.tally.merge(&outcome.tally);
        }
        total.lock().unwrap_or_else(PoisonError::into_inner).merge(stats);
    };
    std::thread::scope(|scope| {
        (1..seeds.threads).for_each(|_| drop(scope.spawn(work)));
        work();
    });
    total.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Says how to see the failure again.
fn report(plan: &Plan, failure: &str) -> ! {
    let seed = plan.seed;
    let shortest = shrink(plan, failure, Bugs::default(), SHRINKING);
    panic!(
        "seed {seed} fails: {failure}\n\
         Again with QUORATE_SIM_SEED={seed} cargo test -p quorate-raft --test core one_seed\n\
         The shortest plan that fails in this way, to be kept in tests/plans:\n{shortest}"
    );
}
