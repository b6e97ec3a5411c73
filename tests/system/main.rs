//! System tests, which run real processes. See docs/internals/contributing.md#testing.
//!
//! They form one binary, so that they are linked once and run concurrently. The scenarios of
//! the full tier need the feature `full`.
#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]
#![cfg_attr(
    not(feature = "full"),
    allow(dead_code, unused_imports, reason = "the full tier uses them, and is linted")
)]

mod api;
mod backup;
mod cluster;
mod compat;
mod crdt;
mod durability;
mod etcd;
mod guards;
mod http;
mod jepsen;
mod keyspaces;
mod leases;
mod limits;
mod ops;
mod pairwise;
mod security;
mod timing;
mod transactions;
mod watch;
