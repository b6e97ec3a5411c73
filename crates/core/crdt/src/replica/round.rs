//! Rounds, which establish that no update is missing by asking every open writer for its heads.

use std::collections::BTreeMap;

use super::state::{Phase, Replica};
use super::version::Position;
use crate::{Command, Dot};

/// What a [`Round`] needs next.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Get a [`Replica::report`] from these writers, and pass each to [`Round::record`].
    Ask {
        /// The writers and their nodes, which may include the local one.
        writers: Vec<(u64, u64)>,
        /// The index that they must have applied.
        min_index: u64,
    },
    /// Take a new read index, and pass it to [`Round::confirm`].
    ReadIndex,
    /// Wait until the replica changes.
    Wait,
    /// Read now, or propose these commands.
    Done(Vec<Command>),
}

#[derive(Debug)]
enum Goal {
    Read,
    Propose(Vec<Command>),
}

/// The coordination before an exact read, a seal or a retirement. It cannot finish if a reported
/// update is then lost, so callers need a timeout.
#[derive(Debug)]
pub struct Round {
    goal: Goal,
    /// The open writers, with their heads once they have reported.
    reports: BTreeMap<u64, Option<Vec<Dot>>>,
    min_index: u64,
    read_index: Option<u64>,
}

impl Round {
    /// Starts a round after which the replica has every update that is acknowledged by now.
    #[must_use]
    pub fn exact_read() -> Self {
        Self::exact_read_after(0)
    }

    /// Like [`Self::exact_read`], but each writer applies `min_index` before it reports.
    #[must_use]
    pub fn exact_read_after(min_index: u64) -> Self {
        Self { goal: Goal::Read, reports: BTreeMap::new(), min_index, read_index: None }
    }

    /// Starts a round that yields `commands` once everything is settled that any writer accepted
    /// before it applied the leader's current index.
    pub(super) fn before(commands: Vec<Command>) -> Self {
        Self { goal: Goal::Propose(commands), ..Self::exact_read() }
    }

    /// Records a response to the latest [`Step::Ask`].
    pub fn record(&mut self, writer: u64, heads: Vec<Dot>) {
        if let Some(report) = self.reports.get_mut(&writer) {
            *report = Some(heads);
        }
    }

    /// Records the response to the latest [`Step::ReadIndex`].
    pub fn confirm(&mut self, read_index: u64) {
        self.read_index = Some(read_index);
    }

    /// Returns the next step.
    pub fn next(&mut self, replica: &Replica) -> Step {
        let state = replica.state.lock();
        let open = &state.ledger.writers;
        // A writer that was closed may have sent updates to one that had already reported.
        if !open.keys().eq(self.reports.keys()) {
            self.reports = open.keys().map(|writer| (*writer, None)).collect();
            self.read_index = None;
            if let Goal::Propose(_) = self.goal {
                self.min_index = state.index;
            }
        }

        let silent = open.iter().filter(|(id, _)| self.reports[*id].is_none());
        let writers: Vec<_> = silent.map(|(id, writer)| (*id, writer.node)).collect();
        if !writers.is_empty() {
            return Step::Ask { writers, min_index: self.min_index };
        }

        let mut reports = self.reports.values().flatten();
        let (frontier, commands) = match (&self.goal, self.read_index) {
            (Goal::Propose(commands), _) => (&state.ledger.frontier, &commands[..]),
            // The read index follows the reports, because a writer without rows cannot report the
            // updates that it has collected. It also reveals writers that have opened meanwhile.
            (Goal::Read, None) => return Step::ReadIndex,
            (Goal::Read, Some(index)) if state.index < index => return Step::Wait,
            (Goal::Read, Some(_)) => (&state.durable.frontier, &[][..]),
        };
        if reports.all(|heads| frontier.contains_all(heads)) {
            Step::Done(commands.to_vec())
        } else {
            Step::Wait
        }
    }
}

impl Replica {
    /// Returns the heads for a round, to be sent once the position is synced. Returns `None` while
    /// the writer could still accept an update without having applied `min_index`.
    pub fn report(&self, min_index: u64) -> Option<(Vec<Dot>, Position)> {
        let mut state = self.state.lock();
        // The caller will wait for these updates, and their origins may be gone.
        state.relay_through = state.staged.position;
        let is_ready = matches!(state.phase(), Phase::HandingOver | Phase::Closed)
            || state.index >= min_index.max(1);
        is_ready.then(|| (state.staged.heads.dots().to_vec(), state.staged.position))
    }
}
