//! The one way to propose a command to a local replica, and to interpret the outcome.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quorate_multiraft::{
    AckPolicy, CancelFlag, Engine, Proposal, ProposalOutcome, ProposalRejection,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, LogId, NodeId};
use quorate_state_machine::{CommandResponse, LogTime, WriteKey};
use quorate_txn::Applied;
use tokio::sync::oneshot;
use tonic::Code;

use crate::outcome::retry_after;

/// A command for a shard that this node leads.
#[derive(Debug)]
pub struct LocalProposal {
    /// The encoded command.
    pub payload: Bytes,
    /// Identifies a session write, so that a retry can share the entry of an attempt in flight.
    pub write: Option<WriteKey>,
    /// When to acknowledge it.
    pub ack: AckPolicy,
    /// The entry is stamped above this time, which is not checked against the ceiling.
    pub after: LogTime,
}

impl LocalProposal {
    /// Creates a proposal without a session or a lower bound, acknowledged by a quorum.
    #[must_use]
    pub fn new(payload: Bytes) -> Self {
        Self { payload, write: None, ack: AckPolicy::Quorum, after: LogTime(0) }
    }

    /// Like [`Self::new`], for a command that no later write may be acknowledged before.
    #[must_use]
    pub fn barrier(payload: Bytes) -> Self {
        Self { ack: AckPolicy::Barrier, ..Self::new(payload) }
    }

    /// Returns the proposal for the engine, and its result.
    pub(crate) fn bind(
        self,
        group: GroupId,
        cancel: CancelFlag,
    ) -> (Proposal, impl Future<Output = Result<Acknowledged, Failure>> + Send + Unpin + use<>)
    {
        let (Self { payload, write, ack, after }, (reply, outcome)) = (self, oneshot::channel());
        // The sender is dropped if the replica stops, or the node shuts down.
        let result =
            outcome.map(move |it| interpret(group, it.unwrap_or(ProposalOutcome::Unknown)));
        (Proposal { group, payload, write, ack, after, reply, cancel }, result)
    }
}

/// A proposal that has succeeded.
pub(crate) enum Acknowledged {
    Applied {
        at: LogId,
        log_time: u64,
        response: CommandResponse,
        voters: u32,
    },
    /// It is only on the leader's disk, as its ack level allows.
    Synced {
        at: LogId,
        voters: u32,
        uncommitted_for: Duration,
    },
}

/// Queues one of the node's own commands at once, regardless of admission, quotas and the disk
/// reserve. The future has no deadline, and dropping it cancels nothing.
///
/// Its failure's outcome says whether the command may have been applied.
pub fn propose_exempt(
    engine: &Engine,
    group: GroupId,
    proposal: LocalProposal,
) -> impl Future<Output = Result<Applied, Failure>> + Send + use<> {
    let (proposal, result) = proposal.bind(group, CancelFlag::default());
    engine.propose_exempt(proposal);
    result.map(move |result| match result? {
        Acknowledged::Applied { at, log_time, response, .. } => Ok(Applied {
            index: at.index.0,
            term: at.term.0,
            log_time: LogTime(log_time),
            response,
        }),
        Acknowledged::Synced { .. } => Err(unknown(group, Code::Unknown, "before it committed")),
    })
}

/// NO_LEADER means that the command will never be applied, so that the new leader may be tried.
fn interpret(group: GroupId, outcome: ProposalOutcome) -> Result<Acknowledged, Failure> {
    let GroupId(shard) = group;
    let failure = |reason, message: String| Failure { shard, ..Failure::of(reason, message) };
    Err(match outcome {
        ProposalOutcome::Applied { at, log_time, answer: response, voters } => {
            return Ok(Acknowledged::Applied { at, log_time, response, voters });
        }
        ProposalOutcome::Synced { at, voters, uncommitted_for } => {
            return Ok(Acknowledged::Synced { at, voters, uncommitted_for });
        }
        ProposalOutcome::Rejected(ProposalRejection::VoterUnavailable(node)) => {
            voter_unavailable(group, node)
        }
        // Even a planned transfer loses entries, if its target is elected after it has timed out.
        ProposalOutcome::Lost
        | ProposalOutcome::Rejected(
            ProposalRejection::NotLeader(_)
            | ProposalRejection::Transferring
            | ProposalRejection::LocalNotReady
            | ProposalRejection::NoReplica,
        ) => failure(Reason::NoLeader, format!("shard {shard} has changed its leader")),
        ProposalOutcome::Rejected(ProposalRejection::Full) => {
            let message = format!("shard {shard} has too many uncommitted entries; retry later");
            retry_after(failure(Reason::Overloaded, message), 100)
        }
        ProposalOutcome::Rejected(ProposalRejection::TooLarge) => failure(
            Reason::TooLarge,
            format!("the write to shard {shard} exceeds the maximum size of a log entry"),
        ),
        ProposalOutcome::Unknown => {
            unknown(group, Code::Unknown, "when this replica stopped following its entry")
        }
    })
}

/// The failure of a write for which the wait ended `when` its outcome was not known.
pub(crate) fn unknown(GroupId(shard): GroupId, code: Code, when: &str) -> Failure {
    let message = format!(
        "the write was proposed to shard {shard}, and the wait for it ended {when}; it may be \
         applied"
    );
    Failure { code: code as i32, shard, ..Failure::of(Reason::OutcomeUnknown, message) }
}

/// The failure of a write that needs every voter and was not proposed.
pub(crate) fn voter_unavailable(GroupId(shard): GroupId, NodeId(node): NodeId) -> Failure {
    let message = format!(
        "ack level `all` needs every voter of shard {shard}, but node {node} is down, draining or \
         catching up; retry when it is back, or use `quorum` if the keyspace allows it"
    );
    retry_after(Failure { shard, ..Failure::of(Reason::NoQuorum, message) }, 1_000)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::Outcome;

    use super::*;

    #[test]
    fn only_a_proposal_that_can_never_apply_is_a_definite_failure() {
        let outcome = |outcome| interpret(GroupId(1), outcome).err().expect("a failure").outcome();
        assert_eq!(outcome(ProposalOutcome::Unknown), Outcome::Unknown);
        assert_eq!(outcome(ProposalOutcome::Lost), Outcome::NotApplied);
        let full = ProposalOutcome::Rejected(ProposalRejection::Full);
        assert_eq!(outcome(full), Outcome::NotApplied);
    }
}
