//! The index of a journal by cell.
//!
//! It folds any prefix of the journal into the row of any recent frontier without visiting each
//! update: amounts are kept as running sums, and replaced siblings apart from live ones. So a hot
//! cell stays cheap while its backlog grows in a partition, and also while the backlog settles.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use super::journal::{Journal, pop_front};
use super::version::Position;
use crate::{Cell, Delta, Dot, Effect, Frontier, Origin, Update, cell_key};

/// The effects that commute by addition. Counters keep a sum for each sign.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Count { is_negative: bool },
    Escrow { is_negative: bool },
    Transfer { to: u64 },
    Insert,
}

impl Kind {
    /// Returns the kind and amount of an additive effect.
    fn of(effect: &Effect) -> Option<(Self, i128)> {
        match *effect {
            Effect::Count(by) => Some((Self::Count { is_negative: by < 0 }, by.into())),
            Effect::Escrow(by) => Some((Self::Escrow { is_negative: by < 0 }, by.into())),
            Effect::Transfer { to, amount } => Some((Self::Transfer { to }, amount.into())),
            Effect::Insert => Some((Self::Insert, 0)),
            Effect::None | Effect::Write { .. } => None,
        }
    }
}

#[derive(Debug)]
struct Term {
    sequence: u64,
    position: Position,
    /// The sum of all earlier terms.
    sum_before: i128,
}

/// The effects of one kind and origin on a cell.
#[derive(Debug)]
struct Series {
    origin: Origin,
    kind: Kind,
    terms: VecDeque<Term>,
    sum: i128,
}

impl Series {
    fn fold(&self, settled: &Frontier, through: Position, cell: &mut Cell) {
        let settled = settled.sequence(self.origin);
        let start = self.terms.partition_point(|term| term.sequence <= settled);
        let end = self.terms.partition_point(|term| term.position <= through);
        if start >= end {
            return;
        }
        let sum_before = |at| self.terms.get(at).map_or(self.sum, |term| term.sum_before);
        let amount = sum_before(end) - sum_before(start);
        match self.kind {
            Kind::Count { .. } => cell.count(amount),
            Kind::Escrow { .. } => {
                cell.count(amount);
                cell.add_rights(self.origin.writer, amount);
            }
            Kind::Transfer { to } => cell.transfer(self.origin.writer, to, amount),
            Kind::Insert => cell.permanent = true,
        }
    }
}

/// A sibling that one record wrote and a later one removed.
#[derive(Debug)]
struct Replaced {
    written: Position,
    removed: Position,
}

/// What the indexed records do to one cell.
#[derive(Debug, Default)]
struct History {
    /// A short name for the cell in [`Cells::removals`].
    id: u64,
    /// The position of the cell's last record, and the index of the cell's delta in it.
    last: (Position, usize),
    series: Vec<Series>,
    /// The siblings that no record removes.
    live: Vec<(Dot, Position)>,
    /// The other siblings, in order of removal. Only readers of a shorter prefix need them.
    replaced: VecDeque<Replaced>,
}

impl History {
    fn series_of(&self, origin: Origin, kind: Kind) -> Option<usize> {
        self.series.iter().position(|it| it.origin == origin && it.kind == kind)
    }

    fn push(&mut self, dot: Dot, delta: &Delta, position: Position) {
        let removed = self.live.extract_if(.., |(sibling, _)| delta.removed.contains(sibling));
        self.replaced.extend(removed.map(|(_, written)| Replaced { written, removed: position }));
        // Most cells have one record, so the vectors get no spare capacity.
        if let Effect::Write { .. } = delta.effect {
            self.live.reserve_exact(1);
            self.live.push((dot, position));
        } else if let Some((kind, amount)) = Kind::of(&delta.effect) {
            let at = self.series_of(dot.origin, kind).unwrap_or_else(|| {
                let terms = VecDeque::with_capacity(1);
                self.series.reserve_exact(1);
                self.series.push(Series { origin: dot.origin, kind, terms, sum: 0 });
                self.series.len() - 1
            });
            let Series { terms, sum, .. } = &mut self.series[at];
            terms.push_back(Term { sequence: dot.sequence, position, sum_before: *sum });
            *sum += amount;
        }
    }

    fn pop(&mut self, dot: Dot, delta: &Delta, position: Position) {
        self.live.retain(|(_, written)| *written != position);
        while self.replaced.front().is_some_and(|sibling| sibling.removed <= position) {
            pop_front(&mut self.replaced);
        }
        if let Some((kind, _)) = Kind::of(&delta.effect)
            && let Some(at) = self.series_of(dot.origin, kind)
        {
            pop_front(&mut self.series[at].terms);
            self.series.retain(|series| !series.terms.is_empty());
        }
    }

    /// Returns the records whose siblings exist at the end of a prefix.
    fn siblings(&self, through: Position) -> impl Iterator<Item = Position> {
        let removed_later = self.replaced.iter().rev().take_while(move |it| it.removed > through);
        (self.live.iter().map(|(_, written)| *written))
            .chain(removed_later.map(|sibling| sibling.written))
            .filter(move |written| *written <= through)
    }
}

/// The index of a contiguous range of records.
#[derive(Debug, Default)]
pub(super) struct Cells {
    histories: BTreeMap<Vec<u8>, History>,
    /// The first record that removes each sibling of each cell.
    removals: BTreeMap<(u64, Dot), Position>,
    last_id: u64,
}

impl Cells {
    /// Adds the newest record.
    pub fn push(&mut self, update: &Update, position: Position) {
        for (at, delta) in update.deltas.iter().enumerate() {
            let entry = self.histories.entry(cell_key::encode(&update.key, &delta.member));
            let history = entry.or_insert_with(|| {
                self.last_id += 1;
                History { id: self.last_id, ..History::default() }
            });
            history.last = (position, at);
            history.push(update.dot, delta, position);
            for sibling in &delta.removed {
                self.removals.entry((history.id, *sibling)).or_insert(position);
            }
        }
    }

    /// Removes the oldest record, which the rows of every reader must include.
    pub fn pop(&mut self, update: &Update, position: Position) {
        for delta in &update.deltas {
            let entry = self.histories.entry(cell_key::encode(&update.key, &delta.member));
            let Entry::Occupied(mut history) = entry else { continue };
            for sibling in &delta.removed {
                self.removals.remove(&(history.get().id, *sibling));
            }
            if history.get().last.0 == position {
                history.remove();
            } else {
                history.get_mut().pop(update.dot, delta, position);
            }
        }
    }

    /// Returns the least cell key that is at least `from`.
    pub fn next_key(&self, from: &[u8]) -> Option<Vec<u8>> {
        let mut rest = self.histories.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        rest.next().map(|(key, _)| key.clone())
    }

    /// Folds the records up to `through` into `cell`, which is the row at the frontier `settled`.
    pub fn fold(
        &self,
        key: &[u8],
        journal: &Journal,
        settled: &Frontier,
        through: Position,
        cell: &mut Cell,
    ) {
        let Some(history) = self.histories.get(key) else { return };
        for series in &history.series {
            series.fold(settled, through, cell);
        }
        cell.siblings.retain(|sibling, _| {
            self.removals.get(&(history.id, *sibling)).is_none_or(|removed| *removed > through)
        });
        let (last, at) = history.last;
        let Some(member) = journal.get(last).map(|it| &it.update.deltas[at].member) else { return };
        for record in history.siblings(through).filter_map(|written| journal.get(written)) {
            if !settled.contains(record.update.dot)
                && let Some(delta) = record.update.delta(member)
            {
                cell.fold(record.update.dot, delta);
            }
        }
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.histories.is_empty() && self.removals.is_empty()
    }
}
