//! What a node does around a replica: it carries records, messages and commands.

use std::sync::Arc;

use super::world::{Message, Property, World};
use crate::replica::{Phase, Push, RETAINED_BYTES, Round, Step};
use crate::{Command, Update};

impl World {
    pub fn flush(&mut self, writer: u64) {
        self.replica(writer).flush(|records, end| {
            let dots = records.into_iter().map(|record| Update::decode(record).unwrap().dot);
            let ids = dots.map(|dot| self.ids[&dot]).collect();
            self.host(writer).process.unsynced.push_back((ids, end));
        });
    }

    /// Puts a record on the disk.
    pub fn persist(&mut self, writer: u64, id: usize) {
        let (journal, fact) = (self.hosts[&writer].disk.journal(), &self.facts[id]);
        let missing =
            fact.past.difference(&self.applied(writer).ids).find(|it| !journal.contains(it));
        let problem = format_args!("writer {writer} has update {id} without {missing:?}");
        self.require(Property::A2, missing.is_none(), problem);
        self.facts[id].holders.insert(writer);
        if !self.latest().ids.contains(&id) {
            self.pending.insert(id);
        }
        self.host(writer).disk.records.push(id);
        self.host(writer).process.expected.take();
    }

    /// Completes up to `batches` appends, and responds to the pushes that waited for them.
    pub fn sync(&mut self, writer: u64, batches: usize) {
        let replica = self.replica(writer);
        for _ in 0..batches {
            let Some((ids, end)) = self.host(writer).process.unsynced.pop_front() else { break };
            ids.into_iter().for_each(|id| self.persist(writer, id));
            replica.synced(end);
        }
        let receiving = &mut self.hosts.get_mut(&writer).unwrap().process.receiving;
        for (_, push, nonce) in receiving.extract_if(.., |it| replica.is_synced(it.0)) {
            self.network.push(Message::Ack { from: writer, nonce, ack: replica.ack(&push), push });
        }
    }

    pub fn collect(&mut self, writer: u64, retained_bytes: u64) {
        let count = self.replica(writer).collect(retained_bytes);
        for id in &self.hosts[&writer].disk.journal()[..count] {
            let problem = format_args!("writer {writer} collects the unsettled update {id}");
            self.require(Property::A4, self.applied(writer).ids.contains(id), problem);
        }
        self.host(writer).disk.collected += count;
    }

    pub fn send(&mut self, to: u64, push: Option<Push>) {
        let Some(push) = push.filter(|it| it.sender != to && self.reaches(it.sender, to)) else {
            return;
        };
        self.check_sent(push.sender, &push.updates);
        let nonce = self.hosts[&push.sender].process.nonce;
        self.network.push(Message::Push { to, nonce, push });
    }

    pub fn propose(&mut self, writer: u64, commands: impl IntoIterator<Item = Command>) {
        if self.reaches_leader(writer) {
            self.network.extend(commands.into_iter().map(Message::Proposal));
        }
    }

    fn check_sent(&self, writer: u64, updates: &[Arc<Update>]) {
        for Update { dot, .. } in updates.iter().map(Arc::as_ref) {
            let is_durable = self.facts[self.ids[dot]].holders.contains(&writer);
            self.require(Property::A1, is_durable, format_args!("{dot} is sent before its sync"));
        }
    }

    pub fn deliver(&mut self, message: Message, room: u64) {
        match message {
            Message::Push { to, nonce, push } if self.hosts.contains_key(&to) => {
                let position = self.replica(to).receive(&push, room, self.now_ms);
                self.host(to).process.receiving.push((position, push, nonce));
                self.flush(to);
                self.sync(to, 0);
                self.check(to);
            }
            Message::Ack { from, nonce, push, ack } => {
                let sender = self.hosts.get(&push.sender).filter(|it| it.process.nonce == nonce);
                if sender.is_some_and(|it| !it.process.replica.acknowledge(from, &push, &ack)) {
                    self.count("refused gossip");
                }
            }
            Message::Proposal(command) if self.leader.is_some() => self.commit(&command),
            Message::Push { .. } | Message::Proposal(_) => {}
        }
    }

    pub fn deliver_all(&mut self) {
        while !self.network.is_empty() {
            let message = self.network.remove(0);
            self.deliver(message, u64::MAX);
        }
    }

    /// Opens or closes the writer, and deletes its journal once it is closed.
    pub fn advance_lifecycle(&mut self, writer: u64) {
        let replica = self.replica(writer);
        let learns_of_close = self.reaches_leader(writer) && self.latest().ledger.is_closed(writer);
        if replica.phase() == Phase::Closed || learns_of_close {
            self.hosts.remove(&writer);
            self.count("handover");
        } else {
            self.propose(writer, replica.lifecycle_command());
        }
    }

    pub fn settle(&mut self, leader: u64, max_bytes: usize) {
        let command = self.replica(leader).next_settle(max_bytes);
        if let Some(Command::Settle(updates)) = &command {
            self.check_sent(leader, updates);
        }
        self.propose(leader, command);
    }

    /// Takes one step in each of the leader's other duties.
    pub fn lead(&mut self, leader: u64) {
        let replica = self.replica(leader);
        let mut commands = replica.erase_pages();
        for &writer in replica.ledger().writers.keys().filter(|it| !self.hosts.contains_key(it)) {
            commands.push(Command::CloseWriter { writer, lost: true, after: Vec::new() });
        }
        let round = self.host(leader).process.leader_round.take();
        if let Some(mut round) = round.or_else(|| replica.leader_round()) {
            match self.advance_round(leader, &mut round) {
                Some(result) => commands.extend(result),
                None => self.host(leader).process.leader_round = Some(round),
            }
        }
        self.propose(leader, commands);
    }

    /// Takes one step of a round, and returns its result if it is done.
    pub fn advance_round(&mut self, writer: u64, round: &mut Round) -> Option<Vec<Command>> {
        match round.next(&self.replica(writer)) {
            Step::Ask { writers, min_index } => {
                let mut reachable = writers.iter().filter(|it| self.reaches(writer, it.0));
                let (peer, (heads, position)) =
                    reachable.find_map(|it| Some((it.0, self.replica(it.0).report(min_index)?)))?;
                while !self.replica(peer).is_synced(position) {
                    self.sync(peer, 1);
                }
                round.record(peer, heads);
            }
            Step::ReadIndex if self.reaches_leader(writer) => {
                round.confirm(self.log.len() as u64 - 1);
            }
            Step::ReadIndex | Step::Wait => {}
            Step::Done(commands) => return Some(commands),
        }
        None
    }

    /// Probes `to` and sends it what it lacks, without faults.
    pub fn gossip(&mut self, from: u64, to: u64) {
        self.send(to, self.replica(from).probe(to));
        self.deliver_all();
        self.send(to, self.replica(from).push(to, usize::MAX));
        self.deliver_all();
        self.sync(to, usize::MAX);
        self.deliver_all();
    }

    /// Runs the protocol without new faults until nothing is committed for a while.
    pub fn quiesce(&mut self) {
        let mut idle = 0;
        for _ in 0..200 {
            let entries = self.log.len();
            self.run_everything_once();
            idle = if self.log.len() == entries { idle + 1 } else { 0 };
            // A round takes one step for each writer.
            if idle > self.hosts.len() + 1 {
                return;
            }
        }
        self.require(Property::Progress, false, format_args!("the log keeps growing"));
    }

    fn run_everything_once(&mut self) {
        for writer in self.writers() {
            self.sync(writer, usize::MAX);
            self.apply(writer, usize::MAX);
            self.writers().into_iter().for_each(|peer| self.gossip(writer, peer));
            if self.leader == Some(writer) {
                self.settle(writer, usize::MAX);
                self.lead(writer);
            }
            self.collect(writer, RETAINED_BYTES);
            self.advance_lifecycle(writer);
            self.deliver_all();
            self.check(writer);
        }
    }
}
