//! Snapshot transfer: one stream per snapshot, with a checksum per chunk and a digest of the whole.
//!
//! A transfer succeeds only when the receiver confirms that the snapshot is durable. If the stream
//! closes early, stalls or violates the protocol, the receiver calls [`SnapshotSink::abort`] and
//! the sender gets a [`SnapshotError`]. Chunks are read and written on blocking threads. At most
//! two are queued on each side, and HTTP/2 flow control paces the rest.

pub(super) mod receiver;
pub(super) mod sender;

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::raft::v1 as wire;
use quorate_raft::{GroupId, NodeId, Replica, ReplicationSession, SnapshotMeta, Term};

/// The largest chunk on the wire, in bytes. Larger chunks from the source are split.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The capacity of the queue between the blocking thread and the stream, on either side.
const CHUNKS_WAITING_MAX: usize = 2;

/// Identifies a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The group.
    pub group: GroupId,
    /// The sending replica.
    pub from: Replica,
    /// The receiving replica.
    pub to: Replica,
    /// The sender's term.
    pub term: Term,
    /// The replication session in which the leader asked for the transfer.
    pub session: ReplicationSession,
    /// The snapshot's log position and membership.
    pub meta: SnapshotMeta,
}

/// How far a copy gives way to client traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CopyPace {
    /// It does not give way.
    #[default]
    Full,
    /// The node serves clients, but has CPU time to spare.
    Spare,
    /// The node serves clients, and is not known to have CPU time to spare.
    Busy,
}

impl CopyPace {
    fn of(chunk: &wire::SnapshotChunk) -> Self {
        match (chunk.gives_way, chunk.has_spare_capacity) {
            (false, _) => Self::Full,
            (true, true) => Self::Spare,
            (true, false) => Self::Busy,
        }
    }
}

/// Produces the chunks of an outgoing snapshot. Called on a blocking thread.
pub trait SnapshotSource: Send + 'static {
    /// Returns the next chunk, or `None` at the end. Empty chunks are skipped.
    ///
    /// # Errors
    /// Any error fails the transfer.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, String>;

    /// Returns the pace at which the receiver should write the latest chunk.
    fn pace(&self) -> CopyPace {
        CopyPace::Full
    }
}

/// Consumes the chunks of an incoming snapshot. Called on a blocking thread; the last call is
/// either [`SnapshotSink::finish`] or [`SnapshotSink::abort`].
pub trait SnapshotSink: Send {
    /// Writes a verified chunk, with the value of [`SnapshotSource::pace`] for it.
    ///
    /// # Errors
    /// The error is returned to the sender, and `abort` is called.
    fn write(&mut self, chunk: Bytes, pace: CopyPace) -> Result<(), String>;

    /// Makes the complete, verified snapshot durable.
    ///
    /// # Errors
    /// The error is returned to the sender. The sink must clean up itself.
    fn finish(self: Box<Self>) -> Result<(), String>;

    /// Discards what was written, because the transfer has failed.
    fn abort(self: Box<Self>, reason: &str);
}

/// Why a snapshot transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// There is no such peer.
    #[error("node {} is not a peer", .0.0)]
    NotAPeer(NodeId),
    /// The connection failed or could not be established.
    #[error("the connection failed: {0}")]
    Disconnected(String),
    /// The receiver refused it or failed.
    #[error("the receiver refused it: {0}")]
    Refused(String),
    /// The source failed.
    #[error("the source failed: {0}")]
    Source(String),
    /// The receiver read nothing for this long.
    #[error("the transfer stalled for {0:?}")]
    Stalled(Duration),
}
