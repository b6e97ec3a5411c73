//! Ports, node slots, child processes, cgroups, waiting and plain HTTP for tests and benchmarks.
//!
//! It depends on no other Quorate crate, so the tests of any crate can use it.

pub mod cargo;
pub mod cgroups;
pub mod http;
mod locks;
pub mod ports;
pub mod pressure;
pub mod process;
pub mod slots;
pub mod tier;
pub mod wait;
pub mod watched;
