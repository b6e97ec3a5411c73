//! Background tasks: disk monitoring, gauge updates and the checks behind the probes.

pub(crate) mod caught_up;
pub(crate) mod disk;
pub(crate) mod disk_probe;
pub(crate) mod gauges;
pub(crate) mod reach;
pub(crate) mod readiness;
pub(crate) mod tunables;
