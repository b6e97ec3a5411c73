//! Elections: campaigning and voting (Raft paper §5.2).

use std::collections::BTreeMap;

use crate::message::Message;
use crate::quorum::{Tally, tally};
use crate::raft::Raft;
use crate::role::{Ballot, Role};
use crate::types::{Index, LogId, Replica, Term};

impl Raft {
    /// Campaigns in the next term. Requests are sent and our own vote is counted only once it is
    /// durable; otherwise we could vote again after a crash.
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        assert!(self.term < Term::LAST, "there is no term to stand for election in");
        self.term = self.term.next();
        self.vote = Some(self.me.id);
        self.persistence.mark_hard_state_dirty();
        let deadline = self.new_election_deadline();
        self.change_role(Role::Candidate(Ballot { votes: BTreeMap::new(), deadline }));
        let last = self.log.last();
        for voter in self.other_voters() {
            self.send_when_durable(voter, Index(0), Message::Vote { last, transfer });
        }
    }

    /// Handles a vote request for the current term (Raft paper §5.2, §5.4.1). The candidate need
    /// not be in our configuration, which may be outdated.
    pub(crate) fn on_vote(&mut self, from: Replica, last: LogId) {
        let free = match self.vote {
            Some(vote) => vote == from.id,
            None => self.leader().is_none(),
        };
        let granted = free && self.is_up_to_date(last);
        if granted {
            if self.vote.is_none() {
                self.vote = Some(from.id);
                self.persistence.mark_hard_state_dirty();
            }
            if let Role::PreCandidate(_) = self.role {
                // Do not compete with the candidate that we just voted for.
                self.become_follower(self.term, None);
            }
            let deadline = self.new_election_deadline();
            if let Role::Follower(follower) = &mut self.role {
                follower.deadline = deadline;
            }
        }
        let reply = Message::VoteReply { asked: self.term, granted };
        self.send_when_durable(from, Index(0), reply);
    }

    /// Whether a log that ends in `last` is at least as up to date as ours (Raft paper §5.4.1).
    pub(crate) fn is_up_to_date(&self, last: LogId) -> bool {
        last >= self.log.last()
    }

    pub(crate) fn on_vote_reply(&mut self, from: Replica, asked: Term, granted: bool) {
        if let Role::Candidate(ballot) = &mut self.role
            && asked == self.term
            && self.members.current().is_voter(from.id)
        {
            ballot.votes.entry(from.id).or_insert(granted);
            self.count_votes();
        }
    }

    /// Counts our own vote, once it is durable.
    pub(crate) fn count_own_vote(&mut self) {
        if let Role::Candidate(ballot) = &mut self.role
            && self.persistence.hard_state_durable()
            && ballot.votes.insert(self.me.id, true).is_none()
        {
            // The latency estimate decays only with writes, and a leaderless group makes few.
            // Without this, each split vote could cost up to six normal timeouts.
            let write = self.persistence.last_write_time();
            if write <= self.config.heartbeat {
                self.shorten_timeout(write);
            }
            self.count_votes();
        }
    }

    fn count_votes(&mut self) {
        let Role::Candidate(ballot) = &self.role else { return };
        match tally(self.members.current(), &ballot.votes) {
            Tally::Won => self.become_leader(),
            // The vote is kept, so that we cannot vote twice in this term.
            Tally::Lost => self.become_follower(self.term, None),
            Tally::Open => {}
        }
    }
}
