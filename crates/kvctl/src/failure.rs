//! The error type of commands, with its exit code and its text and JSON forms.

use std::fmt;
use std::io;
use std::time::Duration;

use quorate_client::{Code, Error, WriteId};
use serde_json::Value;

use crate::exit::Exit;
use crate::output::json::Object;
use crate::wire::{Outcome, Reason};

/// The failure of a command, or of one of its items.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The exit code of the command.
    pub exit: Exit,
    /// A human-readable message.
    pub message: String,
    /// Details of the failed request, or `None` for a local failure.
    pub request: Option<Box<RequestFailure>>,
    /// Whether standard output was closed by its reader, in which case nothing is reported.
    pub broken_pipe: bool,
}

/// Details of a failed request, from the cluster or the client library.
#[derive(Clone, Debug, Default)]
pub struct RequestFailure {
    /// The reason as in the error table, or the name of the gRPC code if no node gave a reason.
    pub reason: &'static str,
    /// Whether the write was applied.
    pub outcome: Outcome,
    /// Minimum time before a retry.
    pub retry_after: Option<Duration>,
    /// The id of the request in node logs; empty if unknown.
    pub request_id: String,
    /// The id of the write, if a retry with it is safe.
    pub write: Option<WriteId>,
}

/// The result of a command or of a part of it.
pub type Result<T, E = Failure> = std::result::Result<T, E>;

impl Failure {
    /// Creates a failure for an invalid command line or input.
    pub fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    /// Creates a failure with the given exit code.
    pub fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure { exit, message: message.into(), request: None, broken_pipe: false }
    }

    /// Creates a refusal that kvctl has derived from the cluster's state.
    pub fn refused(reason: &'static str, message: impl Into<String>) -> Failure {
        let request = RequestFailure { reason, ..RequestFailure::default() };
        Failure { request: Some(Box::new(request)), ..Failure::new(Exit::Refused, message) }
    }

    /// Creates the failure for a write that was abandoned while in flight.
    pub fn unknown(message: impl Into<String>, write: Option<WriteId>) -> Failure {
        let request = RequestFailure {
            reason: "OUTCOME_UNKNOWN",
            outcome: Outcome::Unknown,
            write,
            ..RequestFailure::default()
        };
        Failure { request: Some(Box::new(request)), ..Failure::new(Exit::Unknown, message) }
    }

    /// Converts a local failure that followed an applied write into an unknown outcome. The user
    /// did not get the response, but can retry to obtain it.
    #[must_use]
    pub fn after_applied_write(self, write: Option<WriteId>) -> Failure {
        if self.exit != Exit::Usage || self.request.is_some() || self.broken_pipe {
            return self;
        }
        let request = RequestFailure { reason: "ANSWER_LOST", write, ..RequestFailure::default() };
        let message = format!("applied, but the response could not be printed: {}", self.message);
        Failure { request: Some(Box::new(request)), ..Failure::new(Exit::Unknown, message) }
    }

    /// Creates a failure for a file I/O error.
    pub fn file(path: &std::path::Path, error: &io::Error) -> Failure {
        Failure::usage(format!("{}: {}", path.display(), plain(error)))
    }

    /// Returns the failure as one JSON object, for `-o json`.
    pub fn json(&self, retry_command: Option<&str>) -> Value {
        self.json_of(Object::new(), retry_command)
    }

    /// Returns the id of the write to retry, if its outcome is unknown and a retry is safe.
    pub fn write(&self) -> Option<&WriteId> {
        self.request.as_ref().and_then(|request| request.write.as_ref())
    }

    /// Like [`Failure::json`], but starts with the fields in `item`.
    pub fn json_of(&self, item: Object, retry_command: Option<&str>) -> Value {
        self.object(item).with_some("ask_again", retry_command).into()
    }

    fn object(&self, item: Object) -> Object {
        let request = self.request.clone().unwrap_or_default();
        let reason = match (&self.request, self.exit) {
            (Some(request), _) => request.reason,
            (_, Exit::Usage) => "USAGE",
            (_, Exit::Interrupted) => "INTERRUPTED",
            _ => "UNSPECIFIED",
        };
        item.with("reason", reason)
            .with("outcome", outcome(request.outcome))
            .with("message", self.message.as_str())
            .with_some("retry_after_ms", request.retry_after.map(millis))
            .with_some(
                "request_id",
                Some(request.request_id).filter(|request_id| !request_id.is_empty()),
            )
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        let Some(request) = &self.request else { return Ok(()) };
        if let Some(after) = request.retry_after.filter(|after| !after.is_zero()) {
            write!(f, "; retry after {}", crate::duration::format_rounded(after))?;
        }
        if !request.request_id.is_empty() {
            write!(f, " (request {})", request.request_id)?;
        }
        Ok(())
    }
}

/// Output that cannot be written ends the command; a closed pipe is not an error.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let broken_pipe = error.kind() == io::ErrorKind::BrokenPipe;
        let exit = if broken_pipe { Exit::Done } else { Exit::Usage };
        Failure { broken_pipe, ..Failure::new(exit, format!("standard output: {}", plain(&error))) }
    }
}

/// Formats an I/O error without the OS error number.
fn plain(error: &io::Error) -> String {
    let text = error.to_string();
    match text.find(" (os error") {
        Some(end) => text[..end].to_owned(),
        None => text,
    }
}

/// Returns the name of an outcome in JSON; null if there is no outcome.
fn outcome(outcome: Outcome) -> Value {
    match outcome {
        Outcome::Unspecified => Value::Null,
        Outcome::NotApplied => "not_applied".into(),
        Outcome::Unknown => "unknown".into(),
        Outcome::Applied => "applied".into(),
        Outcome::AttemptNotApplied => "attempt_not_applied".into(),
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let write = match &error {
            Error::Unknown { write, .. } => write.clone(),
            _ => None,
        };
        let unknown = error.is_unknown();
        let detail = error.detail();
        let applied = detail.outcome == Outcome::Applied;
        Failure {
            exit: if unknown { Exit::Unknown } else { exit_of(detail.code) },
            message: match unknown {
                true if applied => format!("the write stands: {}", detail.message),
                true => format!("the outcome is unknown: {}", detail.message),
                false if detail.reason == Some(Reason::WrongKind) => in_commands(&detail.message),
                false => detail.message.clone(),
            },
            request: Some(Box::new(RequestFailure {
                reason: detail.reason_name(),
                outcome: if unknown && !applied { Outcome::Unknown } else { detail.outcome },
                retry_after: detail.retry_after,
                request_id: detail.request_id.clone(),
                write,
            })),
            broken_pipe: false,
        }
    }
}

impl From<quorate_backup::transfer::Error> for Failure {
    fn from(error: quorate_backup::transfer::Error) -> Failure {
        use quorate_backup::transfer::Error::*;
        let reason = match error {
            Client(error) => return error.into(),
            // A transfer can be repeated whatever became of its last request.
            Unavailable(error) => return Failure { exit: Exit::Unavailable, ..error.into() },
            Compacted { .. } => "COMPACTED",
            NotRecording { .. } => "NOT_RECORDING",
            KeyspaceGone { .. } => "BAD_KEYSPACE",
            HistoryChanged => "TOKEN_FOREIGN",
            Fenced { .. } => "WRONG_MODE",
            Incompatible { .. } | Placement { .. } => "CHANGE_REFUSED",
        };
        Failure::refused(reason, error.to_string())
    }
}

/// Replaces advice that nodes before 0.3.0 word only for users of the API.
fn in_commands(message: &str) -> String {
    let crdt = "read it with get or scan, and change it with incr, add, remove, put or del";
    message.replace("use the Crdt service", crdt).replace("the Kv service", "get, put and del")
}

/// Maps the gRPC code of a failed read or unapplied write to an exit code.
fn exit_of(code: Code) -> Exit {
    match code {
        // OUT_OF_RANGE means a message too large for the other side to decode.
        Code::InvalidArgument | Code::OutOfRange => Exit::Usage,
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Cancelled
        | Code::Unknown
        | Code::Aborted => Exit::Unavailable,
        Code::FailedPrecondition
        | Code::Unimplemented
        | Code::DataLoss
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::NotFound
        | Code::AlreadyExists => Exit::Refused,
        // A failure is never OK.
        Code::Ok | Code::Internal => Exit::Bug,
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Detail;

    use super::*;

    fn detail(code: Code, reason: Reason) -> Box<Detail> {
        Box::new(Detail {
            code,
            reason: Some(reason),
            message: "no".into(),
            outcome: reason.outcome(),
            shard: 0,
            leader_node_id: 0,
            retry_after: None,
            request_id: String::new(),
            field: String::new(),
            limit: 0,
            config_key: String::new(),
            log_time: 0,
        })
    }

    /// Every reason of the error table, with the exit code that the interface promises for it.
    #[test]
    fn every_reason_has_its_exit_code() {
        use Reason::*;
        let refused = [
            ChangeRefused,
            TooStale,
            TokenAhead,
            WrongShard,
            TokenForeign,
            SessionExpired,
            SequencePast,
            SessionFromFuture,
            NotANumber,
            NotOffered,
            ReplicaDamaged,
            Unauthenticated,
            PermissionDenied,
            SessionForeign,
            TimeAhead,
            Sealed,
            TooManySiblings,
            BelowBound,
            Compacted,
            NotRecording,
            NoLease,
            Fenced,
            WrongMode,
        ];
        let usage = [
            SequenceReused,
            BadKey,
            BadValue,
            TooLarge,
            BadCondition,
            BadKeyspace,
            CrossShard,
            BadToken,
            BadPageToken,
            BadLevel,
            BadRequest,
            NoPartition,
            WrongKind,
            BadContext,
        ];
        let unavailable = [
            NoLeader,
            NoQuorum,
            Starting,
            Draining,
            StorageFailed,
            NotTransferred,
            ReadTimeout,
            Overloaded,
            Quota,
            DiskFull,
            SessionsFull,
            AuthUnconfirmed,
            KeyLocked,
            Contended,
            JournalFull,
            NoRights,
            WriterSilent,
        ];
        let expected = [
            (Exit::Refused, &refused[..]),
            (Exit::Usage, &usage),
            (Exit::Unavailable, &unavailable),
            (Exit::Bug, &[Internal]),
        ];
        let mut seen = vec![OutcomeUnknown, FewerCopies];
        for (exit, reasons) in expected {
            for &reason in reasons {
                let error = Error::NotApplied(detail(reason.code(), reason));
                assert_eq!(Failure::from(error).exit, exit, "{reason:?}");
                seen.push(reason);
            }
        }
        let known = (1..).map_while(|number| Reason::try_from(number).ok()).count();
        assert_eq!(seen.len(), known, "a reason is missing here");
    }

    #[test]
    fn an_unknown_outcome_outweighs_every_code() {
        let write = Some(WriteId { session: vec![1; 24].into(), sequence: 1 });
        for code in [Code::Unavailable, Code::InvalidArgument, Code::Internal, Code::Unknown] {
            let detail = detail(code, Reason::OutcomeUnknown);
            let failure = Failure::from(Error::Unknown { detail, write: write.clone() });
            assert_eq!(failure.exit, Exit::Unknown);
            assert_eq!(failure.json(None)["outcome"], "unknown");
            assert_eq!(failure.request.unwrap().write, write);
        }
    }

    #[test]
    fn a_failure_is_one_json_object() {
        let mut failure = Failure::new(Exit::Unavailable, "shard 3 has no leader");
        failure.request = Some(Box::new(RequestFailure {
            reason: "NO_LEADER",
            outcome: Outcome::NotApplied,
            retry_after: Some(Duration::from_millis(250)),
            request_id: "r-1".into(),
            write: None,
        }));
        assert_eq!(
            failure.json(None).to_string(),
            concat!(
                r#"{"reason":"NO_LEADER","outcome":"not_applied","#,
                r#""message":"shard 3 has no leader","retry_after_ms":250,"request_id":"r-1"}"#
            )
        );
        assert_eq!(failure.to_string(), "shard 3 has no leader; retry after 250 ms (request r-1)");
        assert_eq!(
            Failure::usage("no").json(Some("kvctl put")).to_string(),
            r#"{"reason":"USAGE","outcome":null,"message":"no","ask_again":"kvctl put"}"#
        );
    }

    #[test]
    fn a_closed_pipe_is_not_a_failure() {
        let gone = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(gone.broken_pipe && gone.exit == Exit::Done);
        let full = Failure::from(io::Error::from(io::ErrorKind::StorageFull));
        assert!(!full.broken_pipe && full.exit == Exit::Usage);
    }
}
