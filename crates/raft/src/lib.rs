//! The Raft core of Quorate: a deterministic state machine with no I/O, clock, threads or source of
//! randomness. It implements the [paper] and extensions from the [thesis]; see the [Raft site].
//!
//! [`Raft`] is one replica of one group. A *driver* feeds it events and executes the resulting
//! [`Output`]. The same inputs and seed always produce the same outputs.
//!
//! [paper]: https://raft.github.io/raft.pdf
//! [thesis]: https://github.com/ongardie/dissertation
//! [Raft site]: https://raft.github.io
//!
//! # Usage
//!
//! One thread at a time owns a `Raft`. In each iteration of its loop:
//!
//! 1. Pass in all pending inputs: [`Raft::step`], [`Raft::propose`], [`Raft::read_index`],
//!    [`Raft::on_persisted`], [`Raft::on_applied`] and so on. Read `now` *after* dequeuing them,
//!    from a clock that advances during suspend, so that a paused leader steps down before it
//!    responds to anything.
//! 2. Call [`Raft::advance`] if [`Raft::next_deadline`] has passed. Doing so after the messages
//!    lets a queued heartbeat prevent an election.
//! 3. While [`Raft::has_output`], execute [`Raft::take_output`]. The proposals of an iteration
//!    share an append and a disk write, and its reads share a quorum round.
//!
//! # Durability contract
//!
//! - [`Output::send`]: send immediately. No message in it depends on a pending write.
//! - [`Output::persist`]: write in token order. Several writes may be in flight, and
//!   [`Raft::on_persisted`] may report them in any order.
//! - [`Persist::send_after`]: send only once that write and all earlier ones are durable. These are
//!   votes, vote requests, acknowledgements and heartbeat responses.
//! - [`Output::committed`]: apply in order. The entries are committed *and* locally durable.
//! - [`Output::reads`]: serve each read once its index is applied.
//! - [`Output::snapshots`]: call [`Raft::snapshot_begins`] once the snapshot's last index is known,
//!   send it, and call [`Raft::snapshot_sent`].
//! - [`Output::install`]: apply all earlier `committed` entries, install durably, and call
//!   [`Raft::on_installed`] or [`Raft::on_install_failed`].
//! - [`Output::events`]: notifications that need no action.
//!
//! A [`PersistToken`] does not cover entries that were replaced after it was issued, even if they
//! were later restored. `base ≤ applied ≤ min(commit, durable)` always holds, and the log on disk
//! may be purged only up to the position that [`Raft::compact`] returns.
//!
//! # Protocol
//!
//! *Roles.* Follower → pre-candidate → candidate → leader ([`RoleKind`]). Each role owns its state,
//! so a leader's state cannot outlive its term. A replica adopts a higher [`Term`] from any
//! message, except a pre-vote, or a vote request that arrives while it hears from a leader.
//!
//! *Elections.* A replica raises its term only after winning a [`Message::PreVote`] (thesis §9.6).
//! A candidate sends [`Message::Vote`] and counts its own vote once that vote is durable.
//! [`quorum::tally`] counts votes (paper §5.2), and the order of [`LogId`] compares logs (§5.4.1).
//! A response counts only in the term that it names. With [`Config::check_quorum`], a replica
//! rejects both kinds of request for the minimum election timeout after hearing from a leader, and
//! a leader steps down unless a quorum responds to a message sent within the maximum timeout.
//! Learners never campaign, but they do vote, because the candidate may have a newer membership.
//!
//! *Replication.* For each follower, the leader probes, streams within a window, or waits for a
//! snapshot ([`ProgressKind`]). The hint in [`AppendResult::Rejected`] lets it skip a whole term
//! per round trip. A lost append is detected by the next consistency check. Heartbeat responses
//! also trigger one retry per interval, except during a snapshot install. A retry carries no
//! entries, so a slow link is not filled with copies of those in flight. If a follower has lost
//! entries that it acknowledged, the leader reports [`Event::Regress`] and resends them. Only a
//! conflict truncates a log. The leader replicates in parallel with its own write, and counts
//! itself in [`quorum::reached`] only after it. Entries of earlier terms commit only through an
//! entry of the current term (§5.4.2), so each term begins with an [`EntryKind::Noop`].
//!
//! *Reads.* [`Raft::read_index`] returns an index confirmed by a heartbeat round that began after
//! the read arrived (thesis §6.4). One round runs at a time, and all waiting reads share the next.
//! A follower forwards one [`ReadRequest`] at a time. If it forms a quorum with the leader, the
//! request itself is the confirmation. A leader serves reads only after committing an entry of its
//! term, and not during a transfer. [`Raft::read_by_lease`] skips the round, relying on
//! [`Config::lease_drift`].
//!
//! *Quiescence.* A group that is idle for [`Config::rest_after`] stops its heartbeats and timers
//! until an input wakes it. One exchange per pair of nodes then monitors all their quiesced groups
//! ([`Liveness`]). While a group is awake, [`Raft::advance_sparingly`] omits the heartbeat to a
//! follower that has just acknowledged another message.
//!
//! *Freshness.* Responses carry the follower's clock reading and boot id ([`Timing`]). The leader
//! echoes the reading with its commit index once a later round is confirmed ([`Raft::freshness`]).
//! Clocks of different replicas are never compared, and a restart invalidates all readings.
//!
//! *Snapshots.* The core never holds snapshot data. It requests a transfer ([`SnapshotSend`]) and
//! resets the log after an [`Install`], during which it does not append, apply or campaign.
//!
//! *Identity.* A [`ReplicaId`] is never reused: a node that loses its disk returns as a new
//! replica, and requests for the old one get [`Message::ReplicaGone`]. Responses that update a
//! follower's progress also carry a [`ReplicationSession`].
//!
//! *Faults.* A replica stops with a [`Fault`] if it finds a conflict in committed history, since it
//! cannot tell which side is right, or a membership that it cannot decode.
//!
//! *Membership.* A [`Membership`] takes effect when appended and is reverted if truncated.
//! [`Raft::change_membership`] requires that an entry of the current term and all earlier changes
//! are committed. A change of voters uses a joint configuration (paper §6), which any leader leaves
//! once it is committed. New replicas are learners until they catch up (thesis §4.2.1). Removed
//! replicas receive messages until they learn of their removal, and a removed leader transfers
//! leadership once its removal is committed.
//!
//! # Differences from the paper
//!
//! - Time is a clock reading ([`Ticks`]), not a countdown. Heartbeats are aligned to multiples of
//!   their interval, so that a node can batch them across groups.
//! - PreVote, CheckQuorum and leadership transfer come from the thesis.
//! - A follower accepts a heartbeat's commit index only if its last entry has the leader's term.
//!   That proves that the logs match, even if acknowledged entries were lost.
//! - Heartbeat responses wait until the term is durable. They confirm reads, and a replica that
//!   forgot the term could confirm those of an older leader.
//! - Vote requests wait for the disk; the paper requires this only of responses.
//! - A leader may commit an entry before its own write completes, but no replica applies an entry
//!   before persisting it.
//! - Rejections carry a hint, and a snapshot is a single message that follows its data.
//! - A higher term does not reset the election timer. Only hearing from the leader or granting a
//!   vote does.

mod compat;
mod config;
mod dispatch;
mod entropy;
mod error;
mod fault;
mod input;
mod inspect;
pub mod invariants;
mod lease;
mod liveness;
mod log;
mod membership;
mod membership_history;
mod message;
mod output;
mod persist;
mod progress;
pub mod quorum;
mod quota;
mod raft;
mod reads;
mod ready;
mod replication;
mod role;
mod status;
mod steps;
mod stop;
mod types;

#[allow(deprecated, reason = "released names stay available")]
pub use compat::{MisfitError, Resting, RestingGroups, Taken, room_for};
pub use config::{Config, ConfigError};
pub use error::{ChangeError, ProposeError, ReadError, RestoreError, TransferError};
pub use fault::Fault;
pub use liveness::{Liveness, Overdue, Quiesced};
pub use membership::{InvalidConfChange, Membership, MembershipChange, MembershipError};
pub use message::{
    AppendResult, Envelope, Message, QuiescedGroups, ReadRequest, SnapshotMeta, SnapshotResult,
    Timing,
};
pub use output::{
    Event, Install, Output, Persist, PersistToken, ReadId, ReadOutcome, RoleKind, SnapshotSend,
    TransferEnd,
};
pub use quota::{QuotaUsage, SMALL_BYTES, limit_for};
pub use raft::{Raft, Restored};
pub use status::{ProgressKind, ProgressStatus, Status};
pub use types::{
    Entry, EntryKind, GroupId, HardState, Index, LogId, NodeId, Replica, ReplicaId,
    ReplicationSession, Term, Ticks,
};
