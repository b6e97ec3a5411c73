//! The records of a journal in memory, in causal order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;

use super::version::Position;
use crate::{Dot, Origin, Update};

/// Estimates of the memory that a record and each of its deltas need besides their content,
/// including their index entries.
const RECORD_OVERHEAD: usize = 256;
const DELTA_OVERHEAD: usize = 384;

/// Returns what an update counts against the journal's size limit.
pub(super) fn cost(update: &Update) -> u64 {
    let deltas = update.deltas.iter();
    let index: usize = deltas.map(|it| DELTA_OVERHEAD + update.key.len() + it.member.len()).sum();
    (RECORD_OVERHEAD + update.size() + index) as u64
}

/// Removes the first element. It also frees spare capacity, which no limit accounts for.
pub(super) fn pop_front<T>(queue: &mut VecDeque<T>) -> Option<T> {
    if queue.capacity() > 4 * queue.len().max(64) {
        queue.shrink_to(2 * queue.len());
    }
    queue.pop_front()
}

#[derive(Debug)]
pub(super) struct Record {
    pub update: Arc<Update>,
    pub position: Position,
    pub arrived_ms: u64,
    /// The cost of all earlier records, including collected ones.
    offset: u64,
}

/// A queue of records with an index by origin.
#[derive(Debug, Default)]
pub(super) struct Journal {
    records: VecDeque<Record>,
    /// The sequences and positions of each origin's records. Sequences have gaps where updates
    /// arrived through the Raft log.
    origins: BTreeMap<Origin, VecDeque<(u64, Position)>>,
    collected: u64,
    end_offset: u64,
}

impl Journal {
    pub fn push(&mut self, update: Arc<Update>, arrived_ms: u64) {
        let position = Position(self.collected + self.records.len() as u64).next();
        let Dot { origin, sequence } = update.dot;
        self.origins.entry(origin).or_default().push_back((sequence, position));
        let offset = self.end_offset;
        self.end_offset += cost(&update);
        self.records.push_back(Record { update, position, arrived_ms, offset });
    }

    /// Removes the oldest record.
    pub fn pop(&mut self) {
        let Some(record) = pop_front(&mut self.records) else { return };
        self.collected += 1;
        let origin = record.update.dot.origin;
        if let Some(entries) = self.origins.get_mut(&origin) {
            pop_front(entries);
            if entries.is_empty() {
                self.origins.remove(&origin);
            }
        }
    }

    pub fn first(&self) -> Option<&Record> {
        self.records.front()
    }

    pub fn get(&self, position: Position) -> Option<&Record> {
        self.records.get(position.0.checked_sub(self.collected + 1)? as usize)
    }

    /// Returns the records after `position`.
    pub fn after(&self, position: Position) -> impl Iterator<Item = &Record> {
        let skipped = position.0.saturating_sub(self.collected) as usize;
        self.records.range(skipped.min(self.records.len())..)
    }

    /// Returns the cost of the records up to `position`.
    pub fn bytes_through(&self, position: Position) -> u64 {
        let offset = |record: Option<&Record>| record.map_or(self.end_offset, |it| it.offset);
        offset(self.after(position).next()) - offset(self.first())
    }

    pub fn has_origin(&self, origin: Origin) -> bool {
        self.origins.contains_key(&origin)
    }

    /// Returns the last dot of each origin.
    pub fn last_dots(&self) -> impl Iterator<Item = Dot> {
        self.origins.iter().filter_map(|(origin, entries)| Some(origin.dot(entries.back()?.0)))
    }

    /// Returns the records that a version vector lacks, in order, without visiting the others.
    pub fn beyond(&self, vector: impl Fn(Origin) -> u64) -> impl Iterator<Item = &Record> {
        let mut suffixes: Vec<_> = self.suffixes(vector).collect();
        let mut fronts: BinaryHeap<_> = (suffixes.iter_mut().enumerate())
            .filter_map(|(source, suffix)| Some(Reverse((suffix.next()?, source))))
            .collect();
        std::iter::from_fn(move || {
            let Reverse((position, source)) = fronts.pop()?;
            fronts.extend(suffixes[source].next().map(|next| Reverse((next, source))));
            self.get(position)
        })
    }

    /// Returns the number of records that a version vector lacks.
    pub fn count_beyond(&self, vector: impl Fn(Origin) -> u64) -> u64 {
        self.suffixes(vector).map(|suffix| suffix.len() as u64).sum()
    }

    /// Returns, for each origin, the positions of the records that a version vector lacks.
    fn suffixes(
        &self,
        vector: impl Fn(Origin) -> u64,
    ) -> impl Iterator<Item = impl ExactSizeIterator<Item = Position>> {
        self.origins.iter().map(move |(origin, entries)| {
            let held = vector(*origin);
            let start = entries.partition_point(|(sequence, _)| *sequence <= held);
            entries.range(start..).map(|(_, position)| *position)
        })
    }
}

/// Takes updates up to `max_bytes` of encoded size. The first is taken whatever its size.
pub(super) fn batch<'a>(
    records: impl Iterator<Item = &'a Record>,
    max_bytes: usize,
) -> Vec<Arc<Update>> {
    let (mut updates, mut bytes) = (Vec::new(), 0);
    for record in records {
        bytes += record.update.size();
        if bytes > max_bytes && !updates.is_empty() {
            break;
        }
        updates.push(Arc::clone(&record.update));
    }
    updates
}
