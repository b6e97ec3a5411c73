//! Decides which requests a node takes on, and which must wait.
//!
//! | Type | Limits |
//! |---|---|
//! | [`Budget`] | Everything of a fixed size: threads, streams, watches and buffered bytes |
//! | [`AdmissionControl`] | The reads and writes in flight, whose limit follows their latency |
//! | [`Throttle`] | The pace of admitted writes, which follows the logs and the checkpoints |
//!
//! Each hands out a value that holds its part of the limit until it is dropped.

mod budget;
mod control;
mod permit;
mod registry;
mod throttle;

pub use budget::{Budget, Permit, User};
pub use control::{AdmissionControl, AdmissionRequest, ConcurrencyLimiter, RequestTarget};
pub use permit::{AdmissionPermit, Parked, PermitHandle};
pub use registry::Registry;
pub use throttle::{Lacking, Throttle, WAIT_MIN, WriteRoom};
