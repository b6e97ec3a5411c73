//! The outcome that a failure reports: whether the write may have been applied.
//!
//! A write with a session can be retried under the same sequence, and a node that rejects one
//! attempt cannot know whether an earlier one was applied or is still in flight. Such a failure
//! therefore says "not applied" only if the session records that, and otherwise "this attempt not
//! applied". A write without a session has only one attempt. Every failure passes through
//! [`OutcomeScope::report`], so the code that rejects a write can ignore the difference.

use std::time::Duration;

use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::{Failure, Outcome, Reason};
use tonic::Code;

/// What the outcome of a failure refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeScope {
    /// Nothing, because the request is not a write.
    Read,
    /// A write that is sent once.
    Write,
    /// One attempt of a write that may be retried, or a Cancel of such a write.
    Attempt,
    /// A write that is safe to repeat, and may fail halfway. Only its rejections have an outcome.
    Repeatable,
}

impl OutcomeScope {
    /// The scope of a request that has not been decoded. A write may have a session, so it gets the
    /// weaker scope of an attempt.
    #[must_use]
    pub fn of_method(method: Method) -> Self {
        match method.class() {
            _ if matches!(method, Method::RevokeLease | Method::ReleaseLock) => Self::Repeatable,
            _ if method == Method::EtcdLeaseRevoke => Self::Repeatable,
            _ if matches!(method, Method::Hold | Method::Import | Method::RecordMirror) => {
                Self::Repeatable
            }
            // These writes never have a session.
            MethodClass::KeyWrite if matches!(method.service(), "Crdt" | "Leases" | "Etcd") => {
                Self::Write
            }
            MethodClass::KeyWrite | MethodClass::Multiplexed => Self::Attempt,
            MethodClass::KeyRead | MethodClass::LongPoll | MethodClass::Idempotent => Self::Read,
            MethodClass::MetaWrite => Self::Write,
        }
    }

    /// Adjusts the failure's outcome to this scope.
    #[must_use]
    pub fn report(self, failure: Failure) -> Failure {
        let outcome = match (self, failure.outcome()) {
            (OutcomeScope::Attempt, Outcome::NotApplied) if !failure.is_cached() => {
                Outcome::AttemptNotApplied
            }
            (OutcomeScope::Write, Outcome::AttemptNotApplied) => Outcome::NotApplied,
            (OutcomeScope::Repeatable, _) if is_rejection(&failure) => Outcome::AttemptNotApplied,
            (OutcomeScope::Read | OutcomeScope::Repeatable, _) => Outcome::Unspecified,
            _ => return failure,
        };
        Failure { outcome: outcome as i32, ..failure }
    }
}

/// Whether a request failed for what it is, who sent it or its keyspace's mode, and so before its
/// first step. Only an import can be fenced halfway, which leaves its rows to its successor.
fn is_rejection(failure: &Failure) -> bool {
    matches!(
        failure.reason().code(),
        Code::InvalidArgument
            | Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented
    ) || matches!(failure.reason(), Reason::WrongMode | Reason::TokenForeign)
}

/// Adds the delay after which a retry may succeed.
#[must_use]
pub fn retry_after(failure: Failure, millis: u64) -> Failure {
    Failure { retry_after: Duration::from_millis(millis).try_into().ok(), ..failure }
}

#[cfg(test)]
mod tests {
    use quorate_proto::reason::REASONS;

    use super::*;

    /// For every reason, a session's write is "not applied" only if the session records that, and a
    /// write without a session is never reported as a mere attempt.
    #[test]
    fn an_attempt_is_not_the_write() {
        let said =
            |subject: OutcomeScope, failure: &Failure| subject.report(failure.clone()).outcome();
        for row in &REASONS {
            let failure = Failure::of(row.reason, "why");
            let of_attempt = match row.outcome {
                Outcome::NotApplied
                    if ![Reason::NotANumber, Reason::Fenced, Reason::NoLease]
                        .contains(&row.reason) =>
                {
                    Outcome::AttemptNotApplied
                }
                outcome => outcome,
            };
            let of_write = match row.outcome {
                Outcome::AttemptNotApplied => Outcome::NotApplied,
                outcome => outcome,
            };
            assert_eq!(said(OutcomeScope::Attempt, &failure), of_attempt, "{:?}", row.reason);
            assert_eq!(said(OutcomeScope::Write, &failure), of_write, "{:?}", row.reason);
            assert_eq!(
                said(OutcomeScope::Read, &failure),
                Outcome::Unspecified,
                "{:?}",
                row.reason
            );
        }
        let barred = Failure {
            outcome: Outcome::NotApplied as i32,
            ..Failure::of(Reason::SequencePast, "barred by Cancel")
        };
        assert_eq!(said(OutcomeScope::Attempt, &barred), Outcome::NotApplied);
    }
}
