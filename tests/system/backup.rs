//! Backups, restores and mirrors.

pub(crate) mod backups;
mod bank;
mod crdt;
mod encryption;
mod fixture;
mod gaps;
mod holds;
mod interrupted;
mod limits;
mod mirror;
mod modes;
mod past;
mod restores;
mod reverts;
mod revisions;
mod rollback;
mod s3;
mod second_loss;
mod service;
mod shard_recovery;
pub mod support;
mod transfer;
mod users;
