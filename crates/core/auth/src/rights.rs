//! Sets of permissions over key ranges.

use quorate_proto::grant::ALL_KEYSPACES;
use quorate_proto::keyspace::is_default;
use quorate_proto::v1::{Grant, Right};

/// Grants sorted by [`Scope`] and start key. Ranges of one scope neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rights(Vec<Grant>);

/// A right and the keyspace in which it applies.
type Scope<'a> = (i32, &'a str);

fn scope(grant: &Grant) -> Scope<'_> {
    (grant.right, &grant.keyspace)
}

/// Whether `key` is before the end of a range; an empty end is after all keys.
fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Whether one range ends no later than another.
fn ends_within(end: &[u8], other: &[u8]) -> bool {
    other.is_empty() || (!end.is_empty() && end <= other)
}

impl Rights {
    /// The union of these grants.
    pub fn of(grants: impl IntoIterator<Item = Grant>) -> Self {
        let mut all: Vec<Grant> = grants.into_iter().collect();
        all.sort_by(|one, other| (scope(one), &one.start).cmp(&(scope(other), &other.start)));
        all.dedup_by(|next, last| {
            let reaches = last.end.is_empty() || next.start <= last.end;
            let joins = scope(next) == scope(last) && reaches;
            if joins && !ends_within(&next.end, &last.end) {
                last.end = next.end.clone();
            }
            joins
        });
        Self(all)
    }

    /// The union of these grants and the grants that they imply.
    pub fn with_implied(grants: impl IntoIterator<Item = Grant>) -> Self {
        let grants = grants.into_iter().flat_map(|grant| {
            let watch = (grant.right() == Right::Backup)
                .then(|| Grant::of(Right::Watch).in_keyspace(ALL_KEYSPACES));
            watch.into_iter().chain([grant])
        });
        Self::of(grants.flat_map(|grant| {
            let implied = match grant.right() {
                Right::Cluster => Grant::of(Right::Monitor),
                Right::Security => Grant::of(Right::Admin).in_keyspace(ALL_KEYSPACES),
                Right::Backup => Grant::of(Right::Read).in_keyspace(ALL_KEYSPACES),
                _ => Grant::of(Right::Discover),
            };
            // Clients that predate keyspaces look for the default keyspace's grants.
            let in_default =
                |it: &Grant| (it.keyspace == ALL_KEYSPACES).then(|| it.clone().in_keyspace(""));
            let defaults = [in_default(&grant), in_default(&implied)].into_iter().flatten();
            defaults.chain([grant, implied, Grant::of(Right::Discover)])
        }))
    }

    /// Returns the set difference. A range that is taken from all keyspaces is taken from each.
    pub fn without(self, taken: &Self) -> Self {
        self.subtract(taken, scope).subtract(taken, |grant| (grant.right, ALL_KEYSPACES))
    }

    /// One request can revoke over 100,000 ranges, so this must not take quadratic time.
    fn subtract(self, taken: &Self, scope_of_cuts: fn(&Grant) -> Scope<'_>) -> Self {
        let mut left = Vec::new();
        'grants: for mut grant in self.0 {
            for cut in taken.ending_after(scope_of_cuts(&grant), &grant.start) {
                if !is_before(&cut.start, &grant.end) {
                    break;
                }
                if grant.start < cut.start {
                    left.push(Grant { end: cut.start.clone(), ..grant.clone() });
                }
                if ends_within(&grant.end, &cut.end) {
                    continue 'grants;
                }
                grant.start = cut.end.clone();
            }
            left.push(grant);
        }
        Self(left)
    }

    pub fn allow_key(&self, right: Right, keyspace: &str, key: &[u8]) -> bool {
        self.covering(right, keyspace, key).is_some()
    }

    /// A range can be covered partly by its keyspace's grants and partly by those for all.
    pub fn allow_range(&self, range: &Grant) -> bool {
        let mut next = &range.start;
        while let Some(grant) = self.covering(range.right(), &range.keyspace, next) {
            if ends_within(&range.end, &grant.end) {
                return true;
            }
            next = &grant.end;
        }
        false
    }

    /// Returns whether any right applies to any key of a named keyspace.
    pub fn allow_any_in(&self, keyspace: &str) -> bool {
        [Right::Read, Right::Write, Right::Watch, Right::Admin]
            .into_iter()
            .any(|right| self.allow_some_key(right, keyspace))
    }

    /// Returns whether `right` applies to at least one key of a keyspace.
    pub fn allow_some_key(&self, right: Right, keyspace: &str) -> bool {
        let has_grant = |name: &str| !self.ending_after((right.into(), name), b"").is_empty();
        has_grant(if is_default(keyspace) { "" } else { keyspace }) || has_grant(ALL_KEYSPACES)
    }

    /// Returns a grant for all keyspaces that overlaps `range`.
    pub fn wildcard_overlapping(&self, range: &Grant) -> Option<&Grant> {
        let candidates = self.ending_after((range.right, ALL_KEYSPACES), &range.start);
        candidates.first().filter(|grant| is_before(&grant.start, &range.end))
    }

    fn covering(&self, right: Right, keyspace: &str, key: &[u8]) -> Option<&Grant> {
        let keyspace = if is_default(keyspace) { "" } else { keyspace };
        [keyspace, ALL_KEYSPACES].into_iter().find_map(|name| {
            self.ending_after((right.into(), name), key).first().filter(|it| *it.start <= *key)
        })
    }

    /// Returns the grants of one scope that end after `key`.
    fn ending_after(&self, of: Scope<'_>, key: &[u8]) -> &[Grant] {
        let first = self.0.partition_point(|it| (scope(it), is_before(key, &it.end)) < (of, true));
        let rest = &self.0[first..];
        &rest[..rest.partition_point(|it| scope(it) == of)]
    }

    pub fn grants(&self) -> &[Grant] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A range among keys of one byte; 0 is the beginning or the end of all.
    fn range(is_read: bool, start: u8, end: u8) -> Grant {
        let key = |byte| if byte == 0 { Vec::new() } else { vec![byte] }.into();
        let right = if is_read { Right::Read } else { Right::Write };
        Grant { right: right.into(), start: key(start), end: key(end), ..Default::default() }
    }

    fn keys(start: u8, end: u8) -> std::ops::Range<u8> {
        start..if end == 0 { 9 } else { end }
    }

    fn rights() -> impl Strategy<Value = Rights> {
        let grant = (any::<bool>(), 0..16u8, 1..5u8).prop_map(|(is_read, start, length)| {
            range(is_read, start, (start + length).min(16) % 16)
        });
        prop::collection::vec(grant, 0..12).prop_map(Rights::of)
    }

    #[test]
    fn a_grant_applies_in_its_own_keyspace_or_in_all() {
        let read = |keyspace, start, end| range(true, start, end).in_keyspace(keyspace);
        let rights =
            Rights::of([read("", 7, 8), read("a", 1, 3), read("*", 3, 5), read("a", 5, 6)]);
        let readable = |rights: &Rights, keyspace| -> Vec<u8> {
            (0..9).filter(|key| rights.allow_key(Right::Read, keyspace, &[*key])).collect()
        };
        assert_eq!(readable(&rights, "default"), [3, 4, 7]);
        assert_eq!(readable(&rights, "a"), [1, 2, 3, 4, 5]);
        assert_eq!(readable(&rights, "ab"), [3, 4]);
        assert!(rights.allow_range(&read("a", 1, 6)));
        assert!(!rights.allow_range(&read("a", 1, 7)) && !rights.allow_range(&read("*", 1, 6)));

        let rights = rights.without(&Rights::of([read("*", 2, 4), read("a", 7, 8)]));
        assert_eq!(readable(&rights, "a"), [1, 4, 5]);
        assert_eq!(readable(&rights, ""), [4, 7]);
    }

    proptest! {
        #[test]
        fn revoking_ranges_together_equals_revoking_each(had in rights(), taken in rights()) {
            let cuts = taken.0.iter().map(|cut| Rights::of([cut.clone()]));
            let expected = cuts.fold(had.clone(), |left, cut| left.without(&cut));
            prop_assert_eq!(had.without(&taken), expected);
        }

        #[test]
        fn grants_and_revocations_are_those_of_sets_of_keys(
            steps in prop::collection::vec((any::<(bool, bool)>(), 0..8u8, 0..8u8), 0..12),
        ) {
            let (mut rights, mut model) = (Rights::default(), BTreeSet::new());
            for ((grants, is_read), start, end) in steps {
                if keys(start, end).is_empty() {
                    continue;
                }
                let grant = range(is_read, start, end);
                let named = keys(start, end).map(|key| (is_read, key));
                if grants {
                    rights = Rights::of(rights.0.into_iter().chain([grant]));
                    model.extend(named);
                } else {
                    rights = rights.without(&Rights::of([grant]));
                    named.for_each(|key| _ = model.remove(&key));
                }
            }
            for start in 0..8 {
                let has = |key| model.contains(&(true, key));
                let key = [start, 7];
                prop_assert_eq!(rights.allow_key(Right::Read, "", &key), has(start));
                for end in (start + 1..8).chain([0]) {
                    let allowed = rights.allow_range(&range(true, start, end));
                    prop_assert_eq!(allowed, keys(start, end).all(has), "{} to {}", start, end);
                }
            }
        }
    }
}
