//! The outcome that a failed call reports to its caller. All failures of the services pass through
//! here, so that no place that refuses a write has to think of sessions.
//!
//! A write with a session may be sent again with the same sequence, and of an earlier attempt the
//! node that refuses this one knows nothing: it may be applied, or be on its way. So a refusal says
//! "not applied" of such a write only where the session itself remembers it; otherwise it speaks of
//! this attempt alone. A write without a session has one attempt, and what is true of that is true
//! of it.

use std::time::Duration;

use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::{Failure, Outcome};

/// The subject of an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Nothing: the call changes nothing.
    Read,
    /// A write that is sent once.
    Write,
    /// One attempt of a write that may be sent more than once, or a question about such a write.
    Attempt,
}

impl Subject {
    /// The subject of a call whose message was not read: whether a write has a session is not
    /// known, and what is said of an attempt is true of every write.
    #[must_use]
    pub fn of_unread(method: Method) -> Self {
        match method.class() {
            MethodClass::KeyWrite | MethodClass::Multiplexed => Self::Attempt,
            MethodClass::KeyRead | MethodClass::Idempotent => Self::Read,
            MethodClass::MetaWrite => Self::Write,
        }
    }

    /// The failure as it is reported to the caller.
    #[must_use]
    pub fn report(self, failure: Failure) -> Failure {
        let outcome = match (self, failure.outcome()) {
            (Subject::Attempt, Outcome::NotApplied) if !failure.is_remembered() => {
                Outcome::AttemptNotApplied
            }
            (Subject::Write, Outcome::AttemptNotApplied) => Outcome::NotApplied,
            (Subject::Read, _) => Outcome::Unspecified,
            _ => return failure,
        };
        Failure { outcome: outcome as i32, ..failure }
    }
}

/// Adds the delay after which a retry may succeed.
#[must_use]
pub fn retry_after(failure: Failure, millis: u64) -> Failure {
    Failure { retry_after: Duration::from_millis(millis).try_into().ok(), ..failure }
}

#[cfg(test)]
mod tests {
    use quorate_proto::reason::REASONS;
    use quorate_proto::v1::Reason;

    use super::*;

    /// Every reason of the error table: no write of a session is called "not applied" unless the
    /// session remembers it, and a write without one is never left half said.
    #[test]
    fn an_attempt_is_not_the_write() {
        let said = |subject: Subject, failure: &Failure| subject.report(failure.clone()).outcome();
        for row in &REASONS {
            let failure = Failure::of(row.reason, "why");
            let of_attempt = match row.outcome {
                Outcome::NotApplied if row.reason != Reason::NotANumber => {
                    Outcome::AttemptNotApplied
                }
                outcome => outcome,
            };
            let of_write = match row.outcome {
                Outcome::AttemptNotApplied => Outcome::NotApplied,
                outcome => outcome,
            };
            assert_eq!(said(Subject::Attempt, &failure), of_attempt, "{:?}", row.reason);
            assert_eq!(said(Subject::Write, &failure), of_write, "{:?}", row.reason);
            assert_eq!(said(Subject::Read, &failure), Outcome::Unspecified, "{:?}", row.reason);
        }
        let barred = Failure {
            outcome: Outcome::NotApplied as i32,
            ..Failure::of(Reason::SequencePast, "barred by Cancel")
        };
        assert_eq!(said(Subject::Attempt, &barred), Outcome::NotApplied);
    }
}
