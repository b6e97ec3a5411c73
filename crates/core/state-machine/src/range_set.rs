//! Unions of key ranges. As everywhere, an empty end means that a range has no upper bound.

use quorate_proto::raft::v1::RangeLock;
use quorate_proto::span::is_before;
use quorate_proto::v1::TxnRange;

/// Sorted ranges that neither overlap nor touch, so that equal sets have equal ranges.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RangeSet(Vec<TxnRange>);

impl RangeSet {
    pub fn of_locks<'a>(locks: impl IntoIterator<Item = &'a RangeLock>) -> Self {
        let range = |it: &RangeLock| TxnRange { start: it.start.clone(), end: it.end.clone() };
        let mut set = Self::default();
        set.add(locks.into_iter().map(range));
        set
    }

    pub fn add(&mut self, ranges: impl IntoIterator<Item = TxnRange>) {
        self.0.extend(ranges);
        self.0.sort_by(|a, b| a.start.cmp(&b.start));
        self.0.dedup_by(|next, kept| {
            let joins = kept.end.is_empty() || next.start <= kept.end;
            if joins && ends_within(&kept.end, &next.end) {
                kept.end = next.end.clone();
            }
            joins
        });
    }

    pub fn ranges(&self) -> &[TxnRange] {
        &self.0
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.first_ending_after(key).is_some_and(|range| *range.start <= *key)
    }

    pub fn covers(&self, other: &TxnRange) -> bool {
        self.first_ending_after(&other.start)
            .is_some_and(|range| range.start <= other.start && ends_within(&other.end, &range.end))
    }

    /// Returns the first range that overlaps `start..end`.
    pub fn overlapping(&self, start: &[u8], end: &[u8]) -> Option<&TxnRange> {
        self.first_ending_after(start).filter(|range| is_before(&range.start, end))
    }

    fn first_ending_after(&self, key: &[u8]) -> Option<&TxnRange> {
        self.0.get(self.0.partition_point(|range| !is_before(key, &range.end)))
    }
}

/// Returns whether the upper bound `end` is at most the upper bound `limit`.
pub(crate) fn ends_within(end: &[u8], limit: &[u8]) -> bool {
    limit.is_empty() || !end.is_empty() && end <= limit
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Ranges over the keys 0 to 9, whose outermost bounds are open.
    fn range() -> impl Strategy<Value = TxnRange> {
        let bound = |at: u8| if (1..10).contains(&at) { vec![at] } else { vec![] }.into();
        (0..10u8, 1..5u8)
            .prop_map(move |(at, len)| TxnRange { start: bound(at), end: bound(at + len) })
    }

    proptest! {
        #[test]
        fn a_set_has_the_keys_of_its_ranges(
            ranges in prop::collection::vec(range(), 0..5),
            other in range(),
        ) {
            let (mut set, mut reversed) = (RangeSet::default(), RangeSet::default());
            set.add(ranges.clone());
            ranges.iter().rev().for_each(|range| reversed.add([range.clone()]));
            prop_assert_eq!(&set, &reversed);
            let has = |key: u8| ranges.iter().any(|range| range.contains(&[key]));
            prop_assert!((0..10).all(|key| set.contains(&[key]) == has(key)));
            let keys = || (0..10).filter(|key| other.contains(&[*key]));
            prop_assert_eq!(set.covers(&other), keys().all(has));
            prop_assert_eq!(set.overlapping(&other.start, &other.end).is_some(), keys().any(has));
        }
    }
}
