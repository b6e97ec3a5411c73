//! Checks that each increment of a counter was applied exactly once.
//!
//! Both rules hold for any mix of signs:
//!
//! - **By time.** A value includes every increment that completed before the operation was invoked,
//!   and none that was invoked after it completed. Concurrent and indeterminate increments are
//!   optional, which gives a lower and an upper bound.
//! - **By revision.** Between two revisions, a counter changes by the acknowledged increments. In
//!   total, any remainder must not exceed the indeterminate increments.

use std::collections::HashMap;

use crate::access::{Access, Effect};
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::operation::NEVER;
use crate::report::Finding;
use crate::step::Action;
use crate::value::{Content, Value};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        // Keys that also have puts or deletes are left to the linearizability search.
        if key.is_counter() {
            findings.extend(check_time(view, name, key));
            findings.extend(check_revisions(view, name, key));
        }
    }
    findings
}

/// Returns the delta of an increment, or 0.
pub(super) fn added(access: &Access) -> i64 {
    match access.action {
        Action::Add(by) => by,
        _ => 0,
    }
}

/// Returns a counter's value. An absent key counts as 0.
pub(super) fn number(content: &Content) -> Option<i64> {
    match content {
        Content::Absent => Some(0),
        Content::Value(Value::Number(number)) => Some(*number),
        Content::Hidden | Content::Value(Value::List(_)) => None,
    }
}

/// Prefix sums of increments over time, with positive and negative deltas kept apart.
pub(super) struct Sums(Vec<(u64, i64, i64)>);

impl Sums {
    pub(super) fn of(mut increments: Vec<(u64, i64)>) -> Sums {
        increments.sort_unstable();
        let (mut up, mut down) = (0, 0);
        let sums = increments.into_iter().map(|(at, by)| {
            up += by.max(0);
            down += by.min(0);
            (at, up, down)
        });
        Sums(sums.collect())
    }

    /// Returns the positive and negative sums before this time.
    pub(super) fn before(&self, moment: u64) -> (i64, i64) {
        let end = self.0.partition_point(|(at, ..)| *at < moment);
        end.checked_sub(1).map_or((0, 0), |last| (self.0[last].1, self.0[last].2))
    }
}

fn check_time(view: &IndexedHistory, name: &str, key: &KeyHistory) -> Vec<Finding> {
    let able = |access: &&Access| matches!(access.effect, Effect::Wrote | Effect::MayWrite);
    let all = key.accesses.iter().filter(able);
    let begun = Sums::of(all.clone().map(|access| (access.begun, added(access))).collect());
    let ended = Sums::of(all.map(|access| (access.ended, added(access))).collect());
    let mut findings = Vec::new();
    for access in key.accesses.iter().filter(|access| access.is_answered() && access.strong) {
        let Some(seen) = number(access.content) else { continue };
        let (up_at_most, down_at_most) = begun.before(access.ended.saturating_add(1));
        let (up_at_least, down_at_least) = ended.before(access.begun);
        let own = if access.effect == Effect::Wrote { added(access) } else { 0 };
        let least = up_at_least + down_at_most + own.max(0);
        let most = up_at_most + down_at_least + own.min(0);
        if !(least..=most).contains(&seen) {
            let anomaly = if seen < least { "lost increment" } else { "repeated increment" };
            let what = format!("{name}: expected a value from {least} to {most}");
            let what = format!("{what}: {}", view.describe(access.operation));
            findings.push(Finding::new(anomaly, what, vec![access.operation]));
        }
    }
    findings
}

fn check_revisions(view: &IndexedHistory, name: &str, key: &KeyHistory) -> Vec<Finding> {
    let increments: HashMap<usize, i64> =
        key.accesses.iter().map(|access| (access.operation, added(access))).collect();
    let unknown = key.accesses.iter().filter(|access| access.effect == Effect::MayWrite);
    let unknown = unknown.map(|access| (0, added(access))).collect();
    let (mut up, mut down) = Sums::of(unknown).before(NEVER);
    let mut last = (0, 0);
    // The sum of the acknowledged increments since `last`.
    let mut own = 0;
    let mut findings = Vec::new();
    for (revision, version) in key.timeline.range(..).filter(|_| key.timeline.is_complete) {
        own += version.writer.and_then(|writer| increments.get(&writer)).unwrap_or(&0);
        let Some(value) = number(&version.content) else { continue };
        let others = value - last.1 - own;
        if !(down..=up).contains(&others) {
            let anomaly = if others < 0 { "lost increment" } else { "repeated increment" };
            let what = format!(
                "{name}: from {} at revision {} to {value} at revision {revision}, where {own} was \
                 added, {others} is left, and increments of unknown outcome can explain {down} \
                 to {up}",
                last.1, last.0
            );
            let writer = version.writer.map(|writer| format!(": {}", view.describe(writer)));
            let operations = version.writer.into_iter().collect();
            findings.push(Finding::new(anomaly, what + &writer.unwrap_or_default(), operations));
        } else if others > 0 {
            up -= others;
        } else {
            down -= others;
        }
        (last, own) = ((revision, value), 0);
    }
    findings
}
