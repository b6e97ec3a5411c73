//! The work that the core asks of its driver, with one field per ordering rule.

use crate::fault::Fault;
use crate::message::{Envelope, SnapshotMeta};
use crate::types::{Entry, HardState, Index, LogId, Replica, ReplicaId, ReplicationSession, Term};

/// Identifies a [`Persist`] in [`crate::Raft::on_persisted`].
///
/// The sequence number makes it unique, so an entry that was written, replaced and written again
/// becomes durable only with the last write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistToken {
    pub(crate) sequence: u64,
    pub(crate) last: LogId,
}

impl PersistToken {
    /// The last entry that the write covers.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.last
    }

    /// The write's sequence number, counted from 1 after each restart.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }
}

/// A write to the durable log.
///
/// A replica's writes must take effect atomically and in token order, so that a crash leaves a
/// prefix of them; [`crate::Raft::new`] accepts any prefix. They may overlap, and their completions
/// may be reported in any order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Persist {
    /// To be passed to [`crate::Raft::on_persisted`] when this write is durable.
    pub token: PersistToken,
    /// The new hard state, present when the term or the vote changed.
    pub hard_state: Option<HardState>,
    /// Discards all earlier entries and restarts the log after this position. Takes effect before
    /// `entries`.
    pub reset: Option<LogId>,
    /// Consecutive entries. They replace all entries written earlier at or after the first of them.
    pub entries: Vec<Entry>,
    /// To be sent when this write **and all earlier ones** of this replica are durable, and not
    /// before: votes, acknowledgements, requests for votes.
    pub send_after: Vec<Envelope>,
}

/// A snapshot to be delivered to a follower, because the entries it needs are purged.
///
/// The driver streams a snapshot whose last index is at least `at_least`; when all bytes have
/// arrived, [`crate::Message::InstallSnapshot`] with this session and term is stepped into the
/// follower. The end of the transfer is reported with [`crate::Raft::snapshot_sent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotSend {
    /// The receiver.
    pub to: Replica,
    /// The leader's term, for the envelope.
    pub term: Term,
    /// The session to put into the message and to report back.
    pub session: ReplicationSession,
    /// The position before the leader's first entry: an older snapshot would not help.
    pub at_least: Index,
}

/// A received snapshot that should replace the state and the log.
///
/// The driver applies all earlier `committed` entries, installs durably, and calls
/// [`crate::Raft::on_installed`] or [`crate::Raft::on_install_failed`]. The commit index does not
/// advance in the meantime.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Install {
    /// The description of the snapshot.
    pub meta: SnapshotMeta,
    /// The leader that sent it.
    pub from: Replica,
    /// The session of the transfer; it identifies the received bytes.
    pub session: ReplicationSession,
}

/// An opaque, caller-chosen id for [`crate::Raft::read_index`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// The outcome of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadOutcome {
    /// Linearizable once the local state has applied this index.
    Ready(Index),
    /// Leadership changed or is being transferred. Retry the read.
    Dropped,
}

/// A replica's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleKind {
    /// Accepts entries from a leader, or waits for one.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Leads its term.
    Leader,
}

impl std::fmt::Display for RoleKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            RoleKind::Follower => "follower",
            RoleKind::PreCandidate => "pre-candidate",
            RoleKind::Candidate => "candidate",
            RoleKind::Leader => "leader",
        })
    }
}

/// How a leadership transfer ended, as seen by the old leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TransferEnd {
    /// This replica no longer leads. The new leader is usually, but not always, the target.
    SteppedDown,
    /// Aborted after an election timeout; this replica remains the leader.
    TimedOut,
    /// Replaced by a transfer to another replica.
    Replaced,
}

/// A notification for logs and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// Term, role or known leader changed. Proposals made as leader of an earlier term have an
    /// unknown outcome from here on.
    Role {
        /// The new term.
        term: Term,
        /// The new role.
        role: RoleKind,
        /// The leader of the term, if known.
        leader: Option<Replica>,
    },
    /// The replica has reached [`Term::LAST`], so the group can never elect another leader.
    /// Reported at each election timeout.
    NoTermLeft,
    /// The leader stepped down because no quorum responded within the maximum election timeout.
    QuorumLost {
        /// The term it led.
        term: Term,
    },
    /// A transfer ended.
    Transfer {
        /// The transferee.
        to: ReplicaId,
        /// How it ended.
        end: TransferEnd,
    },
    /// A node reported that it does not host this member. Reported once per term.
    ReplicaGone {
        /// The replica.
        replica: ReplicaId,
    },
    /// A follower lost entries that it had acknowledged, because its disk drops writes or was
    /// rolled back. The leader resends them, but votes may have been lost too.
    Regress {
        /// The follower.
        replica: ReplicaId,
        /// The follower had acknowledged everything through this index.
        acknowledged: Index,
        /// The follower's log agrees with the leader's at most through this index.
        agreement: Index,
    },
    /// This replica stopped because of a [`Fault`]. Reported once.
    Stopped {
        /// The cause.
        fault: Fault,
    },
    /// The leader sent entries that are not consecutive or have a future term. They are dropped,
    /// and the leader will resend them. Reported once per term.
    Malformed {
        /// The leader.
        leader: ReplicaId,
        /// The entry before the offending one, according to the leader.
        before: LogId,
        /// The offending entry.
        found: LogId,
    },
    /// The membership in effect changed, through an append, a truncation or a snapshot.
    Membership {
        /// The index of its entry, or of the checkpoint that it was restored from.
        index: Index,
    },
}

/// Work for the driver. The fields may be executed concurrently, subject to each one's ordering
/// rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Output {
    /// Messages that may be sent immediately. None depends on a write that is not durable.
    pub send: Vec<Envelope>,
    /// The write to make durable, in order; see [`Persist`].
    pub persist: Option<Persist>,
    /// Entries to apply, in order. They are committed, and durable here.
    pub committed: Vec<Entry>,
    /// Completed read requests.
    pub reads: Vec<(ReadId, ReadOutcome)>,
    /// Snapshots to deliver.
    pub snapshots: Vec<SnapshotSend>,
    /// A snapshot to install.
    pub install: Option<Install>,
    /// Notifications for logs and metrics.
    pub events: Vec<Event>,
}

impl Output {
    /// Whether there is nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Output::default()
    }
}
