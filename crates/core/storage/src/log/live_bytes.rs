//! An in-memory index of the live bytes in each log record, rebuilt at every open.
//!
//! A replica's *live* data is its newest hard state, its newest reset unless purged, and the
//! entries that no later append, reset or purge has dropped. The record at the head can be removed
//! once it has no live bytes.

use std::collections::VecDeque;

use fnv::FnvHashMap;
use quorate_raft::{Entry, Index};

use super::ReplicaKey;
use super::record::SectionChange;

/// The total and live size of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RecordBytes {
    bytes: u64,
    live: u64,
    sections: u32,
}

/// The identity of a section: the record's sequence, and the section's number in it, from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SectionId {
    pub sequence: u64,
    pub number: u32,
}

/// The location and size of a piece of live data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SectionBytes {
    section: SectionId,
    bytes: u64,
}

/// Live entries `first..=last`, all in one section of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EntryRun {
    first: u64,
    last: u64,
    location: SectionBytes,
}

/// One replica's live sections.
#[derive(Debug, Default)]
struct ReplicaSections {
    hard_state: Option<SectionBytes>,
    /// The index and location of the newest reset.
    reset: Option<(u64, SectionBytes)>,
    /// Entries at or below this index are dead.
    purged: u64,
    /// By index, without overlaps.
    spans: VecDeque<EntryRun>,
    bytes: u64,
}

/// The live bytes of a log, by record and by replica.
#[derive(Debug)]
pub(super) struct LiveBytesIndex {
    /// Sequence of the first record in `records`.
    head: u64,
    records: VecDeque<RecordBytes>,
    replicas: FnvHashMap<ReplicaKey, ReplicaSections>,
    bytes: u64,
    live: u64,
}

/// Live bytes that became dead: the record that holds them, and their number.
type Freed = SectionBytes;

impl ReplicaSections {
    /// Drops the entries `first..=last` and returns the position in `spans` for a new span of them.
    fn drop_entries(&mut self, first: u64, last: u64, freed: &mut Vec<Freed>) -> usize {
        if self.spans.back().is_none_or(|span| span.last < first) {
            return self.spans.len();
        }
        let start = self.spans.partition_point(|span| span.last < first);
        let end = self.spans.partition_point(|span| span.first <= last);
        if start >= end {
            return start;
        }
        let dropped: Vec<EntryRun> = self.spans.drain(start..end).collect();
        let mut at = start;
        for span in dropped {
            let mut dead = span.location.bytes;
            if span.first < first {
                let below = span.part(span.first, first - 1);
                dead -= below.location.bytes;
                self.spans.insert(at, below);
                at += 1;
            }
            if span.last > last {
                let above = span.part(last + 1, span.last);
                dead -= above.location.bytes;
                self.spans.insert(at, above);
            }
            freed.push(SectionBytes { bytes: dead, ..span.location });
        }
        at
    }
}

impl EntryRun {
    /// Returns a sub-range, estimating its size as if all entries were equally long. Rounding up
    /// keeps live parts non-empty; entries have at least four bytes, so the parts never exceed the
    /// whole.
    fn part(&self, first: u64, last: u64) -> EntryRun {
        let count = u128::from(self.last - self.first + 1);
        let bytes = u128::from(self.location.bytes) * u128::from(last - first + 1);
        let bytes = bytes.div_ceil(count) as u64;
        EntryRun { first, last, location: SectionBytes { bytes, ..self.location } }
    }
}

impl LiveBytesIndex {
    /// Creates an empty index whose first record will be `head`.
    pub fn new(head: u64) -> Self {
        Self { head, records: VecDeque::new(), replicas: FnvHashMap::default(), bytes: 0, live: 0 }
    }

    /// Returns the first sequence that may hold live bytes.
    pub fn head(&self) -> u64 {
        self.head
    }

    /// Returns the sequence of the next record.
    pub fn next(&self) -> u64 {
        self.head + self.records.len() as u64
    }

    /// Returns the bytes of all records from the head on.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the bytes of all live sections.
    pub fn live_bytes(&self) -> u64 {
        self.live
    }

    /// Returns the bytes of one replica's live sections.
    #[cfg(debug_assertions)]
    pub fn replica_bytes(&self, key: ReplicaKey) -> u64 {
        self.replicas.get(&key).map_or(0, |replica| replica.bytes)
    }

    /// Returns the bytes of all live sections in one record.
    pub fn live_in(&self, sequence: u64) -> u64 {
        let at = sequence.checked_sub(self.head).map(|at| self.records.get(at as usize));
        at.flatten().map_or(0, |record| record.live)
    }

    /// Adds the next record. Add its sections with [`LiveBytesIndex::add_section`].
    pub fn add_record(&mut self, bytes: u64) -> u64 {
        let sequence = self.next();
        self.records.push_back(RecordBytes { bytes, live: 0, sections: 0 });
        self.bytes += bytes;
        sequence
    }

    /// Adds the next section of the newest record.
    pub fn add_section(&mut self, key: ReplicaKey, change: &SectionChange<'_>, bytes: u64) {
        let sequence = self.next() - 1;
        let Some(record) = self.records.back_mut() else { return };
        let location =
            SectionBytes { section: SectionId { sequence, number: record.sections }, bytes };
        record.sections += 1;
        record.live += bytes;
        let replica = self.replicas.entry(key).or_default();
        let mut freed = Vec::new();
        match change {
            SectionChange::HardState(_) => freed.extend(replica.hard_state.replace(location)),
            SectionChange::Reset { moved, to } => {
                let through = if *moved { to.index.0 } else { u64::MAX };
                replica.drop_entries(0, through, &mut freed);
                freed.extend(
                    replica.reset.replace((to.index.0, location)).map(|(_, location)| location),
                );
                if !moved {
                    replica.purged = 0;
                }
            }
            SectionChange::Entries { moved, entries } => {
                let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
                let span = EntryRun { first: first.index.0, last: last.index.0, location };
                let through = if *moved { span.last } else { u64::MAX };
                // A gap below an append is kept: while a log is read back, the missing entries may
                // follow in a record that moved them.
                let at = replica.drop_entries(span.first, through, &mut freed);
                replica.spans.insert(at, span);
            }
        }
        replica.bytes += bytes;
        self.live += bytes;
        self.free(key, &freed);
    }

    /// Marks everything at or below `through` as dead.
    pub fn purge(&mut self, key: ReplicaKey, through: Index) {
        let Some(replica) = self.replicas.get_mut(&key) else { return };
        let mut freed = Vec::new();
        replica.purged = replica.purged.max(through.0);
        replica.drop_entries(0, through.0, &mut freed);
        if let Some((index, location)) = replica.reset
            && index <= through.0
        {
            freed.push(location);
            replica.reset = None;
        }
        self.free(key, &freed);
    }

    /// Drops the entries below `first`, which recovery found to be dead.
    pub fn drop_below(&mut self, key: ReplicaKey, first: Index) {
        let Some(replica) = self.replicas.get_mut(&key) else { return };
        let mut freed = Vec::new();
        replica.drop_entries(0, first.prev().0, &mut freed);
        self.free(key, &freed);
    }

    /// Marks everything of this replica as dead.
    pub fn forget(&mut self, key: ReplicaKey) {
        let Some(replica) = self.replicas.get_mut(&key) else { return };
        let mut freed: Vec<Freed> = replica.spans.drain(..).map(|span| span.location).collect();
        freed.extend(replica.hard_state.take());
        freed.extend(replica.reset.take().map(|(_, location)| location));
        self.free(key, &freed);
        self.replicas.remove(&key);
    }

    /// Returns the index that the next appended entry should have, if any index is expected.
    pub fn next_index(&self, key: ReplicaKey) -> Option<Index> {
        let replica = self.replicas.get(&key)?;
        let last = replica.spans.back().map(|span| span.last);
        let reset = replica.reset.map(|(index, _)| index);
        let purged = (replica.purged > 0).then_some(replica.purged);
        last.max(reset).max(purged).map(|index| Index(index + 1))
    }

    /// Returns the entries of a section that are live there, as consecutive runs.
    pub fn live_entries(
        &self,
        key: ReplicaKey,
        section: SectionId,
        entries: &[Entry],
    ) -> Vec<Vec<Entry>> {
        let (Some(replica), Some(first)) = (self.replicas.get(&key), entries.first()) else {
            return Vec::new();
        };
        let first = first.index.0;
        let start = replica.spans.partition_point(|span| span.last < first);
        let spans = replica.spans.range(start..);
        let spans = spans.take_while(|span| span.first < first + entries.len() as u64);
        spans
            .filter(|span| span.location.section == section)
            .map(|span| {
                let from = span.first.saturating_sub(first) as usize;
                let upto = ((span.last - first + 1) as usize).min(entries.len());
                entries[from..upto].to_vec()
            })
            .collect()
    }

    /// Returns the live entries of a replica, as runs of indexes.
    #[cfg(debug_assertions)]
    pub fn live_runs(&self, key: ReplicaKey) -> Vec<(Index, Index)> {
        let mut runs: Vec<(Index, Index)> = Vec::new();
        for span in self.replicas.get(&key).into_iter().flat_map(|replica| &replica.spans) {
            match runs.last_mut() {
                Some((_, last)) if last.next().0 == span.first => *last = Index(span.last),
                _ => runs.push((Index(span.first), Index(span.last))),
            }
        }
        runs
    }

    /// Returns whether the section is the replica's newest hard state.
    pub fn is_hard_state(&self, key: ReplicaKey, section: SectionId) -> bool {
        let replica = self.replicas.get(&key);
        replica.and_then(|r| r.hard_state).is_some_and(|location| location.section == section)
    }

    /// Returns whether the section is the replica's newest reset and not purged.
    pub fn is_reset(&self, key: ReplicaKey, section: SectionId) -> bool {
        let replica = self.replicas.get(&key);
        replica.and_then(|r| r.reset).is_some_and(|(_, location)| location.section == section)
    }

    /// Moves the head over records without live bytes.
    pub fn advance_head(&mut self) {
        while let Some(record) = self.records.front()
            && record.live == 0
        {
            self.bytes -= record.bytes;
            self.head += 1;
            self.records.pop_front();
        }
    }

    fn free(&mut self, key: ReplicaKey, freed: &[Freed]) {
        let mut sum = 0;
        for location in freed {
            // Records below the head have no live bytes, so this record is not below it.
            let at = location
                .section
                .sequence
                .checked_sub(self.head)
                .map(|at| self.records.get_mut(at as usize));
            let Some(Some(record)) = at else {
                assert!(
                    location.bytes == 0,
                    "live bytes in record {} below the head",
                    location.section.sequence
                );
                continue;
            };
            assert!(
                record.live >= location.bytes,
                "record {} freed twice",
                location.section.sequence
            );
            record.live -= location.bytes;
            sum += location.bytes;
        }
        self.live -= sum;
        if let Some(replica) = self.replicas.get_mut(&key) {
            replica.bytes -= sum;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::{GroupId, ReplicaId};

    use super::*;
    use crate::testing::entries;

    const KEY: ReplicaKey = (GroupId(1), ReplicaId(1));

    fn add_section(liveness: &mut LiveBytesIndex, moved: bool, first: u64, last: u64) {
        liveness.add_record(600);
        let entries = entries(1, first, last);
        let change = SectionChange::Entries { moved, entries: &entries };
        liveness.add_section(KEY, &change, 5 * (last - first + 1));
    }

    fn runs(liveness: &LiveBytesIndex) -> Vec<(u64, u64)> {
        liveness.live_runs(KEY).iter().map(|(first, last)| (first.0, last.0)).collect()
    }

    /// Entries read back from a head above their first copies arrive in any order.
    #[test]
    fn a_gap_below_an_append_may_be_filled_by_moved_entries() {
        let mut liveness = LiveBytesIndex::new(15);
        add_section(&mut liveness, true, 6, 15);
        add_section(&mut liveness, false, 18, 18);
        assert_eq!(runs(&liveness), [(6, 15), (18, 18)]);
        add_section(&mut liveness, true, 16, 17);
        assert_eq!(runs(&liveness), [(6, 18)]);
        add_section(&mut liveness, true, 7, 9);
        add_section(&mut liveness, false, 12, 12);
        assert_eq!(runs(&liveness), [(6, 12)]);
        liveness.purge(KEY, Index(8));
        assert_eq!(runs(&liveness), [(9, 12)]);
        assert_eq!(liveness.live_bytes(), liveness.replica_bytes(KEY));
    }

    /// However often a section is cut, the rest of it keeps its record at the head.
    #[test]
    fn a_live_entry_always_counts() {
        let mut liveness = LiveBytesIndex::new(1);
        add_section(&mut liveness, false, 1, 500);
        for through in 1..500 {
            liveness.purge(KEY, Index(through));
            liveness.advance_head();
            assert_eq!(
                (liveness.head(), liveness.live_in(1) >= 500 - through),
                (1, true),
                "{through}"
            );
        }
        liveness.purge(KEY, Index(500));
        assert_eq!((liveness.live_bytes(), liveness.live_in(1)), (0, 0));
        liveness.advance_head();
        assert_eq!((liveness.head(), liveness.bytes()), (2, 0));
    }
}
