//! Stops a replica after a [`Fault`].

use crate::fault::Fault;
use crate::message::{Envelope, Message};
use crate::output::{Event, ReadOutcome};
use crate::raft::Raft;
use crate::role::Role;

impl Raft {
    /// Returns the fault that stopped this replica, if any.
    #[must_use]
    pub fn fault(&self) -> Option<Fault> {
        self.fault
    }

    /// Stops the replica until it is restarted, dropping unsent messages.
    pub(crate) fn stop(&mut self, fault: Fault) {
        if let Role::Follower(follower) = &mut self.role {
            let reads = follower.reads.drop_all();
            self.out.reads.extend(reads.into_iter().map(|read| (read, ReadOutcome::Dropped)));
        }
        self.out.send.clear();
        self.fault = Some(fault);
        self.out.events.push(Event::Stopped { fault });
    }

    /// Tracks the leader on a stopped replica, so that its node can still forward requests.
    pub(crate) fn learn_leader(&mut self, envelope: &Envelope) {
        let leads = matches!(envelope.message, Message::Append { .. } | Message::Heartbeat { .. });
        if let Role::Follower(follower) = &mut self.role
            && leads
            && envelope.term >= self.term
            && follower.leader != Some(envelope.from)
        {
            follower.leader = Some(envelope.from);
            let (term, role) = (self.term, self.role.kind());
            self.out.events.push(Event::Role { term, role, leader: Some(envelope.from) });
        }
    }
}
