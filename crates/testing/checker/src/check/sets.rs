//! Checks grow-only sets, like Jepsen's `set-full`. The elements are keys that are never deleted.
//!
//! Once an element's put is acknowledged or a read has observed it, every later linearizable scan
//! must return it. Elements are checked independently, because a scan is atomic only per shard.

use std::collections::BTreeMap;

use crate::access::{Access, Effect};
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::report::Finding;
use crate::step::Action;

use super::scan_page::{KnownKeys, pages};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut pages = pages(view);
    pages.retain(|page| page.operation.level().is_strong());
    if pages.is_empty() {
        return Vec::new();
    }
    let known = KnownKeys::of(view, |key| first_known(key)?.ended.checked_add(1));
    let mut lost: BTreeMap<&str, (&Access, usize)> = BTreeMap::new();
    for page in &pages {
        for name in known.missing_from(page, page.operation.begun) {
            if let Some(known) = first_known(&view.keys[name]) {
                lost.entry(name).or_insert((known, page.number));
            }
        }
    }
    let findings = lost.into_iter().map(|(name, (known, without))| {
        let returned = pages.iter().any(|page| page.number > without && page.keys.contains(name));
        let anomaly = if returned { "stale element" } else { "lost element" };
        let what = format!(
            "{name}: not in a scan, but known before: {}; {}",
            view.describe(without),
            view.describe(known.operation)
        );
        Finding::new(anomaly, what, vec![without, known.operation])
    });
    findings.collect()
}

/// Returns the first operation to prove that the element exists.
fn first_known<'a, 'h>(key: &'a KeyHistory<'h>) -> Option<&'a Access<'h>> {
    if key.accesses.iter().any(|access| access.action == Action::Delete) {
        return None;
    }
    let is_there = |access: &&Access| {
        access.effect == Effect::Wrote
            || access.effect == Effect::Observed
                && (access.revision.is_some_and(|at| at > 0)
                    || !access.content.elements().is_empty())
    };
    key.accesses.iter().filter(is_there).min_by_key(|access| access.ended)
}
