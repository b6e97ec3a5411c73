//! Faults that stop a replica, because continuing could violate the group's safety.

use thiserror::Error;

use crate::membership::MembershipError;
use crate::types::{Index, LogId, ReplicaId, Term};

/// A fatal condition of one replica. Until it is restarted, the replica does not vote, append, send
/// or apply. The rest of the group continues without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Error)]
pub enum Fault {
    /// The leader's log conflicts with a locally committed entry. This violates Leader Completeness
    /// (Raft paper §5.4), so one of the two logs is not the group's.
    #[error("{leader} leads term {term} with the entry {theirs} where {ours} is committed here")]
    Fork {
        /// The leader.
        leader: ReplicaId,
        /// Its term.
        term: Term,
        /// The locally committed entry.
        ours: LogId,
        /// The leader's entry at the same index.
        theirs: LogId,
    },
    /// The leader sent an entry with the same index and term as a local one, but different content.
    /// This violates Log Matching (Raft paper §5.3), so one of them is corrupt or forged.
    #[error("{leader} has sent the entry {entry} with content that differs from the local entry")]
    Twin {
        /// The leader.
        leader: ReplicaId,
        /// The id of both entries.
        entry: LogId,
    },
    /// The leader sent a membership that this build cannot decode. It would take effect when
    /// appended, so the replica cannot even vote safely.
    #[error(
        "the membership entry at {index} cannot be decoded and may need a newer version: {source}"
    )]
    Membership {
        /// The position of the entry.
        index: Index,
        /// The decoding error.
        source: MembershipError,
    },
}
