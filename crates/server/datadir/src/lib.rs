//! The data directory of a node: its lock, its metadata files, and opening the storage in it.
//!
//! The running node and the offline tools both use this crate. It rejects a directory that is
//! unsafe to use, such as one that belongs to another cluster or has lost acknowledged writes.

pub mod auth_file;
mod identity;
mod membership;
pub mod offline;
pub mod peer_marks;
pub mod secret;
pub mod secret_policy;
mod storage;
pub mod superseded;

pub use identity::{
    ClusterIdentity, DataDir, IDENTITY_FILE, Identity, IdentityError, IdentityRecord, NO_ID,
    open_offline, replaced_error,
};
pub use membership::{RemovalReason, local_map_node, unsupported_version};
pub use storage::{MAP_RECORD, NodeStorage, OpenFailure, backend_of, open_storage};
