//! Checks linearizability: that a total order of each key's operations explains every response and
//! respects real time (Herlihy and Wing, "Linearizability: A Correctness Condition for Concurrent
//! Objects", 1990).
//!
//! Linearizability is compositional, so each key is searched separately. Multi-key requests are
//! split for this; the transaction check covers their atomicity.
//!
//! The search uses revisions where present but does not need them. It has a time limit, because it
//! can be exponential, especially in the number of indeterminate writes.

mod search;
mod state;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::access::{Access, Effect, NewElements};
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::operation::NEVER;
use crate::report::Finding;
use crate::step::{Action, Expect};
use crate::value::Content;

use search::{LongestPrefix, SearchResult, search};
use state::Model;

/// Returns the findings and the keys whose search ran out of budget.
pub(crate) fn check<'h>(
    view: &IndexedHistory<'h>,
    budget: Duration,
) -> (Vec<Finding>, Vec<&'h str>) {
    let end = Instant::now() + budget;
    let (mut findings, mut undecided) = (Vec::new(), Vec::new());
    for ((name, key), left) in view.keys.iter().zip((1..=view.keys.len() as u32).rev()) {
        if view.is_account(key) {
            // Without revisions, the search is exponential in the indeterminate transfers.
            undecided.push(*name);
            continue;
        }
        let accesses = relevant(key);
        // Split the remaining time evenly, so that one hard key cannot starve the others.
        let now = Instant::now();
        match search(&accesses, now + end.saturating_duration_since(now) / left) {
            SearchResult::Exists => {}
            SearchResult::None(attempt) => findings.push(finding(view, name, &accesses, &attempt)),
            SearchResult::Undecided => undecided.push(*name),
        }
    }
    (findings, undecided)
}

/// Returns the operations that must or may appear in the linearization.
///
/// Each indeterminate write can double the search time. Most can be resolved in advance if their
/// value is unique:
///
/// - An observed write took effect before the first operation that observed it completed.
/// - An unobserved write can be dropped, because no operation depends on it.
fn relevant<'h>(key: &KeyHistory<'h>) -> Vec<Access<'h>> {
    let mut writers: HashMap<i64, u32> = HashMap::new();
    // For each value, the earliest completion of an operation that observed it.
    let mut seen: HashMap<i64, u64> = HashMap::new();
    let mut new_elements = NewElements::default();
    for access in key.accesses.iter().filter(|access| access.effect != Effect::Failed) {
        if let Some(value) = access.writes().filter(|_| access.effect != Effect::Observed) {
            *writers.entry(value).or_default() += 1;
        }
        // A condition that held observes its value. Any other only keeps the write in the search.
        let expected = match access.expect {
            Some(Expect::Value(value)) if access.held == Some(true) => Some((value, access.ended)),
            Some(Expect::Value(value)) => Some((value, NEVER)),
            _ => None,
        };
        let shown = new_elements.of(access).iter().map(|value| (*value, access.ended));
        for (value, ended) in shown.chain(expected) {
            let first = seen.entry(value).or_insert(ended);
            *first = ended.min(*first);
        }
    }
    // A condition may name a revision of which nothing else is known.
    let is_unshown = |expect| match expect {
        Some(Expect::Revision(revision)) => revision > 0 && key.timeline.get(revision).is_none(),
        _ => false,
    };
    // A delete found a value. Unless the last known version has one, an unobserved write set it.
    let is_explained = |revision: u64| {
        let before = key.timeline.range(..revision).next_back();
        !key.timeline.may_be_deleted(NEVER)
            && before.is_some_and(|(_, version)| version.content != Content::Absent)
    };
    // An operation may depend on a value that it does not show.
    let hidden = |access: &Access| match (access.effect, access.action) {
        _ if is_unshown(access.expect) => true,
        (Effect::Observed, _) => access.content.is_hidden(),
        (Effect::Wrote, Action::Delete) => !access.revision.is_some_and(is_explained),
        (_, Action::Add(_)) => true,
        _ => false,
    };
    let all_shown = !key.accesses.iter().any(hidden);
    let relevant =
        key.accesses.iter().filter(|access| access.strong && access.effect != Effect::Failed);
    let decided = relevant.filter_map(|access| {
        let value = access.writes().filter(|value| writers.get(value) == Some(&1));
        let Some(value) = value.filter(|_| access.effect == Effect::MayWrite) else {
            return Some(*access);
        };
        match seen.get(&value) {
            Some(&NEVER) => Some(*access),
            Some(&ended) => Some(Access { effect: Effect::Wrote, ended, ..*access }),
            None => (!all_shown).then_some(*access),
        }
    });
    decided.collect()
}

fn finding(
    view: &IndexedHistory,
    name: &str,
    accesses: &[Access],
    attempt: &LongestPrefix,
) -> Finding {
    /// The maximum number of operations in the message.
    const SHOWN: usize = 5;
    let mut state = Model::ABSENT;
    for number in &attempt.order {
        state = state.after(&accesses[*number]).unwrap_or(state);
    }
    let numbers =
        |some: &[usize]| some.iter().map(|at| accesses[*at].operation).collect::<Vec<_>>();
    // Start with the operation that completes first, which must be linearized by now.
    let stuck: Vec<usize> = numbers(&attempt.stuck).into_iter().rev().collect();
    let shown: Vec<String> =
        stuck.iter().take(SHOWN).map(|number| view.describe(*number)).collect();
    let what = format!(
        "{name}: after {} operations in the best order it is {} (revision {}), and none of {} can \
         follow: {}",
        attempt.order.len(),
        state.content,
        state.revision,
        stuck.len(),
        shown.join("; ")
    );
    Finding { prefix: numbers(&attempt.order), ..Finding::new("not linearizable", what, stuck) }
}
