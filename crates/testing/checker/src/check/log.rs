//! Checks that the committed log has every acknowledged write and no unexplained one.
//!
//! A response identifies its entry, so this finds a lost write even if it was never read.

use crate::attribution::EntryMatcher;
use crate::entries::Entry;
use crate::indexed::IndexedHistory;
use crate::operation::Operation;
use crate::report::Finding;

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let (operations, log) = (&view.history.operations, &view.history.log);
    if log.entries.is_empty() {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for (shard, index) in &log.contradictions {
        let what = format!("entry {index} of shard {shard} is not the same on all nodes");
        findings.push(Finding::new("different entries", what, Vec::new()));
    }
    let matcher = EntryMatcher::of(&view.history.header, operations, log);
    for (number, operation) in operations.iter().enumerate() {
        for (shard, index) in matcher.entry_ids(operation) {
            let entry = log.entries.get(&(shard, index));
            let is_known = log.has_all(shard, index, index);
            if is_known && !entry.is_some_and(|entry| fits(entry, operation, &matcher)) {
                let what = format!("entry {index} of shard {shard} belongs to another write");
                let what = format!("{what}: {}", view.describe(number));
                findings.push(Finding::new("lost write", what, vec![number]));
            }
        }
    }
    for entry in matcher.unexplained() {
        let (asks, index) = (entry.operation.as_deref().unwrap_or_default(), entry.index);
        let what = format!("no request explains entry {index} of shard {}, a {asks}", entry.shard);
        findings.push(Finding::new("write from nowhere", what, Vec::new()));
    }
    findings
}

/// Whether the entry could belong to this write.
fn fits(entry: &Entry, operation: &Operation, matcher: &EntryMatcher) -> bool {
    let [step] = &operation.request.steps[..] else { return !entry.key_hashes.is_empty() };
    let name = matcher.name(&step.key);
    name.is_some_and(|name| entry.key_hashes == [name])
}
