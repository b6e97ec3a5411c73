//! Copies keys and their changes out of one keyspace and into another.
//!
//! Backups, restores and mirrors share this code, which uses only the public API. A [`Source`]
//! reads keys and windows of changes, and an [`Importer`] writes them. Both use a [`Cluster`],
//! which retries through failovers, and also sets modes and creates keyspaces.
//! docs/internals/backup.md explains why the copies are consistent.

mod cluster;
mod copy;
mod definition;
mod error;
mod importer;
mod mode;
mod pace;
mod prefetch;
mod rate;
mod revision;
mod scan;
mod source;
mod window;

pub use cluster::Cluster;
pub use copy::{BaseCopy, Item};
pub use definition::{DefineOptions, Defined, reduced_shard_count, user_shards};
pub use error::{Error, Result, is_transient};
pub use importer::{Importer, Leased, LeasedKeys};
pub use quorate_proto::span::KeyRange;
pub use rate::RateLimit;
pub use revision::restore_min_revision;
pub(crate) use revision::{
    RevisionRule, etcd_restore_min_revision, max_revision_of, mirror_min_revision,
    promotion_min_revision, quick_promotion_min_revision,
};
pub use scan::Scan;
pub use source::Source;
pub use window::Window;
