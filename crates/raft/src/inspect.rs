//! Read access to the replica's state.

use quorate_bugs::Bugs;

use crate::membership::Membership;
use crate::output::RoleKind;
use crate::progress::ProgressState;
use crate::raft::Raft;
use crate::role::Role;
use crate::status::Status;
use crate::types::{Entry, GroupId, Index, LogId, Replica, ReplicaId, Term, Ticks};

impl Raft {
    /// Returns the replica's status, for operators and metrics.
    #[must_use]
    pub fn status(&self) -> Status {
        let (transferring, progress) = match &self.role {
            Role::Leader(leader) => {
                let members = leader.progress.values().map(|progress| {
                    progress.status(progress.is_active(self.now, self.config.election_max))
                });
                (leader.transfer.as_ref().map(|transfer| transfer.to), members.collect())
            }
            _ => (None, Vec::new()),
        };
        Status {
            term: self.term,
            role: self.role.kind(),
            leader: self.leader(),
            commit: self.commit,
            applied: self.applying.applied,
            persisted: self.persistence.durable(),
            last: self.log.last(),
            base: self.log.base(),
            log_bytes: self.log.bytes(),
            transferring,
            installing: self.installing.is_some(),
            progress,
        }
    }

    /// Returns the seeded bug selected in a test build.
    #[must_use]
    #[allow(deprecated, reason = "selects the seeded bug")]
    pub fn bugs(&self) -> Bugs {
        self.config.bugs
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// This replica.
    #[must_use]
    pub fn me(&self) -> Replica {
        self.me
    }

    /// The leader of the current term, if known.
    #[must_use]
    pub fn leader(&self) -> Option<Replica> {
        match &self.role {
            Role::Leader(_) => Some(self.me),
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// Whether this replica believes that it is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> RoleKind {
        self.role.kind()
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The replica that this one voted for in the current term.
    #[must_use]
    pub fn vote(&self) -> Option<ReplicaId> {
        self.vote
    }

    /// The commit index.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The last index reported as applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applying.applied
    }

    /// The stamp of the last entry.
    #[must_use]
    pub fn last_stamp(&self) -> u64 {
        self.log.last_stamp()
    }

    /// The size of the in-memory log, in entry bytes.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.log.bytes()
    }

    /// The membership in effect: the last one in the log, committed or not.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.members.current()
    }

    /// On the leader of three voters, returns both followers if each is replicating normally, so
    /// that either completes a quorum. Returns `None` during a transfer or a joint configuration.
    #[must_use]
    pub fn either_follower(&self) -> Option<[Replica; 2]> {
        let Role::Leader(leader) = &self.role else { return None };
        let members = self.members.current();
        let is_steady = leader.transfer.is_none() && !members.is_joint();
        if !is_steady || members.incoming().len() != 3 || !members.is_voter(self.me.id) {
            return None;
        }
        let mut able = leader.progress.values().filter(|progress| {
            members.is_voter(progress.peer.id)
                && progress.state.has_window(&self.config)
                && progress.is_active(self.now, self.config.election_min)
        });
        Some([able.next()?.peer, able.next()?.peer])
    }

    /// Returns how much of this replica's log a member is known to have synced. Only a leader knows
    /// that of other members.
    #[must_use]
    pub fn durable_at(&self, member: ReplicaId) -> Index {
        match &self.role {
            _ if member == self.me.id => self.persistence.durable(),
            Role::Leader(leader) => leader.progress.get(&member).map_or(Index(0), |it| it.matched),
            _ => Index(0),
        }
    }

    /// On a leader, returns a voter that cannot take new entries now, because it is inactive or
    /// needs a snapshot.
    #[must_use]
    pub fn unavailable_voter(&self) -> Option<Replica> {
        let Role::Leader(leader) = &self.role else { return None };
        let unavailable = leader.progress.values().filter(|progress| {
            // A quiesced leader expects no responses.
            !(self.is_quiesced() || progress.is_active(self.now, self.config.election_max))
                || matches!(progress.state, ProgressState::Snapshot { .. })
        });
        unavailable.map(|it| it.peer).find(|peer| self.members.current().is_voter(peer.id))
    }

    /// Returns the id of the entry at `index`, if it is in the log.
    #[must_use]
    pub fn entry_id(&self, index: Index) -> Option<LogId> {
        self.log.id_at(index)
    }

    /// Returns the entries in memory up to `through`, for a driver that keeps them beyond
    /// [`Raft::compact`].
    pub fn entries_through(&self, through: Index) -> impl Iterator<Item = &Entry> {
        self.log.range(self.log.base().index.next(), through)
    }

    /// On a leader, returns each voter's last reported wall clock and its arrival time, including
    /// its own. A clock of 0 has not been reported in this term. Empty in other roles.
    #[must_use]
    pub fn clocks(&self) -> Vec<(ReplicaId, u64, Ticks)> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let clock = |voter: ReplicaId| match leader.progress.get(&voter) {
            Some(progress) => (voter, progress.clock, progress.clock_at),
            None => (voter, self.clock, self.now),
        };
        self.members.current().voters().map(|voter| clock(voter.id)).collect()
    }

    /// Returns the latest `(time, index)` such that a state which has applied `index` is no older
    /// than the local `time`. Returns `None` until a quorum has confirmed one since startup.
    #[must_use]
    pub fn freshness(&self) -> Option<(Ticks, Index)> {
        self.freshness
    }
}
