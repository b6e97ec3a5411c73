//! The multi-Raft engine: a few threads that drive every group of this node.
//!
//! ```text
//!  handlers ──Propose, Read──▶ ┌────────────┐ ──LogInput─────▶ ┌────────────┐
//!  peers ─────Messages───────▶ │ event loop │ ◀──Persisted───── │ log writer │ one record, one
//!                              └────────────┘                   └────────────┘ sync for all
//!                                │        ▲  └─messages─▶ transport ◀─messages after durable─┘
//!                        Entries ▼        │ Applied
//!                              ┌────────────┐
//!                              │ apply pool │──results──▶ handlers
//!                              └────────────┘
//! ```
//!
//! Each group is permanently assigned to one event loop and one apply thread. A loop never blocks,
//! and usually runs on the thread that enqueued its input. Only the log writer, the apply pool,
//! the checkpointer and the reader pool access sled.

mod ack_policy;
mod apply;
pub mod batching;
mod catch_up;
pub mod clock;
mod engine;
mod error;
mod event_loop;
mod fatal;
mod limits;
mod log_writer;
mod mailbox;
mod metrics;
pub mod panic_guard;
mod replica;
mod request;
pub mod scrub;
#[cfg(debug_assertions)]
pub mod testing;
mod work_timer;

use quorate_raft::{Envelope, NodeId};
// Only `testing` needs it, and Cargo cannot select dependencies by profile.
#[cfg(not(debug_assertions))]
use tempfile as _;

pub use ack_policy::{AckPolicy, EarlyAck, EarlyAckBudget};
pub use engine::create::{create_replicas, replica_init};
pub use engine::repair::is_repair;
pub use engine::{Engine, EngineOptions};
pub use error::{InstallError, ScrubError};
pub use fatal::FatalHook;
pub use replica::applied_index::AppliedIndexWaiter;

pub use apply::map_cell::MapCell;
pub use apply::pool::repair::RepairStep;
pub use engine::watchdog::SYNC_TIMEOUT;
pub use limits::EngineLimits;
pub use log_writer::LogProgress;
pub use metrics::EngineMetrics;
pub use replica::change_replicas::{ChangeReplicas, ChangeReplicasStatus};
pub use replica::handle::damage::StateDamage;
pub use replica::handle::{Leadership, ReplicaHandle, ShardStats, Shards};
pub use replica::kept_copy::keep_copy;
pub use replica::key_sampler::KeySampler;
pub use replica::restore::{OpenReplicaError, reset_conflicting_logs, restored};
pub use replica::snapshots::{SnapshotRequest, StagedSnapshots};
pub use request::{
    CancelFlag, Proposal, ProposalOutcome, ProposalRejection, ReadGrant, ReadIndexRequest,
};
pub use work_timer::WorkTimer;

/// The engine's interface to the transport.
pub trait Outbox: Send + Sync {
    /// Sends each message to its node or drops it, which Raft tolerates. Must not block, and must
    /// leave `batch` empty.
    fn send_all(&self, batch: &mut Vec<(NodeId, Envelope)>);
}

#[cfg(test)]
mod tests;
