//! Why an attempt failed, and what the client is told if it was the last.

use quorate_proto::raft::v1::ProgramRefusal;
use quorate_proto::v1::{Failure, Outcome, Reason};
use quorate_raft::GroupId;

use super::request::Committed;
use crate::event::AbortCause;

/// The end of an attempt that can never commit.
pub(super) struct Abort {
    pub cause: AbortCause,
    pub next: Next,
}

pub(super) enum Next {
    /// Make another attempt, or report this failure if there is no time for one.
    Retry(Box<Failure>),
    /// The locked rows exceed a limit.
    Refuse(ProgramRefusal),
    /// Another attempt would end the same way.
    Answer(Box<Result<Committed, Failure>>),
}

impl Abort {
    pub fn retry(cause: AbortCause, failure: Failure) -> Self {
        Self { cause, next: Next::Retry(Box::new(failure)) }
    }

    pub fn answer(cause: AbortCause, result: Result<Committed, Failure>) -> Self {
        Self { cause, next: Next::Answer(Box::new(result)) }
    }

    pub fn refuse(refusal: ProgramRefusal) -> Self {
        Self { cause: AbortCause::Refused, next: Next::Refuse(refusal) }
    }

    pub fn contended(shard: GroupId) -> Self {
        Self::retry(AbortCause::Conflict, contended(shard))
    }

    /// The deadline passed while `shard` had not answered. That is put down to locked keys, unless
    /// the previous attempt failed there for another reason.
    pub fn timed_out(shard: GroupId, previous: Option<&Failure>) -> Self {
        match previous.filter(|it| it.shard == shard.0 && it.reason() != Reason::Contended) {
            Some(failure) => Self::retry(AbortCause::Unavailable, failure.clone()),
            None => Self::contended(shard),
        }
    }

    /// Classifies the failure of a step in `shard`. Even if the step's own outcome is unknown, the
    /// transaction is not applied.
    pub fn failed(GroupId(shard): GroupId, failure: Failure) -> Self {
        let failure = Failure { shard, outcome: Outcome::NotApplied.into(), ..failure };
        let cause = match failure.reason() {
            Reason::TimeAhead => return Self::answer(AbortCause::TimeAhead, Err(failure)),
            Reason::TooLarge
            | Reason::BadRequest
            | Reason::DiskFull
            | Reason::Quota
            | Reason::WrongMode
            | Reason::BadKeyspace
            | Reason::NoPartition => {
                return Self::answer(AbortCause::Refused, Err(failure));
            }
            Reason::Overloaded => return Self::retry(AbortCause::Unavailable, failure),
            Reason::WrongShard => AbortCause::Rerouted,
            _ => AbortCause::Unavailable,
        };
        // A routing error would make the caller look for another coordinator.
        let message = format!(
            "the transaction was not applied, because shard {shard} is unavailable ({})",
            failure.message
        );
        Self::retry(cause, Failure { shard, ..Failure::of(Reason::NoQuorum, message) })
    }
}

pub(super) fn contended(GroupId(shard): GroupId) -> Failure {
    let message = format!(
        "the transaction did not get its keys in shard {shard} before the deadline; retry, or see \
         `kvctl txns` for what holds them"
    );
    Failure { shard, ..Failure::of(Reason::Contended, message) }
}

pub(super) fn unknown(GroupId(shard): GroupId, why: &str) -> Failure {
    let message = format!("{why} before shard {shard} decided the transaction; it may be applied");
    Failure { shard, ..Failure::of(Reason::OutcomeUnknown, message) }
}
