//! Fault-injection tests for Quorate: clusters of real processes, faults, workloads, verdicts.
//!
//! [`run`](run::run) carries out a [`Plan`](run::Plan): it starts a [`Cluster`], lets clients
//! [`Work`](work::Work) on it, installs [faults], and has `quorate-checker` decide whether
//! what the clients saw can be true. `kvharness` is the command line of it. The suites of `tests/`
//! use the same cluster.

pub mod binaries;
pub mod cases;
mod clients;
pub mod cluster;
pub mod containers;
pub mod disks;
pub mod faults;
mod link;
pub mod links;
pub mod logs;
pub mod namespaces;
pub mod probes;
mod programs;
pub mod progress;
pub mod prove;
pub mod run;
pub mod seed;
pub mod slow_disk;
mod sockets;
mod values;
pub mod wait;
pub mod work;
pub mod workload;

pub use clients::Way;
pub use cluster::{Cluster, ClusterOptions, Exit, Network};
pub use quorate_ports as ports;
