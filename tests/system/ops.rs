//! What operators use: deployment files, metrics and the manual.

mod apply;
mod compose;
mod deploy;
mod dev;
mod manual;
mod mass_expiry;
pub(crate) mod metrics;
mod one_address;
pub(crate) mod probes;
mod wrong_ports;
