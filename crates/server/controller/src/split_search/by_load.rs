//! Finds a key that divides a shard's accesses.
//!
//! The middle of one sample is only a candidate, which must also divide the next sample. Ascending
//! keys fail that test: the load has moved on, so one child would inherit all of it and be split
//! again without end.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_multiraft::KeySampler;
use quorate_placement::resharding::{Boundary, BoundarySearch};
use quorate_proto::raft::v1::SplitKeyOffer;
use quorate_storage::StorageError;

/// The minimum duration of the sample on which a candidate is tested.
const TRIAL_TIME: Duration = Duration::from_secs(10);

/// A split is balanced if each child gets at least 1/4 of the accesses.
const SHARE_DIVISOR: usize = 4;

/// Chooses candidates and tests them.
#[derive(Default)]
pub(super) struct LoadSearch {
    /// The key on trial, and when it was chosen.
    candidate: Option<(Bytes, Instant)>,
}

impl LoadSearch {
    /// Returns the verdict on the candidate if its trial has ended, and chooses the next one.
    /// `split_key` turns the middle of a sample into a key at which this shard may be split.
    pub(super) fn advance(
        &mut self,
        accesses: &KeySampler,
        now: Instant,
        split_key: impl FnOnce(Boundary) -> Result<Bytes, StorageError>,
    ) -> Result<Option<SplitKeyOffer>, StorageError> {
        if self.candidate.as_ref().is_some_and(|(_, since)| now < *since + TRIAL_TIME) {
            return Ok(None);
        }
        let Some(mut sample) = accesses.take() else { return Ok(None) };
        sample.sort_unstable();
        let offer = self.candidate.take().map(|(key, _)| {
            let below = sample.partition_point(|sampled| **sampled < *key);
            let balanced = below.min(sample.len() - below) >= sample.len() / SHARE_DIVISOR;
            SplitKeyOffer { key, balanced, hash: 0 }
        });
        let mut search = BoundarySearch::new(sample.len() as u64);
        sample.iter().for_each(|key| search.push(key, 1));
        self.candidate = search.finish().map(split_key).transpose()?.map(|key| (key, now));
        Ok(offer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first balanced offer in ten trials, given the key of each access.
    fn split_of(key: fn(u32) -> u32) -> Option<Bytes> {
        let (mut search, accesses) = (LoadSearch::default(), KeySampler::default());
        let started = Instant::now();
        (0..10).find_map(|trial| {
            for access in trial * 5_000..(trial + 1) * 5_000 {
                accesses.record(format!("{:06}", key(access)).as_bytes());
            }
            let now = started + TRIAL_TIME * trial;
            let offer = search.advance(&accesses, now, |it| Ok(it.separator.into())).unwrap()?;
            offer.balanced.then_some(offer.key)
        })
    }

    #[test]
    fn a_hot_key_or_ascending_keys_cause_no_endless_splits() {
        assert_eq!(split_of(|_| 7), None, "one key");
        assert_eq!(split_of(|n| if n % 20 == 0 { n % 1_000 } else { 500 }), None, "a hot key");
        assert_eq!(split_of(|n| n), None, "ascending");
        assert_eq!(split_of(|n| n ^ 63), None, "ascending, from concurrent writers");
        assert_eq!(split_of(|n| 999_999 - n), None, "descending");
    }

    #[test]
    fn a_steady_load_is_divided() {
        let key = split_of(|n| n % 1_000).unwrap();
        assert!(key > "0002" && key < "0008", "{key:?}");
        assert_eq!(split_of(|n| n % 2 * 300_000).unwrap(), "3", "two hot keys");
    }
}
