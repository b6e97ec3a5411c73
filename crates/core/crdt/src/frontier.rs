//! A version vector that can forget old origins.

use std::collections::{BTreeMap, BTreeSet};

use crate::dot::{Dot, Origin};
use crate::update::Update;

/// A set of updates that has a prefix of each origin.
///
/// It contains every dot of a retired origin. An old journal is therefore not folded twice, and an
/// old context or `seen` value waits for nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frontier {
    pub(crate) sequences: BTreeMap<Origin, u64>,
    /// By writer: origins with a lower generation are retired.
    pub(crate) floors: BTreeMap<u64, u64>,
    /// The writers whose origins are all retired.
    pub(crate) retired: BTreeSet<u64>,
}

impl Frontier {
    /// The floor that retires all origins of a writer.
    pub(crate) const ALL: u64 = u64::MAX;

    /// Returns whether the set has the update.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        dot.sequence <= self.sequence(dot.origin)
    }

    /// Returns whether the set has all the updates.
    #[must_use]
    pub fn contains_all(&self, dots: &[Dot]) -> bool {
        dots.iter().all(|dot| self.contains(*dot))
    }

    /// Returns the origin's last sequence: 0 if it is unknown, and the maximum if it is retired.
    #[must_use]
    pub fn sequence(&self, origin: Origin) -> u64 {
        match self.sequences.get(&origin) {
            Some(sequence) => *sequence,
            None if self.is_retired(origin) => u64::MAX,
            None => 0,
        }
    }

    /// Returns whether the origin is retired.
    #[must_use]
    pub fn is_retired(&self, origin: Origin) -> bool {
        origin.generation < self.floor(origin.writer) || self.retired.contains(&origin.writer)
    }

    /// Returns whether the update is its origin's next, and the set has its dependencies.
    #[must_use]
    pub fn is_ready(&self, update: &Update) -> bool {
        self.sequence(update.dot.origin).checked_add(1) == Some(update.dot.sequence)
            && self.contains_all(&update.dependencies)
    }

    /// Adds an update, and the earlier ones of its origin.
    pub fn advance(&mut self, dot: Dot) {
        if !self.contains(dot) {
            self.sequences.insert(dot.origin, dot.sequence);
        }
    }

    /// Adds the updates and retirements of `other`.
    pub fn merge(&mut self, other: &Self) {
        other.retired.iter().for_each(|writer| self.retire(*writer, Self::ALL));
        other.floors.iter().for_each(|(writer, floor)| self.retire(*writer, *floor));
        other.dots().for_each(|dot| self.advance(dot));
    }

    /// Returns the last dot of each origin that is not retired, in order.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.sequences.iter().map(|(origin, sequence)| origin.dot(*sequence))
    }

    /// Returns the writer's greatest generation, or 0.
    #[must_use]
    pub fn generation(&self, writer: u64) -> u64 {
        let first = Origin { writer, generation: 0, nonce: 0 };
        let last = Origin { writer, generation: u64::MAX, nonce: u64::MAX };
        let newest = self.sequences.range(first..=last).next_back();
        newest.map_or_else(|| self.floor(writer), |(origin, _)| origin.generation)
    }

    pub(crate) fn retire(&mut self, writer: u64, floor: u64) {
        if floor <= self.floor(writer) || self.retired.contains(&writer) {
            return;
        }
        if floor == Self::ALL {
            self.floors.remove(&writer);
            self.retired.insert(writer);
        } else {
            self.floors.insert(writer, floor);
        }
        let kept = floor..Self::ALL;
        self.sequences.retain(|it, _| it.writer != writer || kept.contains(&it.generation));
    }

    fn floor(&self, writer: u64) -> u64 {
        self.floors.get(&writer).copied().unwrap_or(0)
    }
}

impl FromIterator<Dot> for Frontier {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut frontier = Self::default();
        dots.into_iter().for_each(|dot| frontier.advance(dot));
        frontier
    }
}
