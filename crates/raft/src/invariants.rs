//! Invariant checks on a replica's state and its transitions.
//!
//! Tests run all of them after every step. The cheap ones also run in release builds.

use crate::output::RoleKind;
use crate::progress::ProgressState;
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, LogId, Replica, ReplicaId, Term};

impl Raft {
    /// Asserts the cheap invariants, chiefly the order of the log positions.
    pub(crate) fn check(&self) {
        let (base, last) = (self.log.base().index, self.log.last().index);
        let (applied, submitted) = (self.applying.applied, self.applying.submitted);
        let durable = self.persistence.durable();
        assert!(
            base <= applied
                && applied <= submitted
                && submitted <= self.commit.min(durable)
                && self.commit <= last
                && durable <= last,
            "{}: base {base} ≤ applied {applied} ≤ submitted {submitted} ≤ min(commit {}, durable \
             {durable}) ≤ last {last} does not hold",
            self.me,
            self.commit
        );
        let follows = self.role.kind() == RoleKind::Follower;
        assert!(self.installing.is_none() || follows, "{}: campaigns during an install", self.me);
    }
}

/// Asserts the invariants of one state. It walks the whole log, so it is meant for tests.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn check_state(raft: &Raft) {
    raft.check();
    raft.log.check();
    raft.persistence.check(raft.log.last().index);
    raft.members.check(raft.applying.applied);
    assert!(raft.log.last().term <= raft.term, "{}: the last entry is from a later term", raft.me);
    let unreported: u64 = raft
        .log
        .range(raft.applying.applied.next(), raft.applying.submitted)
        .map(crate::types::Entry::bytes)
        .sum();
    assert_eq!(raft.applying.bytes, unreported, "{}: miscounted the bytes being applied", raft.me);
    match &raft.role {
        Role::Follower(_) | Role::PreCandidate(_) => {}
        Role::Candidate(_) => assert_eq!(raft.vote, Some(raft.me.id), "a candidate's own vote"),
        Role::Leader(leader) => {
            assert_eq!(raft.vote, Some(raft.me.id), "a leader voted for itself");
            let last = raft.log.last().index;
            let uncommitted: u64 =
                raft.log.range(raft.commit.next(), last).map(crate::types::Entry::bytes).sum();
            assert_eq!(leader.uncommitted_bytes, uncommitted, "miscounted the uncommitted bytes");
            for progress in leader.progress.values() {
                let (matched, next) = (progress.matched, progress.next);
                assert!(
                    matched < next && matched <= last && next <= last.next(),
                    "{}: matched {matched} < next {next} ≤ {} does not hold for {}",
                    raft.me,
                    last.next(),
                    progress.peer
                );
                assert!(progress.round <= leader.round, "an answer to a round that has not begun");
                if let ProgressState::Replicate(window) = &progress.state {
                    assert!(
                        window.len() <= raft.config.max_inflight_messages,
                        "the inflight window is overrun"
                    );
                }
            }
        }
    }
}

/// A summary of a replica's state, for comparison with a later state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Mark {
    /// The replica.
    pub me: Replica,
    /// Its term.
    pub term: Term,
    /// Its vote in that term.
    pub vote: Option<ReplicaId>,
    /// Its role.
    pub role: RoleKind,
    /// The last committed entry.
    pub commit: LogId,
    /// The last index reported as applied.
    pub applied: Index,
    /// The last index that is durable here.
    pub durable: Index,
    /// The position before the first entry that is kept.
    pub base: LogId,
    /// The last entry.
    pub last: LogId,
    /// The entry that holds the membership in effect.
    pub members: Index,
}

impl Mark {
    /// Captures the current state.
    #[must_use]
    pub fn of(raft: &Raft) -> Self {
        Self {
            me: raft.me,
            term: raft.term,
            vote: raft.vote,
            role: raft.role.kind(),
            commit: raft.commit_id(),
            applied: raft.applying.applied,
            durable: raft.persistence.durable(),
            base: raft.log.base(),
            last: raft.log.last(),
            members: raft.members.index(),
        }
    }

    /// Asserts the invariants between this state and a later one, with no restart in between. Only
    /// the last committed entry and a leader's last entry are compared; Log Matching (Raft paper
    /// §5.3) covers the earlier ones.
    ///
    /// # Panics
    /// Panics if an invariant is violated.
    pub fn check_next(&self, after: &Raft) {
        let (before, me) = (self, after.me);
        assert!(after.term >= before.term, "{me}: the term went back");
        if after.term == before.term {
            let kept = before.vote.is_none() || after.vote == before.vote;
            assert!(kept, "{me}: voted twice in term {}", after.term);
            // A leader can step down within its term, but cannot regain the role.
            let rises = before.role == RoleKind::Follower && after.is_leader();
            assert!(!rises, "{me}: a follower became the leader of its own term");
        }
        assert!(after.commit >= before.commit.index, "{me}: the commit index went back");
        assert!(after.applying.applied >= before.applied, "{me}: applied went back");
        assert!(after.log.base().index >= before.base.index, "{me}: the base went back");
        let kept = |id: LogId| id.index < after.log.base().index || after.log.matches(id);
        assert!(kept(before.commit), "{me}: a committed entry changed");
        if before.role == RoleKind::Leader && after.is_leader() && before.term == after.term {
            assert!(kept(before.last), "{me}: a leader's log changed");
        }
    }
}
