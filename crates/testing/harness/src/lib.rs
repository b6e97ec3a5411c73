//! A Jepsen-style fault-injection harness for Quorate.
//!
//! [`run`](run::run) executes a [`Plan`](run::Plan): it starts a [`Cluster`] of real processes,
//! drives it with [workers], injects [faults], and passes the history to `quorate-checker`.
//! `kvharness` is its command line, and the system tests use the same [`Cluster`].

pub mod binaries;
pub mod cases;
mod clients;
pub mod cluster;
mod command;
pub mod containers;
pub mod disks;
pub mod faults;
pub mod keyspace;
mod link;
pub mod links;
pub mod logs;
pub mod namespaces;
pub mod probes;
pub mod progress;
pub mod prove;
pub mod run;
pub mod seed;
pub mod slow_disk;
mod sockets;
pub mod transactions;
mod values;
pub mod workers;
pub mod workload;

pub use clients::ClientKind;
pub use cluster::{Cluster, ClusterOptions, Exit, Network};
pub use quorate_testkit::{ports, wait};
