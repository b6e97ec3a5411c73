//! Prometheus metrics: a macro that declares them, and a lock-free histogram.
//!
//! Each crate declares its metrics with [`metrics!`], where the doc comment becomes the help text.
//! The node adds them all to one registry.
//!
//! Metric names are a stable interface. Counters end in `_total`, latencies are in seconds, and
//! sizes are in bytes. Labels never contain keys or other client-controlled values.

mod histogram;
mod macros;
pub mod process;

pub use histogram::Histogram;
pub use macros::registered;
pub use prometheus_client;
