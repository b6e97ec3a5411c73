//! Checks that every observed value was written, and applied no more often than requested.
//!
//! The anomalies, with Adya's names ("Weak Consistency", 1999) where they exist:
//!
//! - **G1a**, aborted read: a failed write was observed, so the node or the client misreported it.
//! - **G1b**, intermediate read: a value was observed that its own transaction overwrote.
//! - A value was never written, or was observed before its write was invoked.
//! - A write was duplicated: it appears at two revisions, or twice in a list.

use std::collections::{BTreeMap, HashMap};

use crate::access::{Access, Effect, NewElements};
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::report::Finding;
use crate::step::Action;
use crate::value::{Content, Value};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        // A sum has no single writer. The counter check covers these keys.
        if key.accesses.iter().any(|access| matches!(access.action, Action::Add(_))) {
            continue;
        }
        let writers = Writers::of(key);
        let mut new_elements = NewElements::default();
        for access in key.accesses.iter().filter(|access| access.is_answered()) {
            if let Some((anomaly, what, writer)) =
                writers.find_anomaly(access, new_elements.of(access))
            {
                let mut text = format!("{name}: {what}: {}", view.describe(access.operation));
                if let Some(writer) = writer {
                    text += &format!("; {}", view.describe(writer));
                }
                let operations = [access.operation].into_iter().chain(writer).collect();
                findings.push(Finding::new(anomaly, text, operations));
            }
        }
        findings.extend(repeated(view, name, key, &writers));
    }
    findings
}

/// The attempted writes of each value.
struct Writers<'a, 'h> {
    of: HashMap<i64, Vec<&'a Access<'h>>>,
    /// Intermediate values, each with the operation that overwrote its own write.
    replaced: HashMap<i64, usize>,
}

/// An anomaly's name, its description, and the other operation involved.
type Anomaly = (&'static str, String, Option<usize>);

impl<'a, 'h> Writers<'a, 'h> {
    fn of(key: &'a KeyHistory<'h>) -> Self {
        let mut writers = Writers { of: HashMap::new(), replaced: HashMap::new() };
        let mut last: Option<(usize, i64)> = None;
        for access in &key.accesses {
            let Some(value) = access.writes() else { continue };
            writers.of.entry(value).or_default().push(access);
            if let Some((operation, before)) = last.replace((access.operation, value))
                && operation == access.operation
            {
                writers.replaced.insert(before, operation);
            }
        }
        writers
    }

    /// Returns the writes of this value that may have been applied.
    fn possible(&self, value: i64) -> impl Iterator<Item = &'a Access<'h>> {
        let all = self.of.get(&value).into_iter().flatten().copied();
        all.filter(|access| may_have_written(access))
    }

    /// Returns the anomaly in an observation, if any. `new_elements` have not been checked yet.
    fn find_anomaly(&self, seen: &Access, new_elements: &[i64]) -> Option<Anomaly> {
        for value in new_elements {
            if self.possible(*value).any(|writer| writer.begun <= seen.ended) {
                continue;
            }
            return Some(match self.of.get(value).and_then(|writers| writers.first()) {
                None => ("value from nowhere", format!("{value} was never written"), None),
                Some(writer) if may_have_written(writer) => {
                    let what = format!("{value} was observed before its write was invoked");
                    ("read of the future", what, Some(writer.operation))
                }
                Some(writer) => {
                    let what = format!("{value} was observed although its write failed");
                    ("G1a", what, Some(writer.operation))
                }
            });
        }
        let last = seen.content.elements().last()?;
        let writer = self.replaced.get(last).filter(|writer| **writer != seen.operation)?;
        let what = format!("{last} is an intermediate value of its transaction");
        Some(("G1b", what, Some(*writer)))
    }
}

fn may_have_written(access: &Access) -> bool {
    matches!(access.effect, Effect::Wrote | Effect::MayWrite)
}

/// Finds writes that were applied more often than requested.
fn repeated(
    view: &IndexedHistory,
    name: &str,
    key: &KeyHistory,
    writers: &Writers,
) -> Vec<Finding> {
    /// For each value, how often it was applied and an operation that shows this.
    type Times = BTreeMap<i64, (usize, Option<usize>)>;
    let mut times = Times::new();
    for (_, version) in key.timeline.range(..) {
        if let Content::Value(Value::Number(value)) = version.content {
            let entry = times.entry(value).or_default();
            *entry = (entry.0 + 1, version.writer);
        }
    }
    let lists = key.accesses.iter().filter_map(|access| match access.content {
        Content::Value(Value::List(list)) => Some((access.operation, &list[..])),
        _ => None,
    });
    let mut lists: Vec<(usize, &[i64])> = lists.collect();
    lists.sort_by_key(|(_, list)| std::cmp::Reverse(list.len()));
    // Most lists are prefixes of the longest one.
    lists.dedup_by(|(_, short), (_, long)| long.starts_with(short));
    for (seen, list) in lists {
        let mut sorted = list.to_vec();
        sorted.sort_unstable();
        for equal in sorted.chunk_by(|a, b| a == b).filter(|equal| equal.len() > 1) {
            times.insert(equal[0], (equal.len(), Some(seen)));
        }
    }
    times.retain(|value, (times, _)| *times > 1.max(writers.possible(*value).count()));
    let findings = times.into_iter().map(|(value, (times, seen))| {
        let operations: Vec<usize> =
            writers.possible(value).map(|writer| writer.operation).chain(seen).collect();
        let who: Vec<String> = operations.iter().map(|number| view.describe(*number)).collect();
        let what = format!("{name}: {value} was applied {times} times: {}", who.join("; "));
        Finding::new("applied twice", what, operations)
    });
    findings.collect()
}
