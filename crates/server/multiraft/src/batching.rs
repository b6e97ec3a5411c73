//! Scheduling optimisations that batch proposals, appends and task wake-ups under load.

pub(crate) mod cpu_pressure;
pub(crate) mod lazy_replication;
pub(crate) mod proposals;
pub mod waker;
