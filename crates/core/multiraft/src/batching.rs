//! Scheduling optimisations that batch proposals and task wake-ups under load.

pub(crate) mod cpu_pressure;
pub(crate) mod proposals;
pub mod waker;
