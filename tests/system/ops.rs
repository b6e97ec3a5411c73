//! What operators use: deployment files, metrics and the manual.

mod compose;
mod deploy;
mod dev;
mod manual;
mod mass_expiry;
pub(crate) mod metrics;
