//! The state of a replica, and how a record goes from staged to durable to settled.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::ids::Incarnation;

use super::cells::Cells;
use super::journal::Journal;
use super::version::{Position, Reported, Version};
use crate::{Dot, Ledger, Origin, Seen, Update};

/// Identifies a writer and its current process.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The replica id.
    pub writer: u64,
    /// Its node.
    pub node: u64,
    /// The data directory that has the journal.
    pub incarnation: Incarnation,
    /// A random number that is drawn at every start.
    pub nonce: u64,
}

/// A stage in the life of a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It has not yet observed that the shard lists it as a writer.
    Opening,
    /// It accepts updates and gossip, and serves reads.
    Open,
    /// It only sends its journal to other writers, and needs no rows.
    HandingOver,
    /// The shard no longer accepts anything from it, so its journal can be deleted.
    Closed,
}

/// A summary of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// The writer's phase.
    pub phase: Phase,
    /// The estimated memory of all records.
    pub bytes: u64,
    /// The number of records that are not known to be settled.
    pub unsettled: u64,
    /// When the oldest of them arrived or was recovered.
    pub oldest_ms: Option<u64>,
}

/// What is known about another writer.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The updates that are durable there.
    pub held: Reported,
    /// Records up to here are sent to it whatever their origin.
    pub relay_through: Position,
}

#[derive(Debug, Default)]
pub(super) struct Handover {
    pub is_damaged: bool,
    /// What other writers have reported as settled.
    pub settled: Reported,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The applied index of `ledger`; 0 until one is observed.
    pub index: u64,
    pub ledger: Arc<Ledger>,
    pub journal: Journal,
    /// Indexes the records after `unindexed`.
    pub cells: Cells,
    /// Includes every record. New updates are checked against it.
    pub staged: Version,
    /// Includes the synced records. Nothing else may leave the process.
    pub durable: Version,
    /// The end of the records that were passed to the disk.
    flushed: Position,
    /// The end of the longest prefix that is settled in `ledger`.
    pub settled: Position,
    /// The end of the prefix that is also settled in the rows of every reader.
    pub unindexed: Position,
    /// For each reader, the value of `settled` when it began.
    pub readers: Vec<Position>,
    /// The origin of local updates. It is chosen at the first one.
    pub origin: Option<Origin>,
    /// Records up to here are sent to every peer whatever their origin.
    pub relay_through: Position,
    pub peers: BTreeMap<u64, Peer>,
    pub handover: Option<Handover>,
    pub is_open: bool,
    pub is_closed: bool,
}

impl State {
    pub fn phase(&self) -> Phase {
        match self {
            Self { is_closed: true, .. } => Phase::Closed,
            Self { handover: Some(_), .. } => Phase::HandingOver,
            Self { is_open: true, .. } => Phase::Open,
            _ => Phase::Opening,
        }
    }

    pub fn stage(&mut self, update: Arc<Update>, now_ms: u64) {
        self.staged.advance(&update);
        self.cells.push(&update, self.staged.position);
        self.journal.push(update, now_ms);
    }

    fn sync(&mut self, through: Position) {
        let records = self.journal.after(self.durable.position);
        for record in records.take_while(|record| record.position <= through) {
            self.durable.advance(&record.update);
        }
    }

    pub fn observe(&mut self, writer: u64, index: u64, ledger: &Arc<Ledger>) {
        if index <= self.index {
            return;
        }
        (self.index, self.ledger) = (index, Arc::clone(ledger));
        self.is_open = ledger.is_open(writer);
        self.is_closed |= ledger.is_closed(writer);
        self.staged.merge(ledger);
        self.durable.merge(ledger);
        self.peers.retain(|peer, _| !ledger.is_closed(*peer));
        let records = self.journal.after(self.settled);
        if let Some(last) = records.take_while(|it| ledger.frontier.contains(it.update.dot)).last()
        {
            self.settled = last.position;
        }
        self.unindex();
    }

    /// Drops the records that no reader needs from the index by cell.
    pub fn unindex(&mut self) {
        let through = self.readers.iter().copied().min().unwrap_or(self.settled);
        let records = self.journal.after(self.unindexed);
        for record in records.take_while(|record| record.position <= through) {
            self.cells.pop(&record.update, record.position);
        }
        self.unindexed = through;
    }

    /// Returns the last sequence of `origin` that is known to be settled, here or elsewhere.
    fn settled_sequence(&self, origin: Origin) -> u64 {
        let reported = self.handover.as_ref().map_or(0, |it| it.settled.sequence(origin));
        self.ledger.frontier.sequence(origin).max(reported)
    }

    pub fn unsettled(&self) -> u64 {
        self.journal.count_beyond(|origin| self.settled_sequence(origin))
    }
}

/// One writer of a CRDT shard.
///
/// It can be shared between threads. No method waits for an event, and only local updates wait for
/// each other's access to the rows.
#[derive(Debug)]
pub struct Replica {
    pub(super) identity: Identity,
    /// Held while a local update is prepared, so that it sees all earlier ones.
    pub(super) writing: Mutex<()>,
    /// Never held while rows are read.
    pub(super) state: Mutex<State>,
}

impl Replica {
    /// Creates a replica from the durable records of its journal, which are none for a new writer.
    #[must_use]
    pub fn recover(identity: Identity, records: Vec<Update>, now_ms: u64) -> Self {
        let mut state = State::default();
        for update in records {
            state.stage(Arc::new(update), now_ms);
        }
        state.flushed = state.staged.position;
        state.relay_through = state.flushed;
        state.sync(state.flushed);
        Self { identity, writing: Mutex::new(()), state: Mutex::new(state) }
    }

    /// Adopts the settled state at `index`, after an entry or snapshot, unless it is outdated.
    ///
    /// Records are collected on the strength of it. So after a restart, the first index that is
    /// observed must be at least the last one before.
    pub fn observe(&self, index: u64, ledger: &Arc<Ledger>) {
        self.state.lock().observe(self.identity.writer, index, ledger);
    }

    /// Passes the newly staged records, if any, to `append`, with the position to report to
    /// [`Self::synced`]. To keep batches in order, `append` runs under the replica's lock.
    pub fn flush(&self, append: impl FnOnce(Vec<Bytes>, Position)) {
        let mut state = self.state.lock();
        let records = state.journal.after(state.flushed);
        let records: Vec<Bytes> = records.map(|record| record.update.encode().into()).collect();
        if !records.is_empty() {
            state.flushed = state.staged.position;
            append(records, state.flushed);
        }
    }

    /// Reports that the records up to `position` are durable, which makes them visible.
    pub fn synced(&self, position: Position) {
        self.state.lock().sync(position);
    }

    /// Returns whether the records up to `position` are durable.
    pub fn is_synced(&self, position: Position) -> bool {
        self.state.lock().durable.position >= position
    }

    /// Returns the newest settled state that was observed.
    pub fn ledger(&self) -> Arc<Ledger> {
        Arc::clone(&self.state.lock().ledger)
    }

    /// Returns the writer's phase.
    pub fn phase(&self) -> Phase {
        self.state.lock().phase()
    }

    /// Returns dots that imply all visible updates.
    pub fn heads(&self) -> Vec<Dot> {
        self.state.lock().durable.heads.dots().to_vec()
    }

    /// Returns whether these updates, and so all that precede them, are visible.
    pub fn contains(&self, dots: &[Dot]) -> bool {
        self.state.lock().durable.frontier.contains_all(dots)
    }

    /// Returns whether reads include everything that `seen` stands for.
    pub fn has_seen(&self, seen: &Seen) -> bool {
        let state = self.state.lock();
        state.durable.frontier.contains_all(&seen.dots)
            && state.ledger.ordered_index >= seen.ordered_index
    }

    /// Returns whether these updates are settled here.
    pub fn is_settled(&self, dots: &[Dot]) -> bool {
        self.state.lock().ledger.frontier.contains_all(dots)
    }

    /// Returns a summary of the journal.
    pub fn status(&self) -> Status {
        let state = self.state.lock();
        let oldest = state.journal.beyond(|origin| state.settled_sequence(origin)).next();
        Status {
            phase: state.phase(),
            bytes: state.journal.bytes_through(state.staged.position),
            unsettled: state.unsettled(),
            oldest_ms: oldest.map(|record| record.arrived_ms),
        }
    }

    /// Returns whether no record, index entry or reader is left.
    #[cfg(test)]
    pub(crate) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.journal.first().is_none() && state.cells.is_empty() && state.readers.is_empty()
    }
}
