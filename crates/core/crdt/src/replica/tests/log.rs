//! The Raft log, reduced to a list of states that replicas adopt in order.

use std::rc::Rc;
use std::sync::Arc;

use super::world::{Property, Settled, World};
use crate::{Applied, Command, Update};

impl World {
    /// Appends a command and applies it with the production code.
    pub fn commit(&mut self, command: &Command) {
        let (mut next, index) = (self.latest().clone(), self.log.len() as u64);
        let result = Arc::make_mut(&mut next.ledger).apply(command, index, &mut next.rows).unwrap();
        match (command, result) {
            (Command::Settle(updates), _) => {
                updates.iter().for_each(|update| self.note_settled(update, &mut next));
            }
            (Command::SealKey { key, .. }, Ok(_)) if next.sealed.insert(key.clone()) => {
                self.count("seal");
            }
            (Command::Erase { key, .. }, Ok(_)) => {
                next.hidden.extend(next.ids.iter().filter(|id| self.facts[**id].update.key == key));
                next.sealed.remove(key);
                *next.lives.entry(key.clone()).or_default() += 1;
                self.count("erase");
            }
            (Command::Retire { floors, .. }, _) if floors.values().any(|it| *it < u64::MAX) => {
                self.count("retired origin");
            }
            (_, Ok(Applied::Claimed { amount: 1.. })) => self.count("claim"),
            _ => {}
        }
        let holds = next.ledger.overspent == 0 || self.has_restored;
        self.require(Property::Bound, holds, format_args!("rights were spent twice"));
        self.log.push(Rc::new(next));
    }

    fn note_settled(&mut self, update: &Update, next: &mut Settled) {
        let (dot, id) = (update.dot, self.ids[&update.dot]);
        if self.latest().ledger.frontier.contains(dot) || !next.ledger.frontier.contains(dot) {
            return;
        }
        let is_causal = self.facts[id].past.is_subset(&next.ids);
        self.require(Property::A2, is_causal, format_args!("{dot} settles before its past"));
        next.ids.insert(id);
        self.pending.remove(&id);
        if next.sealed.contains(&update.key) {
            let is_excused = self.has_restored || self.lost.contains(&id);
            self.require(Property::Final, is_excused, format_args!("a seal has missed {dot}"));
            next.hidden.insert(id);
            self.lost.insert(id);
        }
    }

    /// Applies up to `entries` entries at once. More than one stands for a snapshot.
    pub fn apply(&mut self, writer: u64, entries: usize) {
        let disk = &self.hosts[&writer].disk;
        if disk.is_removed {
            return;
        }
        let available = self.log.len() - 1 - disk.applied;
        let entries = if self.reaches_leader(writer) { entries.min(available) } else { 0 };
        if entries > 1 {
            self.count("snapshot");
        }
        let host = self.hosts.get_mut(&writer).unwrap();
        if entries > 0 {
            host.disk.applied += entries;
            host.process.expected.take();
        }
        host.process.replica.observe(host.disk.applied as u64, &self.log[host.disk.applied].ledger);
    }
}
