//! Creates and restores backups, and keeps a standby cluster current with a [`mirror`].
//!
//! `quorate-archive` defines what a backup stores, and [`transfer`] moves rows out of and into a
//! cluster. The functions here order those steps so that the process can die between any two:
//!
//! - [`create()`] and [`follow`] place a hold, copy, commit a manifest, and only then move the hold
//!   and report the backup to the cluster.
//! - [`restore()`] checks everything, makes the keyspaces unreadable, imports, and activates them
//!   all in one step. [`etcd::import`] does the same with a snapshot of etcd.
//! - [`revert`] finds all differences from an earlier state, and then writes them conditionally.

mod capture;
mod coverage;
mod create;
mod error;
pub mod etcd;
mod gap;
mod hold;
pub mod mirror;
mod observer;
mod restore;
pub mod revert;
mod spool;
mod standby;
pub mod transfer;
mod users;

pub use capture::Backup;
pub use create::{CreateOptions, Schedule, create, follow};
pub use error::{Error, Result};
pub use gap::gaps_within;
pub use hold::LocationId;
pub use observer::Observer;
pub use restore::{RestoreOptions, RestoreScope, Restored, RestoredKeyspace, abandon, restore};
