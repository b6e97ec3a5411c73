//! Shared support for the system tests: clusters, prerequisites, fixtures and raw clients.

pub mod files;
pub mod frozen;
pub mod named;
pub mod needs;
pub mod programs;
pub mod python;
pub mod raw;
pub mod runs;
pub mod stepper;

pub use quorate_harness::seed::from_env as seed;
pub use quorate_harness::{Cluster, ClusterOptions, Exit, Network};
pub use quorate_harness::{binaries, cluster, disks, logs, slow_disk};
pub use quorate_testkit::{http, ports, process, slots, wait, watched};
pub use wait::{until, until_async};
pub use watched::WatchedProcess;

// Only their features matter; see Cargo.toml.
use {regex_syntax as _, serde as _};
