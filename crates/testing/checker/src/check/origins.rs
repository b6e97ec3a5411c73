//! Checks that every observed value was written, and applied no more often than requested.
//!
//! The anomalies, with Adya's names ("Weak Consistency", 1999) where they exist:
//!
//! - **G1a**, aborted read: a failed write was observed, so the node or the client misreported it.
//! - **G1b**, intermediate read: a value was observed that its own transaction overwrote.
//! - A value was never written, or was observed before its write was invoked.
//! - A write was duplicated: it appears at two revisions, or twice in a list.

use std::collections::{BTreeMap, HashMap};

use crate::report::Finding;
use crate::request::Action;
use crate::touch::{Effect, News, Touch};
use crate::value::{Content, Value};
use crate::view::{Key, View};

pub(crate) fn check(view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        // A sum has no single writer. The counter check covers these keys.
        if key.touches.iter().any(|touch| matches!(touch.action, Action::Add(_))) {
            continue;
        }
        let writers = Writers::of(key);
        let mut news = News::default();
        for touch in key.touches.iter().filter(|touch| touch.is_answered()) {
            if let Some((anomaly, what, writer)) = writers.wrong(touch, news.of(touch)) {
                let mut text = format!("{name}: {what}: {}", view.tell(touch.operation));
                if let Some(writer) = writer {
                    text += &format!("; {}", view.tell(writer));
                }
                let operations = [touch.operation].into_iter().chain(writer).collect();
                findings.push(Finding::new(anomaly, text, operations));
            }
        }
        findings.extend(repeated(view, name, key, &writers));
    }
    findings
}

/// The attempted writes of each value.
struct Writers<'a, 'h> {
    of: HashMap<i64, Vec<&'a Touch<'h>>>,
    /// Intermediate values, each with the operation that overwrote its own write.
    replaced: HashMap<i64, usize>,
}

/// An anomaly's name, its description, and the other operation involved.
type Wrong = (&'static str, String, Option<usize>);

impl<'a, 'h> Writers<'a, 'h> {
    fn of(key: &'a Key<'h>) -> Self {
        let mut writers = Writers { of: HashMap::new(), replaced: HashMap::new() };
        let mut last: Option<(usize, i64)> = None;
        for touch in &key.touches {
            let Some(value) = touch.writes() else { continue };
            writers.of.entry(value).or_default().push(touch);
            if let Some((operation, before)) = last.replace((touch.operation, value))
                && operation == touch.operation
            {
                writers.replaced.insert(before, operation);
            }
        }
        writers
    }

    /// Returns the writes of this value that may have been applied.
    fn able(&self, value: i64) -> impl Iterator<Item = &'a Touch<'h>> {
        let all = self.of.get(&value).into_iter().flatten().copied();
        all.filter(|touch| is_able(touch))
    }

    /// Returns the anomaly in an observation, if any. `news` holds the values not yet checked.
    fn wrong(&self, seen: &Touch, news: &[i64]) -> Option<Wrong> {
        for value in news {
            if self.able(*value).any(|writer| writer.begun <= seen.ended) {
                continue;
            }
            return Some(match self.of.get(value).and_then(|writers| writers.first()) {
                None => ("value from nowhere", format!("{value} was never written"), None),
                Some(writer) if is_able(writer) => {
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

fn is_able(touch: &Touch) -> bool {
    matches!(touch.effect, Effect::Wrote | Effect::MayWrite)
}

/// Finds writes that were applied more often than requested.
fn repeated(view: &View, name: &str, key: &Key, writers: &Writers) -> Vec<Finding> {
    /// For each value, how often it was applied and an operation that shows this.
    type Times = BTreeMap<i64, (usize, Option<usize>)>;
    let mut times = Times::new();
    for (_, version) in key.timeline.range(..) {
        if let Content::Value(Value::Number(value)) = version.content {
            let entry = times.entry(value).or_default();
            *entry = (entry.0 + 1, version.writer);
        }
    }
    let lists = key.touches.iter().filter_map(|touch| match touch.content {
        Content::Value(Value::List(list)) => Some((touch.operation, &list[..])),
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
    times.retain(|value, (times, _)| *times > 1.max(writers.able(*value).count()));
    let findings = times.into_iter().map(|(value, (times, seen))| {
        let operations: Vec<usize> =
            writers.able(value).map(|writer| writer.operation).chain(seen).collect();
        let who: Vec<String> = operations.iter().map(|number| view.tell(*number)).collect();
        let what = format!("{name}: {value} was applied {times} times: {}", who.join("; "));
        Finding::new("applied twice", what, operations)
    });
    findings.collect()
}
