//! Messages between the replicas of a group.
//!
//! Messages may be lost, duplicated, delayed or reordered. Each request documents how its loss is
//! recovered.

use std::fmt;

use crate::membership::Membership;
use crate::types::{Entry, GroupId, Index, LogId, Replica, ReplicationSession, Term, Ticks};

/// A message with its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The group it belongs to. A message for another group is ignored.
    pub group: GroupId,
    /// The sender.
    pub from: Replica,
    /// The receiver. A replica with a different id responds with [`Message::ReplicaGone`].
    pub to: Replica,
    /// The sender's current term, for every kind of message. A receiver with a lower term adopts it
    /// (Raft paper §5.1), except from [`Message::PreVote`], which never changes its receiver, and
    /// from a [`Message::Vote`] while the receiver still hears from a leader.
    pub term: Term,
    /// The content.
    pub message: Message,
}

/// Clock readings carried by appends, heartbeats and their replies. No two clocks are ever
/// compared: each reading is interpreted only by the replica that took it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Timing {
    /// The sender's own clock when it sent the message.
    pub probe_time: Ticks,
    /// In a response, the request's `probe_time`. From a leader, the follower's latest `probe_time`
    /// that precedes a confirmed quorum round, or 0.
    pub echo_time: Ticks,
    /// In a leader's message: the leader's commit index when that round began. A follower that has
    /// applied it has a state no older than `echo_time`. 0 in replies.
    pub echo_commit: Index,
    /// The follower's boot id, or 0 if not reported. It qualifies `probe_time` in a response and
    /// `echo_time` in a leader's message, because a reboot resets the clock.
    pub boot: u64,
    /// The leader's latest quorum round at the time of sending. Responses echo it.
    pub round: u64,
    /// The sender's opaque wall clock from [`crate::Raft::set_clock`], or 0 if unknown.
    pub clock: u64,
    /// In a response, how long after receiving the request the sender will not vote, which is the
    /// basis of the leader's lease. Otherwise 0.
    pub promise: Ticks,
    /// In a heartbeat, asks the follower to quiesce. In the response, confirms that it has.
    pub rest: bool,
}

/// A digest of the quiesced groups that one node leads and another follows. Both nodes compute the
/// same value unless a group has woken on one of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct QuiescedGroups {
    /// The number of groups.
    pub count: u64,
    /// The sum of each group's hash over its id, term, commit index, leader and follower.
    pub sum: u64,
}

impl QuiescedGroups {
    pub(crate) fn add(&mut self, fingerprint: u64) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(fingerprint);
    }

    pub(crate) fn remove(&mut self, fingerprint: u64) {
        self.count -= 1;
        self.sum = self.sum.wrapping_sub(fingerprint);
    }
}

/// The response to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppendResult {
    /// The follower's durable log matches the leader's through `last`.
    Accepted {
        /// The match index.
        last: Index,
    },
    /// The follower has no entry with the append's `prev`.
    Rejected {
        /// The index of the append's `prev`: it identifies the append to the leader.
        prev: Index,
        /// The last entry of the follower, at or before `prev`, whose term is not above that of
        /// `prev`: everything after it conflicts. The leader skips a whole term with each response.
        hint: LogId,
    },
}

/// The response to a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SnapshotResult {
    /// The follower durably matches the leader through `last`. That is the snapshot's last index,
    /// or higher if the follower did not need the snapshot.
    Installed {
        /// The match index.
        last: Index,
    },
    /// The snapshot could not be installed; the leader tries again.
    Failed,
}

/// The description of a snapshot. Its bytes never pass through the core.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotMeta {
    /// The last entry whose effects it contains.
    pub last: LogId,
    /// The stamp of that entry, so that later entries are stamped above it.
    pub stamp: u64,
    /// The membership as of that entry.
    pub membership: Membership,
}

/// The unique id of a follower's ReadIndex request. `boot` prevents a response from before a
/// restart from matching a newer request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadRequest {
    /// The boot id, derived from the seed.
    pub boot: u64,
    /// The number of requests since startup.
    pub counter: u64,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Asks whether the receiver would grant its vote in the sender's next term (Raft thesis §9.6).
    /// Changes no state. Retried after an election timeout.
    PreVote {
        /// The pre-candidate's last entry.
        last: LogId,
    },
    /// Response to [`Message::PreVote`]. The pre-candidate adopts a higher term from a rejection.
    PreVoteReply {
        /// The proposed term: the request's term plus one.
        proposed: Term,
        /// Whether the vote would be granted.
        granted: bool,
    },
    /// RequestVote (Raft paper §5.2), sent once the candidate's own vote is durable. If it is lost,
    /// the election times out.
    Vote {
        /// The candidate's last entry, for the election restriction (§5.4.1).
        last: LogId,
        /// Set during a leadership transfer, so that replicas vote even if they hear from a leader.
        transfer: bool,
    },
    /// Response to [`Message::Vote`], sent once the vote is durable.
    VoteReply {
        /// The request's term. Both sides may have moved on to a later term, in which this response
        /// must not count.
        asked: Term,
        /// Whether the vote is granted.
        granted: bool,
    },
    /// AppendEntries (Raft paper §5.3). May be empty, to probe or to announce the commit index. A
    /// loss is detected by the next consistency check or heartbeat.
    Append {
        /// The replication session for this follower.
        session: ReplicationSession,
        /// The entry before the first of `entries`.
        prev: LogId,
        /// The leader's commit index; the follower adopts no more of it than it has verified.
        commit: Index,
        /// Consecutive entries after `prev`.
        entries: Vec<Entry>,
        /// See [`Timing`].
        timing: Timing,
    },
    /// Response to [`Message::Append`], sent once everything it reports is durable. An empty append
    /// that advances the commit index gets no response.
    AppendReply {
        /// The session of the append.
        session: ReplicationSession,
        /// The outcome.
        result: AppendResult,
        /// See [`Timing`].
        timing: Timing,
    },
    /// Sent by the leader at every multiple of the heartbeat interval, unless
    /// [`crate::Raft::advance_sparingly`] omits it, and when a read round begins. The next one
    /// makes up for a loss.
    Heartbeat {
        /// The replication session for this follower.
        session: ReplicationSession,
        /// The leader's commit index, but no more than this follower has acknowledged.
        commit: Index,
        /// See [`Timing`].
        timing: Timing,
    },
    /// Response to [`Message::Heartbeat`], sent once the follower's term is durable.
    HeartbeatReply {
        /// The session of the heartbeat.
        session: ReplicationSession,
        /// A snapshot is being installed; the leader keeps waiting for it.
        installing: bool,
        /// The follower's last entry, durable or not, which lets the leader detect lost entries.
        /// `None` in a response to a stale leader and in a wake-up notice.
        last: Option<LogId>,
        /// See [`Timing`].
        timing: Timing,
    },
    /// InstallSnapshot (Raft paper §7), stepped into the follower once all data has arrived.
    /// Retried if the transfer fails or stays unconfirmed for an election timeout.
    InstallSnapshot {
        /// The session in which the leader asked for the transfer.
        session: ReplicationSession,
        /// The description of the snapshot.
        meta: SnapshotMeta,
    },
    /// Response to [`Message::InstallSnapshot`], sent once the snapshot is durable.
    SnapshotReply {
        /// The session of the snapshot.
        session: ReplicationSession,
        /// The outcome.
        result: SnapshotResult,
    },
    /// A follower's request for a read index (Raft thesis §6.4). Retried with a new id.
    ReadIndex {
        /// The request's id.
        request: ReadRequest,
        /// Whether the leader may rely on its lease.
        lease: bool,
    },
    /// Response to [`Message::ReadIndex`]. It waits for a new quorum round, unless a lease applies
    /// or the follower and the leader form a quorum.
    ReadIndexReply {
        /// The id of the request.
        request: ReadRequest,
        /// The read index, or `None` if the request was rejected.
        index: Option<Index>,
    },
    /// Tells the transferee to campaign immediately (Raft thesis §3.10). Resent with each heartbeat
    /// until the transfer ends.
    TimeoutNow {
        /// The leader's last entry. The receiver campaigns only if it has persisted it.
        last: LogId,
    },
    /// A node-level heartbeat for all quiesced groups; see [`crate::Liveness`]. The next one makes
    /// up for a loss.
    Pulse {
        /// The quiesced groups that the sender leads and the receiver follows.
        groups: QuiescedGroups,
        /// See [`Timing`]; `echo_commit` is 0.
        timing: Timing,
    },
    /// Response to [`Message::Pulse`].
    PulseReply {
        /// Whether the responder's quiesced groups match.
        equal: bool,
        /// See [`Timing`].
        timing: Timing,
    },
    /// The addressed replica is not (or no longer) here. The `term` of this message is 0 and
    /// carries no meaning.
    ReplicaGone,
}

impl Message {
    /// Whether this message uses the bulk connection, where it may wait behind other large
    /// messages. All other kinds are small and use the control connection.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(self, Message::Append { .. } | Message::InstallSnapshot { .. })
    }

    /// Whether this is a request rather than a response.
    #[must_use]
    pub fn wants_answer(&self) -> bool {
        match self {
            Message::PreVote { .. }
            | Message::Vote { .. }
            | Message::Append { .. }
            | Message::Heartbeat { .. }
            | Message::InstallSnapshot { .. }
            | Message::ReadIndex { .. }
            | Message::TimeoutNow { .. }
            | Message::Pulse { .. } => true,
            Message::PreVoteReply { .. }
            | Message::VoteReply { .. }
            | Message::AppendReply { .. }
            | Message::HeartbeatReply { .. }
            | Message::SnapshotReply { .. }
            | Message::ReadIndexReply { .. }
            | Message::PulseReply { .. }
            | Message::ReplicaGone => false,
        }
    }

    /// A stable number for the kind. On the control connection a newer message of a kind may
    /// replace an older one of the same group, sender and receiver: the protocol tolerates it for
    /// each kind.
    #[must_use]
    pub fn kind(&self) -> u8 {
        match self {
            Message::PreVote { .. } => 1,
            Message::PreVoteReply { .. } => 2,
            Message::Vote { .. } => 3,
            Message::VoteReply { .. } => 4,
            Message::Append { .. } => 5,
            Message::AppendReply { .. } => 6,
            Message::Heartbeat { .. } => 7,
            Message::HeartbeatReply { .. } => 8,
            Message::InstallSnapshot { .. } => 9,
            Message::SnapshotReply { .. } => 10,
            Message::ReadIndex { .. } => 11,
            Message::ReadIndexReply { .. } => 12,
            Message::TimeoutNow { .. } => 13,
            Message::ReplicaGone => 14,
            Message::Pulse { .. } => 15,
            Message::PulseReply { .. } => 16,
        }
    }

    /// The kind's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Message::PreVote { .. } => "PreVote",
            Message::PreVoteReply { .. } => "PreVoteReply",
            Message::Vote { .. } => "Vote",
            Message::VoteReply { .. } => "VoteReply",
            Message::Append { .. } => "Append",
            Message::AppendReply { .. } => "AppendReply",
            Message::Heartbeat { .. } => "Heartbeat",
            Message::HeartbeatReply { .. } => "HeartbeatReply",
            Message::InstallSnapshot { .. } => "InstallSnapshot",
            Message::SnapshotReply { .. } => "SnapshotReply",
            Message::ReadIndex { .. } => "ReadIndex",
            Message::ReadIndexReply { .. } => "ReadIndexReply",
            Message::TimeoutNow { .. } => "TimeoutNow",
            Message::ReplicaGone => "ReplicaGone",
            Message::Pulse { .. } => "Pulse",
            Message::PulseReply { .. } => "PulseReply",
        }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name())?;
        match self {
            Message::PreVote { last } | Message::TimeoutNow { last } => write!(f, " last={last}"),
            Message::PreVoteReply { proposed, granted } => {
                write!(f, " for={proposed} {}", if *granted { "granted" } else { "refused" })
            }
            Message::Vote { last, transfer } => {
                write!(f, " last={last}{}", if *transfer { " transfer" } else { "" })
            }
            Message::VoteReply { asked, granted } => {
                write!(f, " for={asked} {}", if *granted { "granted" } else { "refused" })
            }
            Message::Append { prev, commit, entries, .. } => {
                write!(f, " prev={prev} commit={commit} [")?;
                for (position, entry) in entries.iter().enumerate() {
                    if position > 0 {
                        write!(f, " ")?;
                    }
                    write!(f, "{}", entry.id())?;
                }
                write!(f, "]")
            }
            Message::AppendReply { result: AppendResult::Accepted { last }, .. } => {
                write!(f, " accepted={last}")
            }
            Message::AppendReply { result: AppendResult::Rejected { prev, hint }, .. } => {
                write!(f, " rejected={prev} hint={hint}")
            }
            Message::Heartbeat { commit, timing, .. } => {
                let rest = if timing.rest { " rest" } else { "" };
                write!(f, " commit={commit} round={}{rest}", timing.round)
            }
            Message::HeartbeatReply { installing, timing, .. } => {
                let state = match (installing, timing.rest) {
                    (true, _) => " installing",
                    (_, true) => " rests",
                    _ => "",
                };
                write!(f, " round={}{state}", timing.round)
            }
            Message::InstallSnapshot { meta, .. } => {
                write!(f, " last={} {}", meta.last, meta.membership)
            }
            Message::SnapshotReply { result: SnapshotResult::Installed { last }, .. } => {
                write!(f, " installed={last}")
            }
            Message::SnapshotReply { result: SnapshotResult::Failed, .. } => write!(f, " failed"),
            Message::ReadIndex { request, lease } => {
                write!(f, " #{}{}", request.counter, if *lease { " by lease" } else { "" })
            }
            Message::ReadIndexReply { request, index: Some(index) } => {
                write!(f, " #{} index={index}", request.counter)
            }
            Message::ReadIndexReply { request, index: None } => {
                write!(f, " #{} refused", request.counter)
            }
            Message::Pulse { groups, .. } => write!(f, " groups={}", groups.count),
            Message::PulseReply { equal, .. } => {
                write!(f, " {}", if *equal { "equal" } else { "different" })
            }
            Message::ReplicaGone => Ok(()),
        }
    }
}

impl fmt::Display for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{} -> {} {}", self.from, self.term, self.to, self.message)
    }
}
