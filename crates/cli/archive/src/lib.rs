//! Reads, writes, verifies and prunes backups in a directory or an S3 bucket.
//!
//! An [`Archive`] holds chains. A chain is a full backup and its increments, each of which consists
//! of data objects and a [`Manifest`] that commits them. All times are log times. The format is
//! described in `docs/internals/backup-format.md`.

mod archive;
mod catalog;
mod chain;
mod codec;
mod data;
mod directory;
mod envelope;
mod error;
mod file;
mod keys;
mod location;
mod manifest;
mod name;
mod plan;
mod prune;
mod reader;
mod s3;
mod store;
#[cfg(test)]
mod tests;
mod time;
mod verify;
mod writer;

pub use archive::Archive;
pub use chain::{Chain, ChainState};
pub use codec::Codec;
pub use data::ObjectRef;
pub use error::{Error, Result};
pub use keys::{Identities, Recipients, generate_identity};
pub use location::misleading_location;
pub use manifest::{Keyspace, Manifest};
pub use plan::{KeyspacePlan, Plan, Query};
pub use prune::{PrunePolicy, Pruned};
pub use quorate_proto::raft::v1::{
    ArchiveKind as Kind, ArchiveObject as Object, ArchiveOmission as Omission, ArchiveRow as Row,
    ArchiveSelection as Selection, ArchiveSource as Source,
};
pub use reader::ReaderMarker;
pub use s3::{S3Encryption, S3Options};
pub use time::format_time;
pub use verify::{ChainReport, Verification};
pub use writer::{Commit, Writer};
