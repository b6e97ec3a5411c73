//! Identifiers, log positions and entries, which every other module uses.

use std::fmt;

use bytes::Bytes;

/// Declares a `u64` newtype whose `Display` is a letter and the number.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id! {
    /// A node: one process with one data directory. Chosen by the operator, never 0.
    NodeId, "n"
}
id! {
    /// A Raft group, which replicates one shard. Group 0 is the meta group.
    GroupId, "g"
}
id! {
    /// A group's member on one node, and the identity that votes. Ids are never reused, so a node
    /// that lost its disk cannot repeat a forgotten vote.
    ReplicaId, "r"
}
id! {
    /// A Raft term (Raft paper §5.1). Term 0 is before the first election.
    Term, ""
}
id! {
    /// A position in the log. The first entry has index 1; 0 is the position before it.
    Index, ""
}
id! {
    /// A time in units of 10 ms, from a clock that advances during suspend (`CLOCK_BOOTTIME`). The
    /// core reads no clock, so every input carries one.
    Ticks, ""
}

impl GroupId {
    /// The meta group, which replicates the cluster map.
    pub const META: Self = Self(0);
}

impl Term {
    /// The highest valid term, 2^63 − 1. Messages with a higher term are dropped as corrupt, so a
    /// replica in this term never campaigns.
    pub const LAST: Self = Self(u64::MAX / 2);

    /// The term after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl Index {
    /// The index after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The index before this one; 0 stays 0.
    #[must_use]
    pub fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Ticks {
    /// A deadline that never expires.
    pub const NEVER: Self = Self(u64::MAX);

    /// Adds `span`, saturating at [`Ticks::NEVER`].
    #[must_use]
    pub fn after(self, span: Ticks) -> Self {
        Self(self.0.saturating_add(span.0))
    }

    /// Returns the time since `earlier`, saturating at 0.
    #[must_use]
    pub fn since(self, earlier: Ticks) -> Self {
        Self(self.0.saturating_sub(earlier.0))
    }
}

/// The id of a log entry. Two entries with the same `LogId` in one group are the same entry,
/// and so are all entries before them (Log Matching, Raft paper §5.3).
///
/// The derived order compares the term first: it is the "up-to-date" order of the election
/// restriction (Raft paper §5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's position.
    pub index: Index,
}

impl LogId {
    /// The position before the first entry of every log.
    pub const ZERO: LogId = LogId { term: Term(0), index: Index(0) };

    /// Creates a log id.
    #[must_use]
    pub fn new(term: Term, index: Index) -> Self {
        Self { term, index }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// A replica's id and the node that hosts it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Replica {
    /// The identity that votes and acknowledges.
    pub id: ReplicaId,
    /// The node that hosts it; used only for delivery.
    pub node: NodeId,
}

impl Replica {
    /// Creates a replica address.
    #[must_use]
    pub fn new(id: ReplicaId, node: NodeId) -> Self {
        Self { id, node }
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)
    }
}

/// Identifies one period of replication from a leader to a follower. The leader ignores responses
/// from other sessions, such as an earlier term or a member that was since removed and re-added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicationSession {
    /// The leader's term.
    pub term: Term,
    /// Counts the sessions that the leader has opened in that term.
    pub counter: u64,
}

impl fmt::Display for ReplicationSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.counter)
    }
}

/// The kind of an entry's payload. The numbers appear on the wire and on disk and must not change.
/// 4 is reserved for changes to the group itself, such as a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// The empty entry that a new leader appends to commit earlier terms' entries (Raft paper
    /// §5.4.2 and §8).
    Noop = 1,
    /// An opaque state machine command.
    Command = 2,
    /// A [`crate::Membership`], in effect as soon as it is in the log.
    Membership = 3,
}

impl EntryKind {
    /// The kind with this number, if there is one.
    #[must_use]
    pub fn from_u8(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Noop),
            2 => Some(Self::Command),
            3 => Some(Self::Membership),
            _ => None,
        }
    }
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The term of the leader that created it.
    pub term: Term,
    /// Its position.
    pub index: Index,
    /// The kind of the payload.
    pub kind: EntryKind,
    /// A strictly increasing timestamp assigned by the leader, in the unit passed to `propose`.
    pub stamp: u64,
    /// The content; shared, so that a clone costs a reference count.
    pub payload: Bytes,
}

impl Entry {
    /// The approximate per-entry overhead in memory and on the wire.
    pub const OVERHEAD_BYTES: u64 = 64;

    /// The entry's id.
    pub fn id(&self) -> LogId {
        LogId { term: self.term, index: self.index }
    }

    /// The size charged to byte limits: the payload plus a fixed overhead.
    pub fn bytes(&self) -> u64 {
        self.payload.len() as u64 + Entry::OVERHEAD_BYTES
    }
}

/// The state that must survive a restart, apart from the log (Raft paper figure 2, "persistent
/// state").
///
/// It is one record: a term without the vote cast in it would allow a second vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HardState {
    /// The latest term this replica has seen.
    pub term: Term,
    /// The replica it voted for in that term.
    pub vote: Option<ReplicaId>,
    /// A lower bound on the commit index. Changing it alone never triggers a write.
    pub commit: Index,
}

impl fmt::Display for HardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term={} vote=", self.term)?;
        match self.vote {
            Some(replica) => write!(f, "{replica}")?,
            None => write!(f, "-")?,
        }
        write!(f, " commit={}", self.commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_ids_compare_the_term_first() {
        let longer = LogId::new(Term(1), Index(9));
        let newer = LogId::new(Term(2), Index(3));
        assert!(newer > longer);
        assert!(LogId::new(Term(2), Index(4)) > newer);
    }

    #[test]
    fn entry_kinds_keep_their_numbers() {
        for (number, kind) in
            [(1, EntryKind::Noop), (2, EntryKind::Command), (3, EntryKind::Membership)]
        {
            assert_eq!(EntryKind::from_u8(number), Some(kind));
            assert_eq!(kind as u8, number);
        }
        assert_eq!(EntryKind::from_u8(0), None);
        assert_eq!(EntryKind::from_u8(4), None, "kept for a change of the group");
    }

    #[test]
    fn ids_print_their_letter() {
        assert_eq!(NodeId(1).to_string(), "n1");
        assert_eq!(GroupId(2).to_string(), "g2");
        assert_eq!(ReplicaId(3).to_string(), "r3");
        assert_eq!(LogId::new(Term(2), Index(7)).to_string(), "7@2");
    }
}
