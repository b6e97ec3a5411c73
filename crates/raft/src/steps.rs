//! Behaviour of the roles, and the transitions between them.

mod candidate;
mod conf_change;
mod follower;
mod leader;
mod pre_candidate;
mod quiesce;
mod sparse_heartbeats;
mod transfer;

pub(crate) use follower::Append;

use crate::config::Config;
use crate::output::{Event, ReadOutcome, TransferEnd};
use crate::raft::Raft;
use crate::role::{Follower, Role};
use crate::types::{Replica, Term, Ticks};

/// Write latencies added to the maximum election timeout. An election takes two writes, and the
/// next candidate should start after it.
const SPREAD_WRITES: u64 = 5;

impl Raft {
    /// Starts an election, unless this replica is not promotable, is bound by a lease promise, is
    /// installing a snapshot, or is in the last term.
    pub(crate) fn start_election(&mut self) {
        if self.is_leader() || self.fault.is_some() {
            return;
        }
        let last_term = self.term >= Term::LAST;
        let may_campaign =
            self.members.is_promotable(self.me.id, self.commit) && !self.has_promised();
        let installing = self.installing.is_some();
        if !may_campaign || installing || last_term {
            if last_term {
                self.out.events.push(Event::NoTermLeft);
            }
            let later = self.new_election_deadline();
            match &mut self.role {
                Role::Follower(follower) => follower.deadline = later,
                Role::PreCandidate(ballot) | Role::Candidate(ballot) => ballot.deadline = later,
                Role::Leader(_) => {}
            }
        } else if self.config.pre_vote {
            self.become_pre_candidate();
        } else {
            self.become_candidate(false);
        }
    }

    /// Becomes a follower in `term`. A running election timer continues: only a message from the
    /// leader or granting a vote restarts it.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<Replica>) {
        assert!(term >= self.term, "the term cannot go from {} back to {term}", self.term);
        if term > self.term {
            self.term = term;
            self.vote = None;
            self.persistence.mark_hard_state_dirty();
        }
        let deadline = match self.role.election_deadline() {
            Some(deadline) => deadline,
            None => self.new_election_deadline(),
        };
        self.change_role(Role::Follower(Follower::new(leader, self.now, deadline)));
    }

    /// Switches roles, dropping the old role's pending reads and ending its transfer.
    fn change_role(&mut self, role: Role) {
        let old = std::mem::replace(&mut self.role, role);
        match old {
            Role::Follower(mut follower) => {
                let reads = follower.reads.drop_all();
                self.out.reads.extend(reads.into_iter().map(|read| (read, ReadOutcome::Dropped)));
            }
            Role::Leader(mut leader) => {
                self.respond_to_reads(leader.reads.drop_all(), None);
                if let Some(transfer) = leader.transfer {
                    let end = TransferEnd::SteppedDown;
                    self.out.events.push(Event::Transfer { to: transfer.to, end });
                }
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        let (term, role, leader) = (self.term, self.role.kind(), self.leader());
        self.out.events.push(Event::Role { term, role, leader });
    }

    /// Whether a lease promise or recent contact with a leader forbids voting (Raft thesis §6.2). A
    /// leader counts as in contact while it has a quorum.
    pub(crate) fn rejects_votes(&self) -> bool {
        let hears_leader = self.config.check_quorum
            && match &self.role {
                Role::Leader(_) => true,
                Role::Follower(follower) => {
                    follower.leader.is_some()
                        && self.now.since(follower.heard) < self.config.election_min
                }
                Role::PreCandidate(_) | Role::Candidate(_) => false,
            };
        hears_leader || self.has_promised()
    }

    /// Picks a randomised election deadline. It must far exceed an election, which takes a write on
    /// the candidate and then on each voter (Raft paper §5.6), so it grows with write latency.
    fn new_election_deadline(&mut self) -> Ticks {
        self.new_election_deadline_after(self.now)
    }

    /// Picks an election deadline counted from `heard`.
    fn new_election_deadline_after(&mut self, heard: Ticks) -> Ticks {
        let (min, max) = self.timeouts(self.persistence.write_time());
        heard.after(self.entropy.between(min, max))
    }

    /// Picks a new election deadline if the current one is too late for this write latency.
    fn shorten_timeout(&mut self, write: Ticks) {
        let (min, max) = self.timeouts(write);
        let deadline = match &mut self.role {
            Role::Follower(follower) => &mut follower.deadline,
            Role::PreCandidate(ballot) | Role::Candidate(ballot) => &mut ballot.deadline,
            Role::Leader(_) => return,
        };
        if *deadline > self.now.after(max) {
            *deadline = self.now.after(self.entropy.between(min, max));
        }
    }

    /// Returns the election timeout range for this write latency.
    fn timeouts(&self, write: Ticks) -> (Ticks, Ticks) {
        let Config { election_min, election_max, .. } = self.config;
        let write = write.min(election_max);
        (election_min.after(write), election_max.after(Ticks(write.0 * SPREAD_WRITES)))
    }

    fn other_voters(&self) -> Vec<Replica> {
        self.members.current().voters().filter(|voter| voter.id != self.me.id).collect()
    }
}
