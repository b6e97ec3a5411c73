//! Behaviour of the roles, and the transitions between them.

mod candidate;
mod change;
mod follower;
mod leader;
mod pre_candidate;
mod rest;
mod transfer;

pub(crate) use follower::Append;

use quorate_bugs::Bug;

use crate::config::Config;
use crate::output::{Event, ReadOutcome, TransferEnd};
use crate::raft::Raft;
use crate::role::{Follower, Role};
use crate::types::{Replica, Term, Ticks};

/// How many writes lie between the shortest and the longest election timeout, beyond the usual
/// spread: a round of votes takes two, and the next candidate should come later.
const SPREAD_WRITES: u64 = 5;

impl Raft {
    /// Starts an election. Learners and removed replicas hold none; nor does a replica that has
    /// promised so to its leader, whose log is about to be replaced, or that is in the last term.
    pub(crate) fn start_election(&mut self) {
        if self.is_leader() || self.fault.is_some() {
            return;
        }
        let last_term = self.term >= Term::LAST;
        let may_lead = self.members.may_lead(self.me.id, self.commit) && !self.has_promised();
        let installing =
            self.installing.is_some() && !self.config.bugs.is(Bug::StandsWhileInstalling);
        if !may_lead || installing || last_term {
            if last_term {
                self.out.events.push(Event::NoTermLeft);
            }
            let later = self.draw_deadline();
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
        let forgets = |raft: &Self| raft.vote.is_some() && raft.config.bugs.is(Bug::ForgetsVote);
        if term > self.term || forgets(self) {
            self.term = term;
            self.vote = None;
            self.persistence.touch_hard_state();
        }
        let deadline = match self.role.election_deadline() {
            Some(deadline) => deadline,
            None => self.draw_deadline(),
        };
        self.change_role(Role::Follower(Follower::new(leader, self.now, deadline)));
    }

    /// Ends a role and begins another. Reads and transfers that waited for the old role are
    /// answered.
    fn change_role(&mut self, role: Role) {
        let old = std::mem::replace(&mut self.role, role);
        match old {
            Role::Follower(mut follower) => {
                let reads = follower.reads.drop_all();
                self.out.reads.extend(reads.into_iter().map(|read| (read, ReadOutcome::Dropped)));
            }
            Role::Leader(mut leader) => {
                self.answer(leader.reads.drop_all(), None);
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

    /// Whether votes are refused because this replica has promised so, or hears from a leader (Raft
    /// thesis §6.2); a leader hears itself while it has a quorum.
    pub(crate) fn refuses_votes(&self) -> bool {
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

    /// When an election is due. The timeout must be far longer than a round of votes, and that
    /// takes a write at the candidate and then one at each voter (Raft paper §5.6): where writes
    /// are slow it is longer, and spread more widely, by what they take here.
    fn draw_deadline(&mut self) -> Ticks {
        self.draw_deadline_after(self.now)
    }

    /// The same for a leader that was last heard at this time.
    fn draw_deadline_after(&mut self, heard: Ticks) -> Ticks {
        let (min, max) = self.timeouts(self.persistence.write_time());
        heard.after(self.entropy.between(min, max))
    }

    /// Draws the election timeout again if it is too long for writes that take this time.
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

    /// The shortest and the longest election timeout where a write takes this time.
    fn timeouts(&self, write: Ticks) -> (Ticks, Ticks) {
        let Config { election_min, election_max, .. } = self.config;
        let write = write.min(election_max);
        (election_min.after(write), election_max.after(Ticks(write.0 * SPREAD_WRITES)))
    }

    fn other_voters(&self) -> Vec<Replica> {
        self.members.current().voters().filter(|voter| voter.id != self.me.id).collect()
    }
}
