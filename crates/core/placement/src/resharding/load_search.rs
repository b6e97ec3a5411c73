//! Finds a key or hash that divides a shard's requests.
//!
//! The middle of one sample is only a candidate, which must also divide the next sample. Ascending
//! keys fail that test: the load has moved on, so one child would inherit all of it and be split
//! again without end.

use std::time::Duration;

use quorate_proto::hash::key_hash;
use quorate_proto::raft::v1::SplitKeyOffer;

use super::{Boundary, BoundarySearch, HashSearch};

/// The minimum duration of the sample on which a candidate is tested.
const TRIAL_TIME: Duration = Duration::from_secs(10);

/// After a longer pause between requests, the search starts again, because the load may differ.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A split is balanced if each child gets this many eighths of the requests. It takes more after a
/// failed trial, or one of many trials would pass by chance.
const EIGHTHS: usize = 2;
const EIGHTHS_AFTER_FAILURE: usize = 3;

/// Chooses candidates and tests them. Times are durations since any fixed moment.
#[derive(Default)]
pub struct LoadSearch {
    /// The candidate, which has neither key nor hash if the sample had none, and its time.
    candidate: Option<(SplitKeyOffer, Duration)>,
    asked: Option<Duration>,
    has_failed: bool,
}

impl LoadSearch {
    /// Returns the verdict on the candidate if its trial has ended, and chooses the next one.
    ///
    /// `hashes` is the range of a shard that splits at a hash. `take_sample` returns the keys of
    /// requests since it last did, once there are enough. `split_key` turns the middle of a sample
    /// into a key at which the shard may be split.
    ///
    /// # Errors
    /// That of `split_key`.
    pub fn advance<E>(
        &mut self,
        now: Duration,
        hashes: Option<(u64, u64)>,
        take_sample: impl FnOnce() -> Option<Vec<Vec<u8>>>,
        split_key: impl FnOnce(Boundary) -> Result<Vec<u8>, E>,
    ) -> Result<Option<SplitKeyOffer>, E> {
        if self.asked.replace(now).is_some_and(|asked| now > asked + PAUSE_MAX) {
            (self.candidate, self.has_failed) = (None, false);
            take_sample();
            return Ok(None);
        }
        if self.candidate.as_ref().is_some_and(|(_, since)| now < *since + TRIAL_TIME) {
            return Ok(None);
        }
        let Some(mut sample) = take_sample() else { return Ok(None) };
        let verdict = self.candidate.take().map(|(offer, _)| self.test(offer, hashes, &sample));
        let mut next = SplitKeyOffer::default();
        if let Some(hashes) = hashes {
            let mut search = HashSearch::new(hashes);
            sample.iter().for_each(|key| search.push(key, 1));
            next.hash = search.finish().0;
        } else {
            sample.sort_unstable();
            let mut search = BoundarySearch::new(sample.len() as u64);
            sample.iter().for_each(|key| search.push(key, 1));
            next.key = search.finish().map(split_key).transpose()?.unwrap_or_default().into();
        }
        self.candidate = Some((next, now));
        Ok(verdict)
    }

    fn test(
        &mut self,
        offer: SplitKeyOffer,
        hashes: Option<(u64, u64)>,
        sample: &[Vec<u8>],
    ) -> SplitKeyOffer {
        let mut sides = [0; 2];
        for key in sample {
            let is_above = match hashes.map(|(first, last)| (first..=last, key_hash(key))) {
                // The start of a scan, which both children would serve.
                Some((range, hash)) if !range.contains(&hash) => continue,
                Some((_, hash)) => hash >= offer.hash,
                None => **key >= *offer.key,
            };
            sides[usize::from(is_above)] += 1;
        }
        let eighths = if self.has_failed { EIGHTHS_AFTER_FAILURE } else { EIGHTHS };
        let balanced = sides[0].min(sides[1]) * 8 >= sample.len() * eighths;
        self.has_failed |= !balanced;
        SplitKeyOffer { balanced, ..offer }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first balanced offer in ten trials, given the key of each request.
    fn split_of(
        hashes: Option<(u64, u64)>,
        pause: Duration,
        key: fn(u32) -> u32,
    ) -> Option<SplitKeyOffer> {
        let mut search = LoadSearch::default();
        (0..10).find_map(|trial| {
            let requests = (trial * 5_000..(trial + 1) * 5_000).step_by(39);
            let sample = || Some(requests.map(|it| format!("{:06}", key(it)).into()).collect());
            let offer =
                search.advance(pause * trial, hashes, sample, |it| Ok::<_, ()>(it.separator));
            offer.unwrap().filter(|offer| offer.balanced)
        })
    }

    #[test]
    fn a_hot_key_or_ascending_keys_cause_no_endless_splits() {
        let hot: fn(u32) -> u32 = |n| if n % 20 == 0 { n % 1_000 } else { 500 };
        for hashes in [None, Some((0, u64::MAX))] {
            assert_eq!(split_of(hashes, TRIAL_TIME, |_| 7), None, "one key");
            assert_eq!(split_of(hashes, TRIAL_TIME, hot), None, "a hot key");
        }
        let by_key = |key| split_of(None, TRIAL_TIME, key);
        assert_eq!(by_key(|n| n), None, "ascending");
        assert_eq!(by_key(|n| n ^ 63), None, "ascending, from concurrent writers");
        assert_eq!(by_key(|n| 999_999 - n), None, "descending");
        assert_eq!(split_of(Some((0, u64::MAX / 8)), TRIAL_TIME, |n| n), None, "scans");
    }

    #[test]
    fn a_steady_load_is_divided() {
        let key = split_of(None, TRIAL_TIME, |n| n % 1_000).unwrap().key;
        assert!(key > "0002" && key < "0008", "{key:?}");
        assert_eq!(
            split_of(None, TRIAL_TIME, |n| n % 2 * 300_000).unwrap().key,
            "3",
            "two hot keys"
        );
        assert_eq!(split_of(Some((0, u64::MAX)), TRIAL_TIME, |n| n).unwrap().hash, 1 << 63);
        assert_eq!(split_of(None, PAUSE_MAX * 2, |n| n % 1_000), None, "the samples are outdated");
    }
}
