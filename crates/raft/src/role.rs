//! Per-role state, which is dropped when the role ends. The behaviour is in `steps`.

use std::collections::BTreeMap;

use crate::output::RoleKind;
use crate::progress::Progress;
use crate::reads::{ForwardedReads, ReadRounds};
use crate::types::{Index, Replica, ReplicaId, Ticks};

/// The role of a replica (Raft paper §5.1, and the pre-candidate of the thesis §9.6).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    Follower(Follower),
    PreCandidate(Ballot),
    Candidate(Ballot),
    Leader(Box<Leader>),
}

/// The state of an election or a pre-vote.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Ballot {
    /// The first response of each replica.
    pub(crate) votes: BTreeMap<ReplicaId, bool>,
    /// When the election times out.
    pub(crate) deadline: Ticks,
}

impl Role {
    pub(crate) fn kind(&self) -> RoleKind {
        match self {
            Role::Follower(_) => RoleKind::Follower,
            Role::PreCandidate(_) => RoleKind::PreCandidate,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }

    /// When an election is due; `None` for a leader.
    pub(crate) fn election_deadline(&self) -> Option<Ticks> {
        match self {
            Role::Follower(follower) => Some(follower.deadline),
            Role::PreCandidate(ballot) | Role::Candidate(ballot) => Some(ballot.deadline),
            Role::Leader(_) => None,
        }
    }
}

/// Follower state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Follower {
    /// The leader of the current term, once a message from it arrived.
    pub(crate) leader: Option<Replica>,
    /// When the last message from the leader arrived.
    pub(crate) heard: Ticks,
    /// When an election is due.
    pub(crate) deadline: Ticks,
    pub(crate) reads: ForwardedReads,
    /// Whether a malformed append from this leader was already reported.
    pub(crate) malformed: bool,
}

impl Follower {
    pub(crate) fn new(leader: Option<Replica>, now: Ticks, deadline: Ticks) -> Self {
        Self { leader, heard: now, deadline, reads: ForwardedReads::default(), malformed: false }
    }
}

/// Leader state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Leader {
    /// The first entry of this term. The commit index may be stale until it commits (§5.4.2).
    pub(crate) term_start: Index,
    /// All other members, and removed ones that may not know it yet.
    pub(crate) progress: BTreeMap<ReplicaId, Progress>,
    /// How many replication sessions were opened in this term.
    pub(crate) sessions: u64,
    pub(crate) next_heartbeat: Ticks,
    /// When a quiesced leader next polls its absent learners; never if there are none.
    pub(crate) next_poll: Ticks,
    /// The next check-quorum deadline: the last known contact with a quorum plus `election_max`.
    pub(crate) quorum_deadline: Ticks,
    /// When the leader last had work, for quiescence.
    pub(crate) last_activity: Ticks,
    /// The size of the entries after the commit index.
    pub(crate) uncommitted_bytes: u64,
    /// Whether there may be appends to send. Checked once per output, to batch proposals.
    pub(crate) dirty: bool,
    /// The last quorum round that was started.
    pub(crate) round: u64,
    pub(crate) reads: ReadRounds,
    /// The freshness round in progress.
    pub(crate) age: Option<FreshnessRound>,
    pub(crate) transfer: Option<Transfer>,
    /// Whether a transfer was started in this term. Its `TimeoutNow` may arrive arbitrarily late
    /// and overrides the voters' promises, so no lease is valid afterwards.
    pub(crate) lease_revoked: bool,
}

/// A quorum round that bounds the staleness of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FreshnessRound {
    pub(crate) round: u64,
    /// When it began, and the commit index then.
    pub(crate) begun: Ticks,
    pub(crate) commit: Index,
}

/// A leadership transfer in progress. The leader rejects proposals so that the transferee can catch
/// up, and reads because the transferee may win at any time, regardless of leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    pub(crate) to: ReplicaId,
    /// When the transfer times out.
    pub(crate) deadline: Ticks,
    /// Whether the leader steps down at the deadline.
    pub(crate) is_forced: bool,
}
