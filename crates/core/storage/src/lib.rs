//! A node's storage: the shared Raft log and the state of its shards, on sled and plain files.
//!
//! # Layers
//!
//! | Module | Responsibility |
//! |---|---|
//! | `database` | Crash-safe wrapper around sled |
//! | `codec` | Checksummed framing of records |
//! | `pieces` | Splitting records that exceed sled's value limit |
//! | `log` | Entries and hard states of all Raft groups |
//! | [`journal`] | CRDT updates that are not settled, in a second log |
//! | `node_records` | Node-local metadata |
//! | [`keys`], `state` | A shard's rows, tables, checkpoints and snapshots |
//! | `space` | Free space and the disk reserve |
//! | [`crash`], `testing` | Crash points, and the log's model and contract tests |
//!
//! # Data directory
//!
//! | place in the data directory | content |
//! |---|---|
//! | `sled/`, tree `log` | records of the log: sequence (8) ‖ piece (2), big-endian |
//! | `log/<first sequence>.log` | the same records, with `--log-store file` |
//! | `backlog/` | compacted entries for lagging followers: see [`Backlog`] |
//! | `sled/`, tree `node` | records of the node: see [`NodeRecords`] |
//! | `sled/`, other trees | rows and headers of shards: see `state` |
//! | `sled/values/` | the blocks of large tables of values: see `state` |
//! | `sled/WATERMARK`, `sled/LOST_*` | the count of syncs, and a [`DataLoss`] that was found |
//! | `MARK` | two slots with the last durable sequence of the log |
//!
//! # Durability
//!
//! A *sync* is sled's `flush` followed by `fdatasync`. Once it completes, all writes made before it
//! started survive power loss. Unsynced writes may survive fully, partly or not at all, so:
//!
//! - Nothing is removed or overwritten until its replacement is durable.
//! - Every record has a checksum. Log records are chained and state how far the log was durable, so
//!   corruption is reported and never mistaken for a shorter log.
//! - A failed write or fsync poisons the database and is not retried. The next open writes the
//!   newest bytes again: see `database::page_cache`.
//!
//! # Versions
//!
//! Each record starts with its format version. A higher version than this build knows is reported
//! as [`StorageError::NewerFormat`], not as corruption.

mod codec;
pub mod crash;
mod database;
mod error;
#[cfg(test)]
mod golden;
mod io_fault;
pub mod journal;
pub mod keys;
mod log;
mod log_mark;
mod node_records;
mod pieces;
mod space;
mod state;
#[cfg(debug_assertions)]
pub mod testing;

pub use database::{
    DataLoss, Database, DatabaseOptions, FatalHook, SEGMENT_BYTES, SLED_KEY_BYTES_MAX,
    SLED_VALUE_BYTES_MAX, SyncHook, SyncMonitor, TABLES_LEVEL, Tree, TreeRange, UNSYNCED_BYTES_MAX,
    VALUE_FILES_LEVEL, VALUE_READS_MAX, VALUES_DIRECTORY, Value, ValueBackend, panic_is_caught,
};
pub use error::{Result, StorageError};
pub use io_fault::{IoFault, wait_for_resources};
pub use keys::{ROW_KEY_BYTES_MAX, RowKey, RowKind};
pub use log::SalvagedLog;
pub use log::{
    Backlog, LogBackend, LogContents, LogProblem, LogTuning, Migrated, RecordLog, RecoveredGroup,
    ReplicaKey, Section, SectionKind, log_backend, migrate_log, read_log, salvage_log,
};
pub use node_records::NodeRecords;
pub use space::{Disk, DiskLevel, Space, SpaceProbe};
pub use state::StateWriter;
pub use state::snapshot::{Installed, Installer, SnapshotSource};
pub use state::{
    AppliedState, CheckpointJob, DeltaBudget, DeltaLevel, Destination, FinishedCheckpoint, GcJob,
    HEAD_BYTES, Lookup, OWNER_FORMAT, OpenHandles, OrphanTree, RECORD_BYTES_MAX, ReadInterest,
    ReshardCopy, RowCounts, SCAN_PINS_MAX, SNAPSHOT_PINS_MAX, Scan, ScanPin, ScanRange,
    ShardHeader, ShardInit, ShardReader, ShardSpan, ShardStatus, ShardStore, Transaction, row_hash,
    size_with_value,
};
pub use state::{OwnedValue, Patch, Piece};

/// Returns the name and version of each format. Some shards have a newer header; see
/// [`ShardHeader::format`].
#[must_use]
pub fn formats() -> Vec<(&'static str, u8)> {
    let of_files = [("mark", log_mark::FORMAT), ("node_record", node_records::FORMAT)];
    [of_files, log::FORMATS, state::FORMATS].concat()
}
