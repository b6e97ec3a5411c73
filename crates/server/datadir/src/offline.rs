//! Tools for the data directory of a stopped node: inspection, recovery and log migration.
//!
//! A running node never calls this module. `quorate-node` re-exports all of it, so every public
//! item here is part of the released API.

pub mod inspect;
mod migrate;
pub mod recover;

pub use migrate::migrate_log;
