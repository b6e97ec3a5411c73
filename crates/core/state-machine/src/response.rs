//! Responses that applied commands return to their proposers.

use std::fmt;

use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb;
use quorate_proto::raft::v1::{ProgramOutcome, ProgramRefusal};
use quorate_proto::v1::{KeyspaceMode, Outcome, Reason, SessionTokenPart};

use crate::conflict::Conflict;
use crate::leases::LeaseResponse;
use crate::log_time::LogTime;
use crate::mode::{ModeState, wrong_mode};
use crate::operation::{NotANumber, OperationResult};

/// The response to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResponse {
    /// The write was evaluated: either all operations were applied, or a condition failed and none
    /// was.
    Completed(WriteResult),
    /// A transaction was evaluated or refused. This answers a Txn, a Decide, or a Cancel of either.
    Transaction(Box<TxnResponse>),
    /// The attempt holds all intents that the Prepare asked for.
    Prepared,
    /// The attempts of the Resolve hold no intents in this shard.
    Resolved,
    /// The resolutions of the TxnSteps were applied. These are the responses to its Prepares.
    Steps(Vec<CommandResponse>),
    /// The only resolution of the Resolve removed the intent of a strict cut.
    CutReleased {
        /// The log time since which that intent was held without interruption.
        prepared_at: LogTime,
    },
    /// The LeaseChange was applied.
    Leases(Box<LeaseResponse>),
    /// The Tick was applied.
    Ticked {
        /// The number of keys that it deleted.
        expired: usize,
    },
    /// The import was applied.
    Imported {
        /// How many of its first plain rows were applied. The others need another entry.
        rows: usize,
        /// Whether keys may remain after a `clear`.
        more: bool,
    },
    /// The command of a CRDT shard was applied.
    Crdt(quorate_crdt::Applied),
    /// The write through the etcd API was applied, or refused without effect.
    Etcd(EtcdResponse),
    /// The cancelled sequence was not applied and never will be.
    Cancelled,
    /// The command was rejected and changed nothing.
    Rejected(Rejection),
    /// The cluster map was changed.
    MapChanged {
        /// The new map's epoch.
        epoch: u64,
    },
    /// The cluster map was not changed, because the proposer expected a different epoch.
    MapConflict {
        /// The current map's epoch; 0 means there is no map yet.
        epoch: u64,
    },
}

/// The result of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// Whether all conditions held. If not, no operation was applied.
    pub applied: bool,
    /// Whether this is the cached response to an earlier attempt.
    pub replayed: bool,
    /// The revision of every key that it wrote. That is the index of its log entry or, in a shard
    /// that counts revisions, the counter after the entry.
    pub index: u64,
    /// The log time of that entry.
    pub log_time: LogTime,
    /// One result for each operation, in order.
    pub results: Vec<OperationResult>,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnResponse {
    /// The results or the refusal. A cached one has only small values.
    pub outcome: ProgramOutcome,
    /// Whether this is the cached response to an earlier attempt. A Decide then changed nothing,
    /// and its own attempt must be aborted.
    pub replayed: bool,
    /// As [`WriteResult::index`], for the Txn or Decide entry.
    pub index: u64,
    /// The commit time.
    pub log_time: LogTime,
    /// The index of each Prepare; empty for a transaction on one shard.
    pub prepared: Vec<SessionTokenPart>,
}

impl Eq for TxnResponse {}

/// The result of a write through the etcd API. That of a compaction has no responses.
#[derive(Clone, Debug, PartialEq)]
pub struct EtcdResponse(pub Result<Box<etcdserverpb::TxnResponse>, EtcdError>);

impl Eq for EtcdResponse {}

/// The session limit that a write exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionLimitExceeded {
    /// The session has too many unacknowledged sequences.
    Session {
        /// The limit.
        sequences: usize,
    },
    /// The shard's session table is full.
    Table {
        /// The table's size limit in bytes.
        bytes: u64,
    },
    /// The client has used its quota: its sessions occupy at least as much as the table has free.
    ClientQuota {
        /// The bytes used by the client's sessions.
        own: u64,
        /// The free bytes in the table, which are the client's current limit.
        free: u64,
    },
    /// The shard's table of idempotency keys is full.
    IdempotencyTable {
        /// The table's size limit in bytes.
        bytes: u64,
    },
    /// The principal's idempotency keys occupy at least as much as their table has free.
    IdempotencyQuota {
        /// The bytes used by the principal's keys.
        own: u64,
        /// The free bytes in the table, which are the principal's current limit.
        free: u64,
    },
}

/// The reason a command was rejected without effect. Only [`Rejection::NotANumber`] is cached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The command's shard, epoch or key does not belong to this group.
    WrongShard {
        /// The mismatch, and what the group owns.
        detail: String,
    },
    /// The session is older than its time to live.
    SessionExpired {
        /// The shard's log time.
        log_time: LogTime,
    },
    /// The session's creation time is more than a second ahead of the shard's log time.
    SessionFromFuture {
        /// The shard's log time.
        log_time: LogTime,
    },
    /// The session belongs to another principal, or to none.
    SessionForeign,
    /// The client has already acknowledged this sequence.
    SequencePast {
        /// The sequence of the command.
        sequence: u64,
        /// The lowest sequence that can still be used.
        answered_below: u64,
    },
    /// The session ended with an earlier write, which was marked as the last.
    SessionEnded {
        /// The sequence of the command.
        sequence: u64,
    },
    /// The sequence was cancelled before the write arrived.
    SequenceCancelled {
        /// The sequence.
        sequence: u64,
    },
    /// The sequence was already used for different operations.
    SequenceReused {
        /// The sequence.
        sequence: u64,
    },
    /// The idempotency key was already used for different operations.
    IdempotencyKeyReused,
    /// The session, a table of cached responses or the client's quota is full.
    SessionsFull(SessionLimitExceeded),
    /// An increment found a non-numeric value or would overflow. Retries within a session get the
    /// same rejection, even if the value has changed.
    NotANumber(NotANumber),
    /// A prepared transaction holds a conflicting intent. Of several, this is the oldest.
    KeyLocked(Conflict),
    /// A Decide was logged outside the shard and term of its coordinator.
    WrongTerm {
        /// The shard of the entry.
        shard: u64,
        /// The term of the entry.
        term: u64,
    },
    /// The commit time of a Decide would be later than a participant accepts.
    TimeAhead {
        /// The shard's log time.
        log_time: LogTime,
    },
    /// The shard has no room for another transaction until others are resolved.
    TxnsFull {
        /// What the limit counts.
        what: &'static str,
        /// The limit.
        limit: u64,
    },
    /// A Prepare or Decide exceeds a limit by itself.
    TxnTooLarge {
        /// What the limit counts.
        what: &'static str,
        /// The limit.
        limit: u64,
    },
    /// The rows that a Prepare would lock exceed a limit.
    Refused(Box<ProgramRefusal>),
    /// The shard has this mode, which excludes the command.
    WrongMode(KeyspaceMode),
    /// An import is of another mode epoch, or of an earlier round, than this state of the shard.
    ImportFenced(ModeState),
    /// The state of a CRDT shard does not allow the command.
    Crdt(quorate_crdt::Rejected),
    /// The command is invalid; a correct node never proposes it.
    Malformed {
        /// What is wrong.
        detail: String,
    },
    /// The new cluster map is invalid.
    BadMap {
        /// The violated rule.
        detail: String,
    },
}

impl Rejection {
    pub(crate) fn malformed(detail: impl Into<String>) -> Self {
        Self::Malformed { detail: detail.into() }
    }

    /// Returns the reason in the API's error table.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Rejection::WrongShard { .. } => Reason::WrongShard,
            Rejection::SessionExpired { .. } => Reason::SessionExpired,
            Rejection::SessionFromFuture { .. } => Reason::SessionFromFuture,
            Rejection::SessionForeign => Reason::SessionForeign,
            Rejection::SequencePast { .. }
            | Rejection::SessionEnded { .. }
            | Rejection::SequenceCancelled { .. } => Reason::SequencePast,
            Rejection::SequenceReused { .. } | Rejection::IdempotencyKeyReused => {
                Reason::SequenceReused
            }
            Rejection::SessionsFull(_) => Reason::SessionsFull,
            Rejection::NotANumber(_) => Reason::NotANumber,
            Rejection::KeyLocked(_) => Reason::KeyLocked,
            Rejection::WrongTerm { .. } => Reason::Contended,
            Rejection::TimeAhead { .. } => Reason::TimeAhead,
            Rejection::TxnsFull { .. } => Reason::Overloaded,
            Rejection::TxnTooLarge { .. } | Rejection::Refused(_) => Reason::TooLarge,
            Rejection::WrongMode(_) | Rejection::ImportFenced(_) => Reason::WrongMode,
            Rejection::Crdt(rejected) => rejected.reason(),
            Rejection::Malformed { .. } | Rejection::BadMap { .. } => Reason::BadRequest,
        }
    }

    /// Returns the outcome to report. With [`Outcome::AttemptNotApplied`], an earlier attempt may
    /// have been applied, although its response is not available.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Rejection::SessionExpired { .. }
            | Rejection::SessionForeign
            | Rejection::SequencePast { .. }
            | Rejection::SessionEnded { .. }
            | Rejection::IdempotencyKeyReused
            | Rejection::SequenceReused { .. } => Outcome::AttemptNotApplied,
            _ => Outcome::NotApplied,
        }
    }

    /// Returns the exceeded limit, if any.
    #[must_use]
    pub fn limit(&self) -> Option<u64> {
        match self {
            Rejection::SessionsFull(SessionLimitExceeded::Session { sequences }) => {
                Some(*sequences as u64)
            }
            Rejection::SessionsFull(
                SessionLimitExceeded::Table { bytes }
                | SessionLimitExceeded::IdempotencyTable { bytes },
            ) => Some(*bytes),
            Rejection::SessionsFull(
                SessionLimitExceeded::ClientQuota { free, .. }
                | SessionLimitExceeded::IdempotencyQuota { free, .. },
            ) => Some(*free),
            Rejection::TxnsFull { limit, .. } | Rejection::TxnTooLarge { limit, .. } => {
                Some(*limit)
            }
            Rejection::Refused(refusal) => Some(refusal.limit),
            _ => None,
        }
    }

    /// Returns the shard's log time, if the client needs it to open a session that the shard
    /// accepts, or an operator to accept that time.
    #[must_use]
    pub fn log_time(&self) -> Option<LogTime> {
        match self {
            Rejection::SessionExpired { log_time }
            | Rejection::SessionFromFuture { log_time }
            | Rejection::TimeAhead { log_time } => Some(*log_time),
            _ => None,
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::WrongShard { detail } => write!(f, "{detail}; fetch the cluster map again"),
            Rejection::SessionForeign => {
                write!(f, "the session does not belong to this principal; open a new one")
            }
            Rejection::SessionExpired { log_time } => {
                write!(f, "the session has expired (shard log time {log_time}); open a new one")
            }
            Rejection::SessionFromFuture { log_time } => write!(
                f,
                "the session was created more than a second ahead of the shard's log time, \
                 {log_time}, by a node with a fast clock; open a new one with that time as the \
                 upper bound, or use another node"
            ),
            Rejection::SequencePast { sequence, answered_below } => write!(
                f,
                "sequence {sequence} is no longer cached: the client acknowledged all sequences \
                 below {answered_below}"
            ),
            Rejection::SessionEnded { sequence } => {
                write!(f, "sequence {sequence} is invalid: another write closed the session")
            }
            Rejection::SequenceCancelled { sequence } => {
                write!(f, "sequence {sequence} was cancelled and will never be applied")
            }
            Rejection::SequenceReused { sequence } => {
                write!(f, "sequence {sequence} was already used for different operations")
            }
            Rejection::SessionsFull(SessionLimitExceeded::Session { sequences }) => write!(
                f,
                "the session has reached its limit of {sequences} unacknowledged sequences"
            ),
            Rejection::SessionsFull(SessionLimitExceeded::Table { bytes }) => write!(
                f,
                "the shard's session table has reached its limit of {bytes} bytes; space is freed \
                 when sessions expire"
            ),
            Rejection::SessionsFull(SessionLimitExceeded::ClientQuota { own, free }) => write!(
                f,
                "session quota exceeded: this client address uses {own} bytes of the shard's \
                 session table, and may not use more than the {free} bytes that are free; space is \
                 freed when sessions expire"
            ),
            Rejection::IdempotencyKeyReused => f.write_str(
                "the idempotency key was already used for a different write; use a new key for \
                 each write",
            ),
            Rejection::SessionsFull(SessionLimitExceeded::IdempotencyTable { bytes }) => write!(
                f,
                "the shard's table of idempotency keys has reached its limit of {bytes} bytes; \
                 space is freed when keys expire"
            ),
            Rejection::SessionsFull(SessionLimitExceeded::IdempotencyQuota { own, free }) => {
                write!(
                    f,
                    "this user's idempotency keys take {own} bytes of the shard's table, and may \
                     not take more than the {free} bytes that are free; space is freed when keys \
                     expire"
                )
            }
            Rejection::NotANumber(NotANumber { overflow: false, .. }) => {
                f.write_str("the value is not a decimal signed 64-bit number")
            }
            Rejection::NotANumber(NotANumber { overflow: true, .. }) => {
                f.write_str("the sum does not fit a signed 64-bit number")
            }
            Rejection::KeyLocked(Conflict { holder, .. }) => write!(
                f,
                "a key is locked by the prepared transaction {}; try again, or see `kvctl txns`",
                hex::encode(&holder.attempt.id)
            ),
            Rejection::WrongTerm { shard, term } => write!(
                f,
                "the transaction's coordinator was replaced by the leader of shard {shard} in term \
                 {term}; try again"
            ),
            Rejection::TimeAhead { log_time } => write!(
                f,
                "the commit time {log_time} is too far ahead of a participant's clock; correct the \
                 clocks, or run `kvctl time accept {}`",
                log_time.millis()
            ),
            Rejection::TxnsFull { what, limit } => write!(
                f,
                "the shard has reached its limit of {limit} {what}; try again, or see `kvctl txns`"
            ),
            Rejection::TxnTooLarge { what, limit } => {
                write!(f, "the transaction needs more than the limit of {limit} {what}; split it")
            }
            Rejection::Refused(refusal) => f.write_str(&refusal.failure().message),
            Rejection::WrongMode(mode) => f.write_str(&wrong_mode(*mode).message),
            Rejection::ImportFenced(ModeState { mode, epoch, round }) => write!(
                f,
                "the import is superseded: the keyspace is in {} mode, at mode epoch {epoch} and \
                 round {round}; check for another restore or mirror",
                mode.name()
            ),
            Rejection::Crdt(rejected) => write!(f, "{rejected}"),
            Rejection::Malformed { detail } => write!(f, "the command is malformed: {detail}"),
            Rejection::BadMap { detail } => write!(f, "invalid cluster map: {detail}"),
        }
    }
}
