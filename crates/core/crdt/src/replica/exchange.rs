//! Gossip between writers, and the collection of records that none of them needs.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::journal::{Record, batch, cost};
use super::state::{Peer, Phase, Replica, State};
use super::version::Position;
use crate::{Dot, Frontier, Origin, Update};

/// How many bytes of settled records a journal should keep for writers that lack them.
pub const RETAINED_BYTES: u64 = 64 << 20;

/// The request of an exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct Push {
    /// The sending writer.
    pub sender: u64,
    /// The sender's version vector, for its own origin and those in its journal.
    pub held: Vec<Dot>,
    /// Durable updates in causal order.
    pub updates: Vec<Arc<Update>>,
}

/// The response to a [`Push`]. Its vectors cover the origins in [`Push::held`].
#[derive(Clone, Debug, PartialEq)]
pub struct Ack {
    /// What is durable at the receiver.
    pub held: Vec<Dot>,
    /// What is settled there.
    pub settled: Vec<Dot>,
    /// Whether the shard has closed the sender.
    pub is_sender_closed: bool,
}

fn vector(frontier: &Frontier, origins: impl Iterator<Item = Origin>) -> Vec<Dot> {
    origins.map(|origin| origin.dot(frontier.sequence(origin))).collect()
}

impl State {
    fn is_held_by(&self, peer: u64, dot: Dot) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.held.contains(dot))
    }

    /// Returns whether `peer` has yet to acknowledge a durable update of this process.
    fn owes(&self, peer: u64) -> bool {
        let last = self.origin.map(|origin| origin.dot(self.durable.frontier.sequence(origin)));
        last.is_some_and(|dot| dot.sequence > 0 && !self.is_held_by(peer, dot))
    }

    /// Returns the records that `peer` is not known to have.
    fn lacking(&self, peer: u64) -> impl Iterator<Item = &Record> {
        let peer = self.peers.get(&peer);
        self.journal.beyond(move |origin| peer.map_or(0, |peer| peer.held.sequence(origin)))
    }

    fn push_of(&self, sender: u64, updates: Vec<Arc<Update>>) -> Push {
        // A client may still wait for copies of a local update that was collected.
        let own = self.origin.filter(|origin| !self.journal.has_origin(*origin));
        let origins = self.journal.last_dots().map(|dot| dot.origin).chain(own);
        Push { sender, held: vector(&self.durable.frontier, origins), updates }
    }
}

impl Replica {
    /// Returns the next batch for `peer`, if one is due.
    ///
    /// Local updates are due at once. Those of other origins normally reach the peer directly, so
    /// they only accompany local ones, or follow a probe, a report or a restart.
    pub fn push(&self, peer: u64, max_bytes: usize) -> Option<Push> {
        let state = self.state.lock();
        let is_durable = |record: &&Record| record.position <= state.durable.position;
        let mut lacking = state.lacking(peer).take_while(is_durable).peekable();
        let probed = state.peers.get(&peer).map(|it| it.relay_through).unwrap_or_default();
        let relay_through = probed.max(state.relay_through);
        let relays = lacking.peek().is_some_and(|record| record.position <= relay_through);
        (relays || state.owes(peer))
            .then(|| state.push_of(self.identity.writer, batch(lacking, max_bytes)))
    }

    /// Returns a request for the version vector of `peer`, unless there is nothing to compare.
    /// Afterwards, [`Self::push`] sends it all current records that it lacks.
    pub fn probe(&self, peer: u64) -> Option<Push> {
        let state = &mut *self.state.lock();
        if state.journal.first().is_none() && !state.owes(peer) {
            return None;
        }
        state.peers.entry(peer).or_default().relay_through = state.durable.position;
        Some(state.push_of(self.identity.writer, Vec::new()))
    }

    /// Stages the updates whose predecessors are present, within `room` bytes of memory. Respond
    /// with [`Self::ack`] once the returned position is synced.
    pub fn receive(&self, push: &Push, mut room: u64, now_ms: u64) -> Position {
        let state = &mut *self.state.lock();
        // Rounds do not ask closed writers, so one must not add updates behind their back.
        if state.phase() != Phase::Open || state.ledger.is_closed(push.sender) {
            return Position::default();
        }
        for update in &push.updates {
            if state.staged.frontier.is_ready(update) {
                let Some(rest) = room.checked_sub(cost(update)) else { break };
                room = rest;
                state.stage(Arc::clone(update), now_ms);
            }
        }
        if state.ledger.is_open(push.sender) {
            let held = &mut state.peers.entry(push.sender).or_default().held;
            held.raise(&push.held);
            held.retain(|origin| state.journal.has_origin(origin) || state.origin == Some(origin));
        }
        state.staged.position
    }

    /// Returns the response to `push`.
    pub fn ack(&self, push: &Push) -> Ack {
        let state = self.state.lock();
        let origins = push.held.iter().map(|dot| dot.origin);
        Ack {
            held: vector(&state.durable.frontier, origins.clone()),
            settled: vector(&state.ledger.frontier, origins),
            is_sender_closed: state.ledger.is_closed(push.sender),
        }
    }

    /// Records the response of `peer` to `push`. Returns false if the next push would only repeat
    /// this one, because the peer is full, is not open, or needs updates from the Raft log.
    pub fn acknowledge(&self, peer: u64, push: &Push, ack: &Ack) -> bool {
        let mut state = self.state.lock();
        state.is_closed |= ack.is_sender_closed;
        state.peers.entry(peer).or_default().held.replace(&ack.held);
        if let Some(handover) = &mut state.handover {
            handover.settled.raise(&ack.settled);
        }
        if push.updates.is_empty() {
            !state.owes(peer) || state.lacking(peer).next().is_some()
        } else {
            push.updates.iter().any(|update| state.is_held_by(peer, update.dot))
        }
    }

    /// Returns how many nodes, including this one, are known to have a local update on disk.
    /// Peers for which `is_replaced` holds do not count, because no read consults them.
    pub fn copies(&self, dot: Dot, is_replaced: impl Fn(u64) -> bool) -> usize {
        let state = self.state.lock();
        let own = state.durable.frontier.contains(dot).then_some(self.identity.node);
        // The maximum means that the origin is retired, so the peer has ignored the update.
        let holds =
            |peer: &Peer| (dot.sequence..u64::MAX).contains(&peer.held.sequence(dot.origin));
        let writers = state.ledger.writers.iter().filter(|(id, _)| !is_replaced(**id));
        let peers = writers.filter(|(id, _)| state.peers.get(id).is_some_and(holds));
        // A writer that is handing over can share a disk with its successor.
        peers.map(|(_, peer)| peer.node).chain(own).collect::<BTreeSet<_>>().len()
    }

    /// Drops settled records from the front of the journal, and returns their number. Up to
    /// `retained_bytes` are kept for writers that lack them, so these can catch up with no leader.
    pub fn collect(&self, retained_bytes: u64) -> usize {
        let mut state = self.state.lock();
        state.unindex();
        let mut collected = 0;
        while let Some(Record { update, position, .. }) = state.journal.first()
            && *position <= state.durable.position
            && *position <= state.unindexed
            && (self.other_writers(&state).all(|peer| state.is_held_by(peer, update.dot))
                || state.journal.bytes_through(state.unindexed) > retained_bytes)
        {
            state.journal.pop();
            collected += 1;
        }
        collected
    }

    fn other_writers(&self, state: &State) -> impl Iterator<Item = u64> {
        state.ledger.writers.keys().copied().filter(|writer| *writer != self.identity.writer)
    }
}
