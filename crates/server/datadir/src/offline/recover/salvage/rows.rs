//! The rows of a shard at one index, as far as they are known.
//!
//! They are a checkpoint, whose *holes* are filled from an older state that was brought to the same
//! index, and the writes of later entries. Only those writes, and one hole at a time, are in
//! memory. Value rows are left to [`Values`](super::values::Values).

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use quorate_state_machine::salvage::{implied_rows, is_implied};
use quorate_storage::keys::ROW_PREFIX_BYTES;
use quorate_storage::{
    AppliedState, Piece, Result, RowCounts, RowKey, RowKind, ShardReader, row_hash,
};

use super::spans::{Span, Spans, point, range_of, span_of};

pub(super) type Row = (RowKey, Bytes);
pub(super) type RowIter<'a> = Box<dyn Iterator<Item = Result<Row>> + 'a>;

/// The kinds whose rows do not follow from others, apart from the deadline index of leases.
pub(super) const PRIMARY_KINDS: [RowKind; 9] = [
    RowKind::User,
    RowKind::Session,
    RowKind::Meta,
    RowKind::Lease,
    RowKind::Intent,
    RowKind::Decision,
    RowKind::Change,
    RowKind::Deletion,
    RowKind::Recording,
];
pub(super) const HISTORY_KINDS: [RowKind; 3] =
    [RowKind::Change, RowKind::Deletion, RowKind::Recording];

/// Which uncertain rows fill the holes. A guess is kept only if the digest confirms it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Guess {
    None,
    /// The rows that an unreadable block may have replaced.
    Unreplaced,
    /// Those of an older state that is not exact, and then the unreplaced ones.
    Older,
}

pub(super) struct Rows {
    pub keyspace: u32,
    /// `None` for a shard that has applied nothing.
    checkpoint: Option<ShardReader>,
    /// Where the checkpoint cannot be read.
    pub holes: Spans,
    older: Option<Box<Rows>>,
    guess: Guess,
    /// The later writes by encoded key; `None` is a deletion.
    pub written: BTreeMap<Vec<u8>, Option<Row>>,
    /// Where the checkpoint's rows are outdated or unusable.
    erased: Spans,
    /// Where rows may be missing.
    pub unknown: Spans,
    /// Whether the rows that are present equal those of an intact replica byte for byte.
    pub is_exact: bool,
}

impl Rows {
    pub fn empty(keyspace: u32) -> Self {
        let (holes, erased, unknown, written) = Default::default();
        let (checkpoint, older, guess) = (None, None, Guess::None);
        Self { keyspace, checkpoint, holes, older, guess, written, erased, unknown, is_exact: true }
    }

    /// Finds the holes of a checkpoint.
    pub fn of(checkpoint: &ShardReader) -> Result<Self> {
        let mut rows = Self::empty(checkpoint.header().span.keyspace());
        let padded = |mut bound: Vec<u8>| {
            bound.resize(bound.len().max(ROW_PREFIX_BYTES), 0);
            bound
        };
        checkpoint.salvage(&[], Some(&[RowKind::Value as u8][..]), |piece| {
            match piece {
                Piece::Gap { start, end } => {
                    rows.holes.insert(padded(start)..padded(end.unwrap_or_else(|| vec![u8::MAX])));
                }
                Piece::Unreadable(key) => rows.holes.insert(point(&key)),
                Piece::Row(..) | Piece::Doubtful(..) => {}
            }
            Ok(())
        })?;
        rows.checkpoint = Some(checkpoint.clone());
        rows.forget_proof();
        Ok(rows)
    }

    /// Returns the spans in which the shard can have rows of a kind.
    pub fn sections(&self, kind: RowKind) -> Vec<Span> {
        let keyspaces = match kind {
            // Those of client sessions, and of idempotency keys.
            RowKind::Session => vec![0, 1],
            RowKind::Meta | RowKind::Recording => vec![0],
            _ => vec![self.keyspace],
        };
        keyspaces.into_iter().map(|keyspace| span_of(kind, keyspace, b"", b"")).collect()
    }

    /// Returns the known rows of a kind that no other row implies.
    pub fn of_kind(&self, kind: RowKind) -> impl Iterator<Item = Result<Row>> + '_ {
        let rows = self.sections(kind).into_iter().flat_map(|span| self.range(&span, false));
        rows.filter(|row| !row.as_ref().is_ok_and(|(key, _)| is_implied(key)))
    }

    /// Returns the known rows of a span within one section.
    pub fn range(&self, span: &Span, reverse: bool) -> RowIter<'_> {
        if span.is_empty() {
            return Box::new(iter::empty());
        }
        let mut parts = self.holes.divide(span);
        if reverse {
            parts.reverse();
        }
        let is_replaced = move |(key, _): &Row| {
            self.erased.contains(key) || self.written.contains_key(key.as_bytes())
        };
        let mut stored = parts
            .into_iter()
            .flat_map(move |(part, is_hole)| self.stored(&part, is_hole, reverse))
            .filter(move |row| !row.as_ref().is_ok_and(is_replaced))
            .peekable();
        let written = self.written.range(span.clone()).filter_map(|(_, row)| row.clone());
        let mut written = ordered(written, reverse).peekable();
        Box::new(iter::from_fn(move || {
            let takes_written = match (stored.peek(), written.peek()) {
                (_, None) | (Some(Err(_)), _) => false,
                (None, _) => true,
                (Some(Ok(old)), Some(new)) => (new.0 < old.0) != reverse,
            };
            if takes_written { written.next().map(Ok) } else { stored.next() }
        }))
    }

    /// Looks a row up. The outer `None` means that it is unknown, and the inner that it is absent.
    pub fn get(&self, key: &RowKey) -> Result<Option<Option<Bytes>>> {
        if let Some(row) = self.written.get(key.as_bytes()) {
            return Ok(Some(row.as_ref().map(|(_, record)| record.clone())));
        }
        if self.erased.contains(key) {
            return Ok(None);
        }
        if let Some(record) = self.read(key)? {
            return Ok(Some(record));
        }
        if !self.unknown.contains(key) {
            return Ok(Some(self.fill(&point(key))?.remove(key)));
        }
        self.older.as_ref().filter(|older| older.is_exact).map_or(Ok(None), |older| older.get(key))
    }

    /// Gives up the rows of a span within one section.
    pub fn erase(&mut self, span: Span) {
        if span.is_empty() {
            return;
        }
        for key in Vec::from_iter(self.written.range(span.clone()).map(|(key, _)| key.clone())) {
            self.written.remove(&key);
        }
        self.erased.insert(span.clone());
        self.unknown.insert(span);
    }

    /// Fills the holes from `older`, a state that is meant to be at the same index.
    pub fn rest_on(&mut self, older: Rows) -> Result<()> {
        if self.unknown.is_empty() {
            return Ok(());
        }
        self.older = Some(Box::new(older));
        if !self.prove()? && self.unknown.is_empty() {
            // The replicas contradict each other.
            self.older = None;
            self.prove()?;
        }
        Ok(())
    }

    /// Compares the rows with the checkpoint's header, and returns whether the digest proves them
    /// complete. Otherwise the counts may still prove that of some kinds.
    pub fn prove(&mut self) -> Result<bool> {
        let Some(header) = self.checkpoint.as_ref().map(ShardReader::header) else {
            return Ok(true);
        };
        let AppliedState { counts: expected, digest, .. } = header.applied_state;
        self.forget_proof();
        let (counts, mut found) = self.tally()?;
        let has_inexact = self.older.as_ref().is_some_and(|older| !older.is_exact);
        for (guess, applies) in [(Guess::Unreplaced, true), (Guess::Older, has_inexact)] {
            if applies && found != digest && !self.unknown.is_empty() {
                self.guess = guess;
                found = self.tally()?.1;
            }
        }
        if found == digest {
            self.unknown = Spans::default();
            return Ok(true);
        }
        self.guess = Guess::None;
        // Every row that was counted is right, so none is missing if the totals agree.
        let pending = |counts: &RowCounts| counts.other_bytes.wrapping_sub(counts.history_bytes);
        if counts.keys == expected.keys {
            self.unknown.remove_kinds(&[RowKind::User]);
        }
        if counts.history_bytes == expected.history_bytes {
            self.unknown.remove_kinds(&HISTORY_KINDS);
        }
        if pending(&counts) == pending(&expected) {
            self.unknown.remove_kinds(&[RowKind::Lease, RowKind::Intent, RowKind::Decision]);
        }
        Ok(false)
    }

    /// Takes every hole as unknown that an exact older state does not fill.
    pub fn forget_proof(&mut self) {
        let mut unknown = Spans::default();
        let sections = PRIMARY_KINDS.into_iter().flat_map(|kind| self.sections(kind));
        for hole in sections.flat_map(|section| self.holes.within(&section)) {
            match self.older.as_ref().filter(|older| older.is_exact) {
                Some(it) => it.unknown.within(&hole).into_iter().for_each(|it| unknown.insert(it)),
                None => unknown.insert(hole),
            }
        }
        (self.unknown, self.guess) = (unknown, Guess::None);
    }

    /// Returns the counts and the digest of the known rows and of those that they imply.
    fn tally(&self) -> Result<(RowCounts, u128)> {
        let (mut counts, mut digest) = (RowCounts::default(), 0_u128);
        for row in PRIMARY_KINDS.into_iter().flat_map(|kind| self.of_kind(kind)) {
            let (key, record) = row?;
            counts.add(&key, &record);
            digest = digest.wrapping_add(row_hash(&key, &record));
            for (key, hash) in implied_rows(&key, &record) {
                counts.add(&key, b"");
                digest = digest.wrapping_add(hash.unwrap_or_else(|| row_hash(&key, b"")));
            }
        }
        Ok((counts, digest))
    }

    /// Like [`Rows::get`] for the checkpoint alone, whose Bloom filters also see into holes.
    fn read(&self, key: &RowKey) -> Result<Option<Option<Bytes>>> {
        match self.checkpoint.as_ref().map_or(Ok(None), |checkpoint| checkpoint.get(key)) {
            Err(error) if error.is_damage() => Ok(None),
            record => record.map(Some),
        }
    }

    fn stored(&self, part: &Span, is_hole: bool, reverse: bool) -> RowIter<'_> {
        let Some(checkpoint) = &self.checkpoint else { return Box::new(iter::empty()) };
        if !is_hole {
            return Box::new(checkpoint.pin_internal().scan(&range_of(part), reverse));
        }
        match self.fill(part) {
            Ok(rows) => ordered(rows.into_iter().map(Ok), reverse),
            Err(error) => Box::new(iter::once(Err(error))),
        }
    }

    /// Returns the rows of a hole.
    fn fill(&self, hole: &Span) -> Result<BTreeMap<RowKey, Bytes>> {
        let mut rows = BTreeMap::new();
        let Some(checkpoint) = &self.checkpoint else { return Ok(rows) };
        let older = self.older.as_deref().filter(|it| it.is_exact || self.guess == Guess::Older);
        if let Some(older) = older {
            for row in older.range(hole, false) {
                let (key, record) = row?;
                // A readable tombstone overrides a guess.
                if older.is_exact || self.read(&key)?.is_none() {
                    rows.insert(key, record);
                }
            }
        }
        checkpoint.salvage(&hole.start, Some(&hole.end[..]), |piece| {
            match piece {
                Piece::Row(key, record) => {
                    rows.insert(key, record);
                }
                Piece::Doubtful(key, record)
                    if self.guess != Guess::None
                        && older.is_none_or(|older| older.unknown.contains(&key)) =>
                {
                    rows.entry(key).or_insert(record);
                }
                _ => {}
            }
            Ok(())
        })?;
        Ok(rows)
    }
}

fn ordered<'a, T: 'a>(
    items: impl DoubleEndedIterator<Item = T> + 'a,
    reverse: bool,
) -> Box<dyn Iterator<Item = T> + 'a> {
    if reverse { Box::new(items.rev()) } else { Box::new(items) }
}
