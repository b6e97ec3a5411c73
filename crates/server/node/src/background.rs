//! Background tasks: disk monitoring, gauge updates and the readiness check.

pub(crate) mod disk;
pub(crate) mod gauges;
pub(crate) mod readiness;
