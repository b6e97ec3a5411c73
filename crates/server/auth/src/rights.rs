//! Sets of permissions over key ranges.

use quorate_proto::v1::{Grant, Right};

use crate::needs::RequiredPermission;

/// Grants sorted by right and start key. Ranges of the same right neither overlap nor touch, so a
/// range is covered only if a single grant covers it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rights(Vec<Grant>);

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
        all.sort_by(|one, other| (one.right, &one.start).cmp(&(other.right, &other.start)));
        all.dedup_by(|next, last| {
            let reaches = last.end.is_empty() || next.start <= last.end;
            let joins = next.right == last.right && reaches;
            if joins && !ends_within(&next.end, &last.end) {
                last.end = next.end.clone();
            }
            joins
        });
        Self(all)
    }

    /// The union of these grants and the grants that they imply.
    pub fn with_implied(grants: impl IntoIterator<Item = Grant>) -> Self {
        Self::of(grants.into_iter().flat_map(|grant| {
            let included = match grant.right() {
                Right::Cluster => Right::Monitor,
                Right::Security => Right::Admin,
                Right::Backup => Right::Read,
                _ => Right::Discover,
            };
            [grant, Grant::of(included), Grant::of(Right::Discover)]
        }))
    }

    /// Returns the set difference. One request can revoke over 100,000 ranges, so this must not
    /// take quadratic time.
    pub fn without(self, taken: &Self) -> Self {
        let mut left = Vec::new();
        'grants: for mut grant in self.0 {
            let first = taken.0.partition_point(|cut| {
                (cut.right, is_before(&grant.start, &cut.end)) < (grant.right, true)
            });
            for cut in &taken.0[first..] {
                if cut.right != grant.right || !is_before(&cut.start, &grant.end) {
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

    pub fn allow(&self, permission: &RequiredPermission<'_>) -> bool {
        match permission {
            RequiredPermission::Key(right, key) => {
                self.last_from(*right, key).is_some_and(|it| is_before(key, &it.end))
            }
            RequiredPermission::Range(range) => {
                self.last_from(range.right(), &range.start).is_some_and(|it| {
                    is_before(&range.start, &it.end) && ends_within(&range.end, &it.end)
                })
            }
        }
    }

    /// Returns the last grant of `right` that starts at or before `key`.
    fn last_from(&self, right: Right, key: &[u8]) -> Option<&Grant> {
        let after = self.0.partition_point(|it| (it.right, &it.start[..]) <= (right.into(), key));
        self.0[..after].last().filter(|it| it.right() == right)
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
                let permission = RequiredPermission::Key(Right::Read, &key);
                prop_assert_eq!(rights.allow(&permission), has(start));
                for end in (start + 1..8).chain([0]) {
                    let allowed = rights.allow(&RequiredPermission::Range(range(true, start, end)));
                    prop_assert_eq!(allowed, keys(start, end).all(has), "{} to {}", start, end);
                }
            }
        }
    }
}
