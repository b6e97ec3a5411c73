//! Leases, locks and elections.

mod commands;
mod node;
mod workloads;
