//! Tests over loopback. Each node has its own runtime, and dropping it simulates a kill.

mod caller;
mod corpus;
mod fake_peer;
mod links;
mod moves;
mod partitions;
mod processes;
mod refusals;
mod snapshots;
mod strangers;
mod support;
