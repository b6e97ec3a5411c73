//! Proposals and read requests to an event loop, and their outcomes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::{GroupId, Index, LogId, NodeId};
use tokio::sync::oneshot;

use quorate_state_machine::{CommandResponse, LogTime, WriteKey};

use crate::ack_policy::AckPolicy;

/// A command to be proposed to a group, once.
#[derive(Debug)]
pub struct Proposal {
    /// The group.
    pub group: GroupId,
    /// The encoded command.
    pub payload: Bytes,
    /// Identifies a session write. A retry of a write that is still in flight shares its outcome
    /// instead of being proposed again.
    pub write: Option<WriteKey>,
    /// When to acknowledge it.
    pub ack: AckPolicy,
    /// The entry is stamped above this time. The proposer must keep it near the clocks, because log
    /// time never goes back.
    pub after: LogTime,
    /// Receives the outcome. Dropping the receiver does not cancel the proposal.
    pub reply: oneshot::Sender<ProposalOutcome>,
    /// Lets the caller cancel the proposal while it is queued.
    pub cancel: CancelFlag,
}

impl Proposal {
    /// Whether the proposer expects a response before the commit.
    pub(crate) fn is_early(&self) -> bool {
        matches!(self.ack, AckPolicy::Leader(_))
    }
}

/// Resolves the race between proposing and cancelling a queued proposal. A caller that claims the
/// flag before the event loop does knows that nothing was proposed.
#[derive(Clone, Debug, Default)]
pub struct CancelFlag(Arc<AtomicBool>);

impl CancelFlag {
    /// Claims the flag. Only the first call returns `true`.
    #[must_use]
    pub fn try_claim(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// The outcome of a proposal.
#[derive(Clone, Debug)]
pub enum ProposalOutcome {
    /// The command was committed and applied locally.
    Applied {
        /// The entry that carried it.
        at: LogId,
        /// The entry's log time.
        log_time: u64,
        /// The result of the state machine.
        answer: CommandResponse,
        /// The number of voters as of the entry, a majority of which have synced it. In a joint
        /// configuration, these are the incoming voters.
        voters: u32,
    },
    /// For [`AckPolicy::Leader`]: the leader has synced the command, but a failover may lose it.
    Synced {
        /// The entry that carries it.
        at: LogId,
        /// The number of voters.
        voters: u32,
        /// The age of the oldest uncommitted proposal.
        uncommitted_for: Duration,
    },
    /// The command was not proposed and never will be.
    Rejected(ProposalRejection),
    /// The command was proposed, but a later leader replaced it. It will never be applied.
    Lost,
    /// The command was proposed, but its outcome is unknown because a snapshot replaced that part
    /// of the log or the replica stopped.
    Unknown,
}

/// Sends a proposal's outcome to all its waiters, ignoring those that are gone.
pub(crate) fn respond_all(
    mut waiters: Vec<oneshot::Sender<ProposalOutcome>>,
    outcome: ProposalOutcome,
) {
    // Avoid a clone in the usual case of one waiter.
    let last = waiters.pop();
    for waiter in waiters {
        let _ = waiter.send(outcome.clone());
    }
    if let Some(last) = last {
        let _ = last.send(outcome);
    }
}

/// Why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalRejection {
    /// This replica is not the leader. Holds the leader's node, if known.
    NotLeader(Option<NodeId>),
    /// Leadership is being transferred.
    Transferring,
    /// This replica leads but accepts no commands now: it has just been elected, or cannot apply.
    LocalNotReady,
    /// For [`AckPolicy::All`]: the voter on this node is inactive or needs a snapshot.
    VoterUnavailable(NodeId),
    /// Too many proposed bytes are not yet committed.
    Full,
    /// The command exceeds the maximum entry size.
    TooLarge,
    /// This node holds no replica of the group.
    NoReplica,
}

/// A linearizable read that waits for its index.
#[derive(Debug)]
pub struct ReadIndexRequest {
    /// The group.
    pub group: GroupId,
    /// Whether a lease read, which assumes bounded clock drift, is acceptable.
    pub by_lease: bool,
    /// Receives the outcome.
    pub grant: oneshot::Sender<ReadGrant>,
}

/// The outcome of a ReadIndex round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadGrant {
    /// The read may be served once this index is applied.
    Ready(Index),
    /// There is no leader, or leadership changed. Retry the read.
    Dropped,
    /// This node holds no replica of the group.
    NoReplica,
}
