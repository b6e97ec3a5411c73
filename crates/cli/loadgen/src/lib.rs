//! A load generator for Quorate.
//!
//! A run is either a closed loop, in which each client has one operation in flight, or an open
//! loop, in which operations start at a fixed rate regardless of responses. To keep results valid:
//!
//! - No value is written twice ([`ValueGenerator`]).
//! - Each worker has its own histogram ([`Latencies`]).
//! - An open loop measures latency from an operation's *scheduled* start, which avoids coordinated
//!   omission. Operations skipped at the in-flight limit are counted.
//! - Throughput includes only operations that finish within the measurement window.

mod crdt;
mod keys;
mod latency;
mod plan;
mod report;
mod run;

pub use crdt::CrdtPlan;
pub use keys::{Distribution, KeyChooser, VALUE_SIZE_MIN, ValueGenerator};
pub use latency::{Latencies, LatencySummary};
pub use plan::{LoadPlan, OperationMix};
pub use report::{LoadReport, OperationReport};
pub use run::{BenchError, LoadProgress, run};
