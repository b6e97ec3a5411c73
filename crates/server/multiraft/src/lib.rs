//! The multi-Raft engine: a few threads that drive every group of this node.
//!
//! ```text
//!  handlers ──Propose, Read──▶ ┌────────────┐ ──LogInput─────▶ ┌────────────┐
//!  peers ─────Messages───────▶ │ event loop │ ◀──Persisted───── │ log writer │ one record, one
//!                              └────────────┘                   └────────────┘ barrier for all
//!                                │        ▲  └─messages─▶ transport ◀─messages after durable─┘
//!                        Entries ▼        │ Applied
//!                              ┌────────────┐
//!                              │ apply pool │──answers──▶ handlers
//!                              └────────────┘
//! ```
//!
//! A group is driven by one loop and applied by one apply thread, forever. A loop is worked by one
//! thread at a time, mostly by the one that comes with an input, and never waits. Only the log
//! writer, the apply pool, the checkpointer and the reader pool touch sled.

mod apply_pool;
pub mod bell;
mod checkpointer;
pub mod clock;
pub mod clock_offset;
mod create;
mod error;
mod event_loop;
mod fatal;
mod flights;
mod gate;
mod group;
mod handle;
mod inbox;
mod input;
mod limits;
mod log_writer;
mod map_cell;
mod metrics;
mod processors;
pub mod quarantine;
mod replica;
mod request;
mod reshape;
pub mod scrub;
mod shard;
mod snapshots;
#[cfg(feature = "testing")]
pub mod testing;
mod thrift;
mod turns;
mod watchdog;

use quorate_raft::{Envelope, NodeId};

pub use apply_pool::load_machine;
pub use create::{create_replicas, replica_init};
pub use error::{InstallError, ScrubError};
pub use fatal::FatalHook;
pub use gate::Gate;
pub use handle::{Engine, Parts};

pub use limits::Limits;
pub use log_writer::LogProgress;
pub use map_cell::MapCell;
pub use metrics::EngineMetrics;
pub use replica::{OpenReplicaError, restored, settle_log};
pub use request::{Answer, Claim, Proposal, ReadGrant, ReadRequest, RefusedProposal};
pub use reshape::{Reshape, Reshaped};
pub use shard::{Leadership, Shard, ShardStats, Shards};
pub use snapshots::{SnapshotOrder, Staged};
pub use watchdog::BARRIER_MAX;

/// The transport as the engine sees it: where messages leave the node.
pub trait Outbox: Send + Sync {
    /// Sends each message to its node, or drops it: Raft repairs the loss of any message. Never
    /// blocks, and leaves the batch empty.
    fn send_all(&self, batch: &mut Vec<(NodeId, Envelope)>);
}

#[cfg(test)]
mod tests;
