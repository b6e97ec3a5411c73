//! Status of a replica, for operators and metrics.

use crate::output::RoleKind;
use crate::types::{Index, LogId, Replica, ReplicaId, Term};

/// How a leader replicates to one follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProgressKind {
    /// Searching for the match index, one append at a time.
    Probe,
    /// Streaming appends.
    Replicate,
    /// Waiting for a snapshot to arrive.
    Snapshot,
}

/// A leader's view of one other member's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProgressStatus {
    /// The member.
    pub replica: ReplicaId,
    /// The replication state.
    pub state: ProgressKind,
    /// The last index known to be durably replicated.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// The number of unacknowledged appends.
    pub inflight: usize,
    /// Whether the member responded within the maximum election timeout.
    pub active: bool,
}

/// A point-in-time view of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// The current term.
    pub term: Term,
    /// The current role.
    pub role: RoleKind,
    /// The leader of the term, if known.
    pub leader: Option<Replica>,
    /// The commit index.
    pub commit: Index,
    /// The last index reported as applied.
    pub applied: Index,
    /// The last index that is durable here.
    pub persisted: Index,
    /// The last entry.
    pub last: LogId,
    /// The position before the first entry that is kept.
    pub base: LogId,
    /// The size of the kept log, in entry bytes.
    pub log_bytes: u64,
    /// The target of a leadership transfer in progress.
    pub transferring: Option<ReplicaId>,
    /// Whether a snapshot is being installed.
    pub installing: bool,
    /// The progress of the other members; empty unless this replica is the leader.
    pub progress: Vec<ProgressStatus>,
}
