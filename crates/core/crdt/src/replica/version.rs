//! Summaries of which updates a replica has.

use std::collections::BTreeMap;

use crate::{Dot, Frontier, Heads, Ledger, Origin, Update};

/// A place in a journal: the number of records up to it, counted since the replica was recovered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub(super) u64);

impl Position {
    pub(super) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The settled updates together with a prefix of the journal.
#[derive(Debug, Default)]
pub(super) struct Version {
    /// The end of the prefix.
    pub position: Position,
    pub frontier: Frontier,
    /// Every update is one of these or precedes one. There is at most one per origin.
    pub heads: Heads,
}

impl Version {
    /// Extends the prefix by its next record.
    pub fn advance(&mut self, update: &Update) {
        self.position = self.position.next();
        if !self.frontier.contains(update.dot) {
            self.frontier.advance(update.dot);
            self.heads.advance(update);
        }
    }

    /// Adds the settled updates. This may add a redundant head, because finding out would take a
    /// pass over the journal. The next local update replaces it.
    pub fn merge(&mut self, ledger: &Ledger) {
        self.frontier.merge(&ledger.frontier);
        let Heads(heads) = &mut self.heads;
        heads.retain(|head| !ledger.frontier.contains(*head));
        for settled in ledger.heads.dots() {
            if let Err(at) = heads.binary_search_by_key(&settled.origin, |head| head.origin) {
                heads.insert(at, *settled);
            }
        }
    }
}

/// A version vector that another writer has reported, for the origins that it was asked about.
#[derive(Debug, Default)]
pub(super) struct Reported(BTreeMap<Origin, u64>);

impl Reported {
    pub fn sequence(&self, origin: Origin) -> u64 {
        self.0.get(&origin).copied().unwrap_or(0)
    }

    pub fn contains(&self, dot: Dot) -> bool {
        self.sequence(dot.origin) >= dot.sequence
    }

    pub fn raise(&mut self, dots: &[Dot]) {
        for dot in dots {
            let sequence = self.0.entry(dot.origin).or_default();
            *sequence = dot.sequence.max(*sequence);
        }
    }

    /// Replaces the vector. Entries can decrease, because a writer may be restored from a copy.
    pub fn replace(&mut self, dots: &[Dot]) {
        self.0 = dots.iter().map(|dot| (dot.origin, dot.sequence)).collect();
    }

    pub fn retain(&mut self, keep: impl Fn(Origin) -> bool) {
        self.0.retain(|origin, _| keep(*origin));
    }
}
