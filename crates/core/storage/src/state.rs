//! A shard's applied state and its checkpoints.
//!
//! The state consists of a sled tree at the last *checkpoint* and an in-memory *delta* (memtable)
//! of later writes. Applying an entry only touches memory; the log provides durability.
//!
//! | where | what |
//! |---|---|
//! | tree `s<shard>/<generation>` | the rows (`stored`): in `tables`, or as older `versions` |
//! | `values/s<shard>-<generation>.<leaf>` | the blocks of a large table of value rows |
//! | tree `shards` | one header for each shard ([`ShardHeader`]), and the intent record beside it |
//! | memory | one active and some frozen delta layers (`delta`), cached tree rows (`cache`) |
//! | | the indexes and filters of the tables, or a `filter` for the versions |
//!
//! **A checkpoint** freezes the active layer, records its intent, writes the changed rows as new
//! tables or versions, syncs, inserts the header and syncs again. Older ones are untouched until
//! the header is durable. Those newer than the header are ignored, and removed at open. A crash
//! therefore leaves exactly one of the two checkpoints, and log replay sees the same rows as the
//! first time. A layer is frozen early once it has many large values. Each frozen layer is a
//! checkpoint of its own, so that memory is released in steps.
//!
//! **Readers** use an atomically replaced view and never wait for more than one entry's writes
//! ([`ShardReader`]). A pin keeps the state of one index readable ([`ScanPin`]).
//!
//! **Deleted rows** are removed early if they slow down readers (see `skips`).
//!
//! **An install** writes a new tree and switches to it by the header (see [`snapshot`]).
//!
//! **Damage** to a block affects only the reads that need it (see `repair`).
//!
//! **A split or a merge** copies rows into the trees of new shards ([`ReshardCopy`]).

mod bloom;
mod budget;
mod builder;
mod cache;
mod checkpoint;
mod convert;
mod counts;
mod delta;
mod digest;
mod filter;
mod garbage;
mod gc;
mod generation;
mod header;
mod intent;
mod interrupt;
mod page;
mod pins;
mod reader;
mod removal;
mod repair;
mod reshard;
mod rewrite;
mod scan;
mod scan_pin;
mod scavenge;
mod skips;
pub(crate) mod snapshot;
mod store;
mod stored;
mod tables;
mod tail;
mod transaction;
mod versions;
mod view;

/// The formats of a shard's rows and header.
pub(crate) const FORMATS: [(&str, u8); 2] =
    [("shard_header", header::FORMAT), ("row_version", versions::FORMAT)];

pub use budget::{DeltaBudget, DeltaLevel};
pub use cache::HEAD_BYTES;
pub use checkpoint::{CheckpointJob, FinishedCheckpoint};
pub use counts::{OWNER_FORMAT, RowCounts, size_with_value};
pub use digest::row_hash;
pub use gc::GcJob;
pub use header::{AppliedState, ShardHeader, ShardSpan};
pub use interrupt::ReadInterest;
pub use pins::{SCAN_PINS_MAX, SNAPSHOT_PINS_MAX};
pub use reader::{ShardReader, ShardStatus};
pub use removal::{OpenHandles, OrphanTree};
pub use reshard::{Destination, ReshardCopy};
pub use rewrite::StateWriter;
pub use scan::{Scan, ScanRange};
pub use scan_pin::ScanPin;
pub use store::{ShardInit, ShardStore};
pub use tables::patch::{OwnedValue, Patch};
pub use tables::salvage::Piece;
pub use transaction::Transaction;
pub use versions::RECORD_BYTES_MAX;
pub use view::Lookup;
