//! PreVote: checks that an election can be won before raising the term (Raft thesis §9.6).

use std::collections::BTreeMap;

use crate::message::Message;
use crate::quorum::{Tally, tally};
use crate::raft::Raft;
use crate::role::{Ballot, Role};
use crate::types::{LogId, Replica, Term, Ticks};

impl Raft {
    /// Starts a pre-vote. This forgets the leader, so that we can grant other replicas' pre-votes.
    pub(crate) fn become_pre_candidate(&mut self) {
        let deadline = self.new_election_deadline();
        let votes = BTreeMap::from([(self.me.id, true)]);
        self.change_role(Role::PreCandidate(Ballot { votes, deadline }));
        let last = self.log.last();
        for voter in self.other_voters() {
            self.send(voter, Message::PreVote { last });
        }
        self.count_pre_votes();
    }

    /// Handles a pre-vote request. It changes no state, so the response needs no write.
    pub(crate) fn on_pre_vote(&mut self, from: Replica, term: Term, last: LogId) {
        let granted = term >= self.term && !self.rejects_votes() && self.is_up_to_date(last);
        self.send(from, Message::PreVoteReply { proposed: term.next(), granted });
    }

    pub(crate) fn on_pre_vote_reply(&mut self, from: Replica, proposed: Term, granted: bool) {
        let asked = self.term.next();
        if let Role::PreCandidate(ballot) = &mut self.role
            && proposed == asked
            && self.members.current().is_voter(from.id)
        {
            ballot.votes.entry(from.id).or_insert(granted);
            self.count_pre_votes();
        }
    }

    /// Adopts a higher term from a pre-vote rejection. Only our term was stale, so we retry within
    /// the normal timeout even if the disk is slow.
    pub(crate) fn adopt_term_from_rejection(&mut self, term: Term) {
        let asked = matches!(self.role, Role::PreCandidate(_));
        self.become_follower(term, None);
        if asked {
            self.shorten_timeout(Ticks(0));
        }
    }

    fn count_pre_votes(&mut self) {
        let Role::PreCandidate(ballot) = &self.role else { return };
        match tally(self.members.current(), &ballot.votes) {
            Tally::Won => self.become_candidate(false),
            Tally::Lost => self.become_follower(self.term, None),
            Tally::Open => {}
        }
    }
}
