//! Matches events with writes: each event has a cause, and each change reaches every watcher.

use std::collections::{BTreeMap, HashMap};

use super::audit::{Audit, Op};
use super::streams::Stream;
use crate::coordination::{Change, Version};
use crate::step::Action;

/// The writes of a history, and the changes that are known to have happened.
#[derive(Default)]
struct Ledger<'h> {
    /// The put of each key and value, unless it failed, and its commit time once that is known.
    puts: HashMap<(&'h str, i64), (&'h Op<'h>, Option<u64>)>,
    /// How many deletes of each key have an unknown outcome and explain no event yet.
    spare_deletes: HashMap<&'h str, usize>,
    /// The new value by time and key, with the operation that shows it.
    changes: BTreeMap<(u64, &'h str), (Option<i64>, &'h Op<'h>)>,
}

impl<'h> Ledger<'h> {
    /// Enters a write that did not fail.
    fn enter(&mut self, op: &'h Op<'h>, time: Option<u64>) {
        for step in op.write().into_iter().flat_map(|write| &write.steps) {
            let key = step.key.as_str();
            let value = if let Action::Put(value) = step.action { Some(value) } else { None };
            self.puts.extend(value.map(|value| ((key, value), (op, time))));
            if let Some(time) = time {
                self.changes.insert((time, key), (value, op));
            } else if value.is_none() && op.is_unknown() {
                *self.spare_deletes.entry(key).or_default() += 1;
            }
        }
    }

    /// Whether a put explains an event. If its outcome was unknown, the event shows that its whole
    /// transaction committed at that time.
    fn explain_put(&mut self, key: &'h str, value: i64, time: u64) -> bool {
        let Some(&(op, known)) = self.puts.get(&(key, value)) else { return false };
        if known.is_none() {
            self.enter(op, Some(time));
        }
        known.is_none_or(|known| known == time)
    }

    fn explain(&mut self, stream: &Stream, change: &'h Change, op: &'h Op<'h>) -> bool {
        let Version { ref key, time, value } = change.row;
        let key = key.as_str();
        let is_explained = if let Some(value) = value {
            !change.expired && self.explain_put(key, value, time)
        } else if change.expired {
            let previous = stream.get(key, time - 1).and_then(|it| it.value);
            let put = previous.and_then(|value| self.puts.get(&(key, value))?.0.write());
            put.is_some_and(|put| put.expires)
        } else if let Some((value, _)) = self.changes.get(&(time, key)) {
            value.is_none()
        } else {
            let spare = self.spare_deletes.entry(key).or_default();
            std::mem::replace(spare, spare.saturating_sub(1)) > 0
        };
        if is_explained {
            self.changes.entry((time, key)).or_insert((value, op));
        }
        is_explained
    }
}

pub(super) fn check<'h>(ops: &'h [Op<'h>], streams: &[Stream<'h>], audit: &mut Audit) {
    let (mut ledger, mut expiries, mut watched) = (Ledger::default(), 0, 0);
    ops.iter().filter(|op| op.error.is_none()).for_each(|op| ledger.enter(op, op.commit_time()));
    for stream in streams {
        for (change, op) in &stream.events {
            expiries += usize::from(change.expired);
            if !ledger.explain(stream, change, op) {
                audit.report("invented event", &format!("nothing explains {}", change.row), &[op]);
            }
        }
    }
    for (&(time, key), &(value, op)) in &ledger.changes {
        let mut covering = streams.iter().filter(|it| it.covers(key, time)).peekable();
        watched += usize::from(covering.peek().is_some());
        // This compares states, because the delete of an absent key has no event.
        for stream in covering.filter(|it| it.get(key, time).and_then(|row| row.value) != value) {
            let what = format!("a watcher lacks {}", Version { key: key.to_owned(), time, value });
            audit.report("lost event", &what, &[stream.start, op]);
        }
    }
    // Watchers skip changes when they start again after COMPACTED.
    let unwatched = ledger.changes.len() - watched;
    if unwatched > watched {
        audit.undecided.push("most changes were not watched".to_owned());
    }
    audit.require("TTL events", expiries);
    audit.count("unwatched changes", unwatched);
}
