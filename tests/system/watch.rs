//! Watches, and the change history that they read, with its cuts and snapshot reads.

mod access;
mod bad_input;
mod cuts;
mod login;
mod long_lived;
mod on_demand;
mod reported;
mod watch_faults;
pub(crate) mod watcher;
mod watches;
mod workloads;
