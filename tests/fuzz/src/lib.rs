//! What libFuzzer drives.

mod bodies;
#[path = "../../../crates/transport/src/convert.rs"]
#[allow(unused, reason = "the transport uses the rest")]
mod convert;
#[path = "../../../crates/raft/tests/core/steps.rs"]
mod steps;
#[path = "../../../crates/raft/tests/core/support.rs"]
#[allow(unused, reason = "other tests use the rest")]
mod support;

pub use bodies::{message, step};
