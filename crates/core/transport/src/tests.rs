//! Tests over loopback. Each node has its own runtime, and dropping it simulates a kill.

mod address_change;
mod answers;
mod authentication;
mod caller;
mod corpus;
mod fake_peer;
mod fencing;
mod links;
mod partitions;
mod refusals;
mod scale;
mod snapshots;
mod support;
