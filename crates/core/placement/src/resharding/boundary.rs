//! The keys and hashes at which shards may be split, and the choice among them.

use quorate_proto::hash::key_hash;
use quorate_proto::limits::BOUNDARY_BYTES_MAX;

/// Boundaries within 1/20 of the total weight from the middle count as equally even.
const TOLERANCE_DIVISOR: u64 = 20;

/// Checks that `key` may separate two shards.
///
/// # Errors
/// The rule that it breaks. The message omits the key, which is user data.
pub fn check_boundary(key: &[u8]) -> Result<(), String> {
    let bytes = key.len();
    if !(1..=BOUNDARY_BYTES_MAX).contains(&bytes) {
        return Err(format!("a shard boundary has 1 to {BOUNDARY_BYTES_MAX} bytes, not {bytes}"));
    }
    if key[..bytes - 1].contains(&b'}') {
        return Err("a shard boundary must not continue after its first `}`, so that keys with \
                    the same prefix and tag stay in one shard"
            .to_owned());
    }
    Ok(())
}

/// Returns the shortest boundary in `(below, above]`, or `None` if the keys must share a shard.
fn separator<'a>(below: &[u8], above: &'a [u8]) -> Option<&'a [u8]> {
    let common = below.iter().zip(above).take_while(|(a, b)| a == b).count();
    above.get(..=common).filter(|key| check_boundary(key).is_ok())
}

/// A place to split a sequence of weighted keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// The shortest key that separates the two parts.
    pub separator: Vec<u8>,
    /// The first key of the upper part.
    pub next_key: Vec<u8>,
    /// The weight of the lower part.
    pub below: u64,
}

/// Finds the shortest boundary near the middle of a sequence of weighted keys, in one pass. If
/// there is none near the middle, it finds the nearest.
#[derive(Debug, Default)]
pub struct BoundarySearch {
    total: u64,
    below: u64,
    previous: Option<Vec<u8>>,
    best: Option<Boundary>,
}

impl BoundarySearch {
    /// Starts a search among keys whose weights add up to about `total`.
    #[must_use]
    pub fn new(total: u64) -> Self {
        Self { total, ..Self::default() }
    }

    /// Adds the next key in ascending order. Keys may repeat.
    pub fn push(&mut self, key: &[u8], weight: u64) {
        if let Some(separator) = self.previous.as_ref().and_then(|it| separator(it, key))
            && self.improves(separator.len())
        {
            let (separator, next_key) = (separator.to_vec(), key.to_vec());
            self.best = Some(Boundary { separator, next_key, below: self.below });
        }
        key.clone_into(self.previous.get_or_insert_default());
        self.below += weight;
    }

    /// Returns whether no further key can change the result.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.below > self.total / 2 && !self.improves(1)
    }

    /// Returns the best boundary, or `None` if no two keys can be separated.
    #[must_use]
    pub fn finish(self) -> Option<Boundary> {
        self.best
    }

    /// Returns whether a boundary of this length at the current position would be the best so far.
    fn improves(&self, bytes: usize) -> bool {
        let cost = |below: u64, bytes| {
            let distance = below.abs_diff(self.total / 2);
            (distance.max(self.total / TOLERANCE_DIVISOR), bytes, distance)
        };
        let best = self.best.as_ref();
        best.is_none_or(|best| cost(self.below, bytes) < cost(best.below, best.separator.len()))
    }
}

/// Finds a hash that divides weighted keys, which may come in any order.
#[derive(Debug)]
pub struct HashSearch {
    first: u64,
    /// The number of hashes in the range.
    width: u128,
    /// The weight in each of equally wide parts of the range.
    weights: Vec<u64>,
}

impl HashSearch {
    const PARTS: u128 = 1_024;

    /// Starts a search among the hashes from `first` to `last`.
    #[must_use]
    pub fn new((first, last): (u64, u64)) -> Self {
        Self { first, width: u128::from(last - first) + 1, weights: vec![0; Self::PARTS as usize] }
    }

    /// Adds a key, unless its hash is outside the range.
    pub fn push(&mut self, key: &[u8], weight: u64) {
        let offset = u128::from(key_hash(key).wrapping_sub(self.first));
        if offset < self.width {
            self.weights[(offset * Self::PARTS / self.width) as usize] += weight;
        }
    }

    /// Returns the first hash of the upper part, and the weight of the lighter part. Of the hashes
    /// that leave each part 3/8 of the weight, it chooses the nearest to the middle of the range.
    #[must_use]
    pub fn finish(self) -> (u64, u64) {
        let (total, mut below) = (self.weights.iter().sum::<u64>(), 0);
        let cuts = (1..Self::PARTS).zip(&self.weights).map(|(part, weight)| {
            below += weight;
            (part, below.min(total - below))
        });
        let (part, lighter) = cuts
            .max_by_key(|&(part, lighter)| {
                (lighter.min((total * 3).div_ceil(8)), Self::PARTS - part.abs_diff(Self::PARTS / 2))
            })
            .unwrap_or_default();
        (self.first.saturating_add((part * self.width).div_ceil(Self::PARTS) as u64), lighter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_separator_is_the_shortest_valid_boundary() {
        let (longest, too_long) = ("k".repeat(256), "k".repeat(257));
        for (below, above, expected) in [
            ("apple", "apricot", Some("apr")),
            ("a", "abc", Some("ab")),
            ("a", "a", None),
            ("user{42}a", "user{42}b", None),
            ("user{42}", "user{42}b", None),
            ("user{421}a", "user{42}b", Some("user{42}")),
            (&longest[1..], &too_long, Some(&longest)),
            (&longest, &too_long, None),
        ] {
            let found = separator(below.as_bytes(), above.as_bytes());
            assert_eq!(found, expected.map(str::as_bytes), "{below} {above}");
        }
    }

    #[test]
    fn a_hash_divides_the_weight_and_is_the_middle_if_that_does() {
        let search = |keys: &[(String, u64)]| {
            let mut search = HashSearch::new((0, u64::MAX));
            keys.iter().for_each(|(key, weight)| search.push(key.as_bytes(), *weight));
            search.finish()
        };
        let keys = Vec::from_iter((0..1_000).map(|n| (n.to_string(), 1)));
        assert_eq!(search(&keys).0, 1 << 63);
        let low = keys.iter().filter(|(key, _)| key_hash(key.as_bytes()) < 1 << 62);
        let two = Vec::from_iter(low.take(2).cloned());
        let (hash, lighter) = search(&two);
        assert!(hash < 1 << 62 && lighter == 1, "two keys in one half are separated");
        assert_eq!(search(&[("{a}1".into(), 50), ("{a}2".into(), 50)]).1, 0, "one tag");
    }

    /// Returns the separator among keys that weigh 100 in all, and how many of them were read.
    fn search(keys: &[(&str, u64)]) -> (String, usize) {
        let (mut search, mut read) = (BoundarySearch::new(100), 0);
        while let Some((key, weight)) = keys.get(read).filter(|_| !search.is_done()) {
            search.push(key.as_bytes(), *weight);
            read += 1;
        }
        (String::from_utf8(search.finish().unwrap().separator).unwrap(), read)
    }

    #[test]
    fn a_short_boundary_wins_only_near_the_middle() {
        assert_eq!(search(&[("a1", 50), ("a2", 4), ("b1", 6), ("c", 40)]), ("b".into(), 3));
        assert_eq!(search(&[("a1", 50), ("a2", 6), ("b1", 4), ("c", 40)]), ("a2".into(), 2));
        assert_eq!(search(&[("a", 10), ("b{x}1", 40), ("b{x}2", 30), ("c", 20)]), ("c".into(), 4));
    }
}
