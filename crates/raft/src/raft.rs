//! The [`Raft`] type and its construction from durable state.
//!
//! Inputs are in `input`, outputs in `ready`, and the behaviour of each role in `steps`.

use crate::config::Config;
use crate::entropy::Entropy;
use crate::error::RestoreError;
use crate::fault::Fault;
use crate::log::Log;
use crate::membership::Membership;
use crate::membership_history::MembershipHistory;
use crate::output::{Install, Output};
use crate::persist::Persistence;
use crate::role::{Follower, Role};
use crate::types::{
    Entry, EntryKind, GroupId, HardState, Index, LogId, Replica, ReplicaId, Term, Ticks,
};

/// The durable state that a replica starts from: the log, and the state machine's position in it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Restored {
    /// The newest durable hard state; the default for a new replica.
    pub hard_state: HardState,
    /// The position before the first of `entries`.
    pub base: LogId,
    /// The last entry in the durable state machine; at or after `base`.
    pub applied: LogId,
    /// The stamp of `applied` (the state machine's log time); 0 if nothing is applied.
    pub stamp: u64,
    /// The membership as of `applied`.
    pub membership: Membership,
    /// The durable entries after `base`, without gaps.
    pub entries: Vec<Entry>,
}

/// Progress of applying committed entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ApplyState {
    /// The last index reported as applied.
    pub(crate) applied: Index,
    /// The last index submitted to be applied.
    pub(crate) submitted: Index,
    /// The size of the entries submitted and not yet reported.
    pub(crate) bytes: u64,
}

/// One replica of a Raft group. See the [crate documentation](crate) for usage.
///
/// Replicas that compare equal behave identically, except for their randomised election timeouts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) group: GroupId,
    pub(crate) me: Replica,
    /// The creation time, and the latest time passed in.
    pub(crate) started: Ticks,
    pub(crate) now: Ticks,
    pub(crate) term: Term,
    pub(crate) vote: Option<ReplicaId>,
    pub(crate) commit: Index,
    pub(crate) log: Log,
    pub(crate) persistence: Persistence,
    pub(crate) members: MembershipHistory,
    pub(crate) applying: ApplyState,
    pub(crate) role: Role,
    /// The snapshot that the driver was asked to install.
    pub(crate) installing: Option<Install>,
    /// The fault that stopped this replica.
    pub(crate) fault: Option<Fault>,
    /// Counts the read requests sent to leaders.
    pub(crate) requests: u64,
    pub(crate) clock: u64,
    /// When this replica's promise not to vote expires; see `lease`.
    pub(crate) promised: Ticks,
    /// See [`Raft::freshness`].
    pub(crate) freshness: Option<(Ticks, Index)>,
    pub(crate) entropy: Entropy,
    /// The next output, except for its writes and committed entries.
    pub(crate) out: Output,
}

impl Raft {
    /// Starts a follower from durable state. A term known only from a snapshot is persisted with
    /// the first output.
    ///
    /// `seed` determines election timeouts and read request ids, so it should differ between
    /// replicas and restarts. A hash of the node's incarnation, the group and a boot counter works.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the restored state is inconsistent.
    pub fn new(
        config: Config,
        group: GroupId,
        me: Replica,
        seed: u64,
        restored: Restored,
        now: Ticks,
    ) -> Result<Self, RestoreError> {
        config.validate()?;
        let Restored { hard_state, base, applied, stamp, membership, entries } = restored;
        let stamp_at_base = if applied == base { stamp } else { 0 };
        let mut log = Log::new(base, stamp_at_base);
        let mut members = MembershipHistory::new(applied.index, membership);
        for entry in entries {
            let last = log.last();
            if entry.index != last.index.next() {
                return Err(RestoreError::Gap { expected: last.index.next(), found: entry.id() });
            }
            if entry.term < last.term || entry.term > hard_state.term {
                let (found, before, current) = (entry.id(), last.term, hard_state.term);
                return Err(RestoreError::Term { found, before, current });
            }
            if entry.kind == EntryKind::Membership && entry.index > applied.index {
                let index = entry.index;
                let membership = Membership::decode(&entry.payload)
                    .map_err(|source| RestoreError::Membership { index, source })?;
                members.push(index, membership);
            }
            log.push(entry);
        }
        let last = log.last();
        if !log.matches(applied) {
            return Err(RestoreError::Applied { applied, base, last });
        }
        if hard_state.commit > last.index {
            return Err(RestoreError::Commit { commit: hard_state.commit, last });
        }
        // A snapshot can become durable before the hard state with its term. Persist that term
        // before acknowledging anything in it, or the next restart would find entries from a future
        // term.
        let term = hard_state.term.max(last.term);
        let vote = hard_state.vote.filter(|_| hard_state.term == term);
        let mut persistence = Persistence::new(last.index);
        if term > hard_state.term {
            persistence.mark_hard_state_dirty();
        }
        // Responses wait for a durable term, so a replica in term 0 has made no promise.
        let promised = hard_state.term > Term(0);
        let promised = if promised { config.promised_before } else { Ticks(0) };
        let mut entropy = Entropy::new(seed);
        let deadline = now.after(entropy.between(config.election_min, config.election_max));
        Ok(Self {
            config,
            group,
            me,
            started: now,
            now,
            term,
            vote,
            commit: hard_state.commit.max(applied.index),
            persistence,
            log,
            members,
            applying: ApplyState { applied: applied.index, submitted: applied.index, bytes: 0 },
            role: Role::Follower(Follower::new(None, now, deadline)),
            installing: None,
            fault: None,
            requests: 0,
            clock: 0,
            promised: now.after(promised),
            freshness: None,
            entropy,
            out: Output::default(),
        })
    }

    /// Makes a newly created replica write each advance of its commit index, and output committed
    /// entries only after that write. After a restart, it then applies at least as far as before
    /// without a leader. This costs up to one more write per commit.
    #[must_use]
    pub fn with_durable_commit(mut self) -> Self {
        self.persistence.track_commit(self.commit);
        self
    }

    /// Raises the commit index; a lower one is ignored.
    pub(crate) fn advance_commit(&mut self, to: Index) {
        let last = self.log.last().index;
        assert!(to <= last, "{to} cannot be committed, the log ends at {last}");
        if to <= self.commit {
            return;
        }
        if let Role::Leader(leader) = &mut self.role {
            let bytes: u64 = self.log.range(self.commit.next(), to).map(Entry::bytes).sum();
            leader.uncommitted_bytes -= bytes;
            leader.dirty = true;
        }
        self.commit = to;
    }

    /// The id of the last committed entry.
    pub(crate) fn commit_id(&self) -> LogId {
        // base ≤ commit ≤ last always holds, see `check`.
        self.log.id_at(self.commit).unwrap_or_else(|| panic!("{} is not in the log", self.commit))
    }
}
