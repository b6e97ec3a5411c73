//! Ranks the users, addresses, keyspaces and prefixes that cause the load.

use std::collections::BTreeMap;

use quorate_auth::Principal;
use quorate_proto::v1::{GetActivityResponse, Grant, LoadSource, Right};

const LISTED_MAX: usize = 32;
/// The node that combines the parts may have to drop most rows for its own viewer.
const PART_MAX: usize = 256;
/// A prefix is omitted if a longer one has this share of its load.
const EXPLAINED_SHARE: f32 = 0.9;

/// Sums, sorts and limits the rankings, without the rows that `viewer` may not see.
pub(super) fn finish(all: &mut GetActivityResponse, viewer: Option<&Principal>, is_part: bool) {
    if let Some(viewer) = viewer {
        if !viewer.has(Right::Security) {
            all.users.retain(|it| it.user == viewer.name);
            all.addresses.clear();
        }
        all.keyspaces.retain(|it| viewer.can_see(&it.keyspace));
        all.prefixes.retain(|it| {
            viewer.is_granted(&Grant::of_prefix(Right::Read, &it.prefix).in_keyspace(&it.keyspace))
        });
    }
    lists(all).into_iter().for_each(sum_by_name);
    // Other nodes may have requests for the rest of a shorter prefix.
    if !is_part {
        all.prefixes = most_specific(&all.prefixes);
    }
    for list in lists(all) {
        list.sort_by(|a, b| total(b).total_cmp(&total(a)));
        list.truncate(if is_part { PART_MAX } else { LISTED_MAX });
    }
}

fn lists(all: &mut GetActivityResponse) -> [&mut Vec<LoadSource>; 4] {
    [&mut all.users, &mut all.addresses, &mut all.keyspaces, &mut all.prefixes]
}

fn total(source: &LoadSource) -> f32 {
    source.reads + source.writes
}

/// Sorts by name, and adds up the rows that share one.
fn sum_by_name(list: &mut Vec<LoadSource>) {
    let mut sums = BTreeMap::new();
    for it in list.drain(..) {
        let name = (it.user.clone(), it.address.clone(), it.keyspace.clone(), it.prefix.clone());
        let add = |sum: &mut LoadSource| {
            sum.reads += it.reads;
            sum.writes += it.writes;
            sum.ranges += it.ranges;
            sum.refused += it.refused;
        };
        sums.entry(name).and_modify(add).or_insert(it);
    }
    list.extend(sums.into_values());
}

/// Omits the prefixes that a longer one explains. In `sorted`, each is followed by its longer ones.
fn most_specific(sorted: &[LoadSource]) -> Vec<LoadSource> {
    let is_explained = |index: usize, outer: &LoadSource| {
        sorted[index + 1..]
            .iter()
            .take_while(|it| it.keyspace == outer.keyspace && it.prefix.starts_with(&outer.prefix))
            .any(|it| total(it) >= total(outer) * EXPLAINED_SHARE)
    };
    let kept = sorted.iter().enumerate().filter(|&(index, it)| !is_explained(index, it));
    kept.map(|(_, it)| it.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(prefix: &'static str, reads: f32) -> LoadSource {
        LoadSource { prefix: prefix.into(), reads, ..Default::default() }
    }

    #[test]
    fn prefixes_are_summed_over_nodes_before_the_longest_is_chosen() {
        let one = [row("a/", 50.0), row("a/x/", 50.0), row("b/", 200.0), row("b/x/", 190.0)];
        let two = [row("a/", 30.0), row("a/y/", 30.0)];
        let mut all = GetActivityResponse::default();
        for prefixes in [one.to_vec(), two.to_vec()] {
            let mut part = GetActivityResponse { prefixes, ..Default::default() };
            finish(&mut part, None, true);
            all.prefixes.extend(part.prefixes);
        }
        finish(&mut all, None, false);
        let expected = [row("b/x/", 190.0), row("a/", 80.0), row("a/x/", 50.0), row("a/y/", 30.0)];
        assert_eq!(all.prefixes, expected);
    }
}
