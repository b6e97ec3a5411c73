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

use crate::operation::NEVER;
use crate::report::Finding;
use crate::request::Action;
use crate::touch::{Effect, Touch};
use crate::value::{Content, Value};
use crate::view::{Key, View};

pub(crate) fn check(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        let writes = key.touches.iter().filter(|touch| touch.action != Action::Get);
        let mut adds = writes.map(|touch| matches!(touch.action, Action::Add(_))).peekable();
        // Keys that also have puts or deletes are left to the linearizability search.
        if adds.peek().is_some() && adds.all(|is_add| is_add) {
            findings.extend(check_time(view, name, key));
            findings.extend(check_revisions(view, name, key));
        }
    }
    findings
}

/// Returns the delta of an increment, or 0.
fn added(touch: &Touch) -> i64 {
    match touch.action {
        Action::Add(by) => by,
        _ => 0,
    }
}

/// Returns a counter's value. An absent key counts as 0.
fn number(content: &Content) -> Option<i64> {
    match content {
        Content::Absent => Some(0),
        Content::Value(Value::Number(number)) => Some(*number),
        Content::Hidden | Content::Value(Value::List(_)) => None,
    }
}

/// Prefix sums of increments over time, with positive and negative deltas kept apart.
struct Sums(Vec<(u64, i64, i64)>);

impl Sums {
    fn of(mut increments: Vec<(u64, i64)>) -> Sums {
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
    fn before(&self, moment: u64) -> (i64, i64) {
        let end = self.0.partition_point(|(at, ..)| *at < moment);
        end.checked_sub(1).map_or((0, 0), |last| (self.0[last].1, self.0[last].2))
    }
}

fn check_time(view: &View, name: &str, key: &Key) -> Vec<Finding> {
    let able = |touch: &&Touch| matches!(touch.effect, Effect::Wrote | Effect::MayWrite);
    let all = key.touches.iter().filter(able);
    let begun = Sums::of(all.clone().map(|touch| (touch.begun, added(touch))).collect());
    let ended = Sums::of(all.map(|touch| (touch.ended, added(touch))).collect());
    let mut findings = Vec::new();
    for touch in key.touches.iter().filter(|touch| touch.is_answered() && touch.strong) {
        let Some(seen) = number(touch.content) else { continue };
        let (up_at_most, down_at_most) = begun.before(touch.ended.saturating_add(1));
        let (up_at_least, down_at_least) = ended.before(touch.begun);
        let own = if touch.effect == Effect::Wrote { added(touch) } else { 0 };
        let least = up_at_least + down_at_most + own.max(0);
        let most = up_at_most + down_at_least + own.min(0);
        if !(least..=most).contains(&seen) {
            let anomaly = if seen < least { "lost increment" } else { "repeated increment" };
            let what = format!("{name}: expected a value from {least} to {most}");
            let what = format!("{what}: {}", view.tell(touch.operation));
            findings.push(Finding::new(anomaly, what, vec![touch.operation]));
        }
    }
    findings
}

fn check_revisions(view: &View, name: &str, key: &Key) -> Vec<Finding> {
    let increments: HashMap<usize, i64> =
        key.touches.iter().map(|touch| (touch.operation, added(touch))).collect();
    let unknown = key.touches.iter().filter(|touch| touch.effect == Effect::MayWrite);
    let unknown = unknown.map(|touch| (0, added(touch))).collect();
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
            let writer = version.writer.map(|writer| format!(": {}", view.tell(writer)));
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
