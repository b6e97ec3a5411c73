//! What the leader of a shard proposes. It all follows from the ledger and the journal, so any
//! leader continues the work of its predecessor, and a repeated or late command is harmless.

use super::journal::batch;
use super::round::Round;
use super::state::Replica;
use crate::Command;
use crate::limits::ORIGINS_KEPT;

impl Replica {
    /// Returns a command that settles the oldest unsettled updates, up to `max_bytes`. It stops at
    /// a key that is being erased, because apply would skip that update and all that depend on it.
    pub fn next_settle(&self, max_bytes: usize) -> Option<Command> {
        let state = self.state.lock();
        let ready = (state.journal.beyond(|origin| state.ledger.frontier.sequence(origin)))
            .take_while(|record| record.position <= state.durable.position)
            .take_while(|record| !state.ledger.erasing.contains(&record.update.key));
        let updates = batch(ready, max_bytes);
        (!updates.is_empty()).then_some(Command::Settle(updates))
    }

    /// Returns the commands that delete the next page of each erased key.
    pub fn erase_pages(&self) -> Vec<Command> {
        self.ledger().erasing.iter().map(|key| Command::ErasePage { key: key.clone() }).collect()
    }

    /// Returns a round that seals the frozen keys and retires old origins, if there are any.
    pub fn leader_round(&self) -> Option<Round> {
        let ledger = self.ledger();
        let mut commands = Vec::new();
        for (key, &freeze_index) in &ledger.frozen {
            commands.push(Command::SealKey { key: key.clone(), freeze_index, after: Vec::new() });
        }
        let floors = ledger.retirable(ORIGINS_KEPT);
        if !floors.is_empty() {
            commands.push(Command::Retire { floors, after: Vec::new() });
        }
        (!commands.is_empty()).then(|| Round::before(commands))
    }
}
