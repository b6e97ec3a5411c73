//! What the whole-system tests share: the clusters of `quorate-harness`, and what a test needs
//! beyond a plain user.

pub mod files;
pub mod frozen;
pub mod named;
pub mod needs;
pub mod programs;
pub mod python;
pub mod raw;
pub mod watched;

pub use quorate_harness::{Cluster, ClusterOptions, Exit, Network};
pub use quorate_harness::{binaries, cluster, disks, logs, ports, slow_disk, wait};
pub use wait::{until, until_async};
pub use watched::Watched;

/// Returns the seed of randomized tests: `QUORATE_SEED`, which the full tier sets, or a constant.
///
/// # Panics
/// If the variable is not a number.
#[must_use]
pub fn seed() -> u64 {
    let Ok(text) = std::env::var("QUORATE_SEED") else { return 1 };
    text.parse().unwrap_or_else(|_| panic!("QUORATE_SEED must be a number, not {text:?}"))
}
