//! Checks grow-only sets, like Jepsen's `set-full`. The elements are keys that are never deleted.
//!
//! Once an element's put is acknowledged or a read has observed it, every later linearizable scan
//! must return it. Elements are checked independently, because a scan is atomic only per shard.

use std::collections::{BTreeMap, HashMap};

use crate::report::Finding;
use crate::request::Action;
use crate::touch::{Effect, Touch};
use crate::view::{Key, View};

use super::page::pages;

pub(crate) fn check(view: &View) -> Vec<Finding> {
    let mut pages = pages(view);
    pages.retain(|page| page.operation.level().is_strong());
    if pages.is_empty() {
        return Vec::new();
    }
    let known: HashMap<&str, &Touch> =
        view.keys.iter().filter_map(|(name, key)| Some((*name, first_known(key)?))).collect();
    let mut lost: BTreeMap<&str, (&Touch, usize)> = BTreeMap::new();
    for page in &pages {
        for (name, _) in page.without(view) {
            if let Some(known) = known.get(name).filter(|one| one.ended < page.operation.begun) {
                lost.entry(name).or_insert((known, page.number));
            }
        }
    }
    let findings = lost.into_iter().map(|(name, (known, without))| {
        let returned = pages.iter().any(|page| page.number > without && page.keys.contains(name));
        let anomaly = if returned { "stale element" } else { "lost element" };
        let what = format!(
            "{name}: not in a scan, but known before: {}; {}",
            view.tell(without),
            view.tell(known.operation)
        );
        Finding::new(anomaly, what, vec![without, known.operation])
    });
    findings.collect()
}

/// Returns the first operation to prove that the element exists.
fn first_known<'a, 'h>(key: &'a Key<'h>) -> Option<&'a Touch<'h>> {
    if key.touches.iter().any(|touch| touch.action == Action::Delete) {
        return None;
    }
    let is_there = |touch: &&Touch| {
        touch.effect == Effect::Wrote
            || touch.effect == Effect::Saw
                && (touch.revision.is_some_and(|at| at > 0) || !touch.content.elements().is_empty())
    };
    key.touches.iter().filter(is_there).min_by_key(|touch| touch.ended)
}
