//! Sets of ranges of encoded row keys.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use bytes::Bytes;
use quorate_storage::keys::ROW_PREFIX_BYTES;
use quorate_storage::{RowKey, RowKind, ScanRange};

/// A range of encoded row keys. Both bounds have at least a kind and a keyspace.
pub(super) type Span = Range<Vec<u8>>;

/// Returns the span of one row.
pub(super) fn point(key: &RowKey) -> Span {
    key.as_bytes().to_vec()..[key.as_bytes(), &[0]].concat()
}

/// Returns the span of the keys `start..end` of a kind and keyspace. An empty `end` is no bound.
pub(super) fn span_of(kind: RowKind, keyspace: u32, start: &[u8], end: &[u8]) -> Span {
    let encode = |key| RowKey::new(kind, keyspace, key).as_bytes().to_vec();
    let next_prefix = (u64::from(kind as u8) << 32) + u64::from(keyspace) + 1;
    let after_all = || next_prefix.to_be_bytes()[8 - ROW_PREFIX_BYTES..].to_vec();
    encode(start)..if end.is_empty() { after_all() } else { encode(end) }
}

/// The inverse of [`span_of`].
pub(super) fn range_of(span: &Span) -> ScanRange {
    let start = RowKey::from_bytes(&span.start).expect("a span begins within a kind");
    let end = span.end.strip_prefix(&span.start[..ROW_PREFIX_BYTES]).map(Bytes::copy_from_slice);
    let (kind, keyspace) = (start.kind(), start.keyspace());
    ScanRange { kind, keyspace, start: Bytes::copy_from_slice(start.key()), end }
}

/// Spans that do not overlap. Adjacent ones stay apart, so that none grows beyond a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Spans(BTreeMap<Vec<u8>, Vec<u8>>);

impl Spans {
    pub fn insert(&mut self, mut span: Span) {
        for old in Vec::from_iter(self.overlapping(&span)) {
            self.0.remove(&old.start);
            span = span.start.min(old.start)..span.end.max(old.end);
        }
        if !span.is_empty() {
            self.0.insert(span.start, span.end);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, key: &RowKey) -> bool {
        self.last_from(key.as_bytes()).is_some_and(|(_, end)| key.as_bytes() < &end[..])
    }

    pub fn overlaps(&self, span: &Span) -> bool {
        self.overlapping(span).next().is_some()
    }

    /// Returns whether a span begins among the rows of `kind`.
    pub fn has_kind(&self, kind: RowKind) -> bool {
        self.0.range(vec![kind as u8]..vec![kind as u8 + 1]).next().is_some()
    }

    /// Removes the spans that begin among the rows of these kinds.
    pub fn remove_kinds(&mut self, kinds: &[RowKind]) {
        self.0.retain(|start, _| !kinds.iter().any(|kind| *kind as u8 == start[0]));
    }

    /// Returns the parts of the spans that lie in `span`.
    pub fn within(&self, span: &Span) -> Vec<Span> {
        let clip = |it: Span| it.start.max(span.start.clone())..it.end.min(span.end.clone());
        self.overlapping(span).map(clip).collect()
    }

    /// Divides `span` into consecutive parts, each with whether it lies in one of the spans.
    pub fn divide(&self, span: &Span) -> Vec<(Span, bool)> {
        let (mut parts, mut next) = (Vec::new(), span.start.clone());
        for inside in self.within(span) {
            parts.push((
                std::mem::replace(&mut next, inside.end.clone())..inside.start.clone(),
                false,
            ));
            parts.push((inside, true));
        }
        parts.push((next..span.end.clone(), false));
        parts.retain(|(part, _)| !part.is_empty());
        parts
    }

    /// Returns the last span that begins at or before `key`.
    fn last_from(&self, key: &[u8]) -> Option<(&Vec<u8>, &Vec<u8>)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }

    fn overlapping<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = Span> + 'a {
        let first = self.last_from(&span.start).map_or(&span.start, |(start, _)| start);
        let from_first = self.0.range::<[u8], _>((Bound::Included(&first[..]), Bound::Unbounded));
        from_first
            .take_while(move |(start, _)| **start < span.end && !span.is_empty())
            .filter(move |(_, end)| **end > span.start)
            .map(|(start, end)| start.clone()..end.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        span_of(RowKind::User, 255, start.as_bytes(), end.as_bytes())
    }

    #[test]
    fn overlapping_spans_are_joined_and_divide_others() {
        let mut spans = Spans::default();
        for (start, end) in [("b", "d"), ("c", "e"), ("e", "f"), ("x", ""), ("q", "a")] {
            spans.insert(span(start, end));
        }
        let parts = [("c", "e", true), ("e", "f", true), ("f", "x", false), ("x", "y", true)];
        let parts = parts.map(|(start, end, is_inside)| (span(start, end), is_inside));
        assert_eq!(spans.divide(&span("c", "y")), parts);
        let has = |key: &str| spans.contains(&RowKey::new(RowKind::User, 255, key.as_bytes()));
        assert_eq!(["a", "b", "e", "f", "zz"].map(has), [false, true, true, false, true]);
        assert_eq!(range_of(&span("x", "")).end, None);
        assert_eq!(range_of(&span("x", "y")).end, Some("y".into()));
    }
}
