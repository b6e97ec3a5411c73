//! Simulates the control plane of a cluster with default settings for up to several days, and
//! judges the result that its users see.
//!
//! The observer, the planner and the choice of splits and merges are the real code. They see only
//! counters with the noise of random arrivals. The rest is modelled:
//!
//! | Module | Models |
//! |---|---|
//! | `workload` | The keys of a keyspace, with their sizes and requests |
//! | `cluster` | The nodes, which serve requests, copy replicas and fill their disks |
//! | `controller` | The scheduler's rounds, and the leaders' searches for boundaries |
//!
//! The simulator in the crate `node` checks the safety of the same changes under faults.

mod cluster;
mod controller;
mod load;
mod size;
mod workload;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// In seconds.
const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
