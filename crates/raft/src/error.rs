//! Error types of proposals, reads, transfers and restores.

use thiserror::Error;

use crate::config::ConfigError;
use crate::membership::{InvalidConfChange, MembershipError};
use crate::types::{Index, LogId, Replica, ReplicaId, Term};

/// Why a proposal was rejected. Nothing was appended.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Error)]
pub enum ProposeError {
    /// This replica is not the leader.
    #[error("not the leader{}", hint_text(.hint))]
    NotLeader {
        /// The leader, if known.
        hint: Option<Replica>,
    },
    /// A leadership transfer is in progress.
    #[error("leadership is being transferred to {to}")]
    Transferring {
        /// The transferee.
        to: ReplicaId,
    },
    /// The limit on uncommitted bytes is reached.
    #[error("{uncommitted} bytes are proposed and not yet committed; the limit is {limit}")]
    Full {
        /// Bytes waiting for commit.
        uncommitted: u64,
        /// The limit, [`crate::Config::max_uncommitted_bytes`].
        limit: u64,
    },
    /// The entry itself is too large and will never be accepted.
    #[error("an entry of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The size of the entry, with overhead.
        bytes: u64,
        /// The limit, [`crate::Config::max_entry_bytes`].
        limit: u64,
    },
}

/// Why a read was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Error)]
pub enum ReadError {
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// A leadership transfer is in progress.
    #[error("leadership is being transferred to {to}")]
    Transferring {
        /// The transferee.
        to: ReplicaId,
    },
    /// Too many reads are waiting.
    #[error("{limit} reads are already waiting")]
    Full {
        /// The limit, [`crate::Config::max_pending_reads`].
        limit: usize,
    },
}

/// Why a leadership transfer was not started.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Error)]
pub enum TransferError {
    /// This replica is not the leader.
    #[error("not the leader{}", hint_text(.hint))]
    NotLeader {
        /// The leader, if known.
        hint: Option<Replica>,
    },
    /// The target is already the leader.
    #[error("{0} is already the leader")]
    AlreadyLeader(ReplicaId),
    /// The target is not a voter of the group.
    #[error("{0} is not a voter of the group")]
    NotVoter(ReplicaId),
}

/// Why a membership change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Error)]
pub enum ChangeError {
    /// This replica is not the leader.
    #[error("not the leader{}", hint_text(.hint))]
    NotLeader {
        /// The leader, if known.
        hint: Option<Replica>,
    },
    /// A leadership transfer is in progress.
    #[error("leadership is being transferred to {to}")]
    Transferring {
        /// The transferee.
        to: ReplicaId,
    },
    /// The leader has not yet committed an entry of its term.
    #[error("the new leader has not committed an entry yet; retry shortly")]
    NothingCommitted,
    /// An earlier change is still in progress.
    #[error("the change at entry {index} is still in progress; retry when it completes")]
    Unfinished {
        /// The last entry of that change so far.
        index: Index,
    },
    /// A learner to be promoted is unreachable.
    #[error("{0} is unreachable and cannot be promoted")]
    Silent(ReplicaId),
    /// A learner to be promoted is too far behind.
    #[error("{replica} has not caught up: it holds entries through {matched} of {last}")]
    Behind {
        /// The replica.
        replica: ReplicaId,
        /// Its match index.
        matched: Index,
        /// The leader's last index.
        last: Index,
    },
    /// The change is invalid for the current membership.
    #[error(transparent)]
    Misfit(#[from] InvalidConfChange),
}

/// Why a replica cannot start from its restored state. The core never repairs corruption.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Error)]
pub enum RestoreError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The log has a gap.
    #[error("expected entry {expected} in the log, found {found}")]
    Gap {
        /// The expected index.
        expected: Index,
        /// The entry found instead.
        found: LogId,
    },
    /// An entry's term is below its predecessor's or above the hard state's.
    #[error("entry {found} follows an entry of term {before}; the hard state's term is {current}")]
    Term {
        /// The offending entry.
        found: LogId,
        /// The term of the entry before it.
        before: Term,
        /// The term of the hard state.
        current: Term,
    },
    /// The log does not contain the last applied entry.
    #[error("the state machine has applied {applied}, but the log ranges from {base} to {last}")]
    Applied {
        /// The last entry the state machine has applied.
        applied: LogId,
        /// The position before the first entry.
        base: LogId,
        /// The last entry.
        last: LogId,
    },
    /// The log ends before the commit index.
    #[error("entries through {commit} are committed, but the log ends at {last}")]
    Commit {
        /// The restored commit index.
        commit: Index,
        /// The last entry.
        last: LogId,
    },
    /// A membership entry cannot be read.
    #[error("the membership entry at {index} cannot be read: {source}")]
    Membership {
        /// The entry's index.
        index: Index,
        /// The decoding error.
        source: MembershipError,
    },
}

fn hint_text(hint: &Option<Replica>) -> String {
    match hint {
        Some(leader) => format!(" ({} on {} is)", leader.id, leader.node),
        None => " (leader unknown)".to_owned(),
    }
}
