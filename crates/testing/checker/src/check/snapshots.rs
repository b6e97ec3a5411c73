//! Checks that each response matches its shard's state at the index in its receipt.
//!
//! Except in an etcd keyspace, revisions are log indexes, so the state at any index is known. The
//! guarantee depends on the kind of request, not on the read level:
//!
//! - **A write** is the entry at that index.
//! - **A transaction or scan page** is a snapshot of each shard at that index. A page omits only
//!   the keys that were absent then.
//! - **A get or multi-get** returns each key as of that index or a later one.

use std::collections::{BTreeSet, HashMap};

use crate::access::Effect;
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::report::Finding;
use crate::response::Receipt;
use crate::value::Content;

use super::scan_page::{KnownKeys, pages};

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    if view.history.header.etcd {
        return findings;
    }
    // The shards that have owned each key, according to receipts.
    let mut shards: HashMap<&str, BTreeSet<u64>> = HashMap::new();
    for (name, key) in &view.keys {
        let shown = key.accesses.iter().filter(|access| access.revision.is_some());
        shards.insert(name, shown.filter_map(|access| Some(access.receipt?.shard)).collect());
        for access in &key.accesses {
            let (Some(receipt), Some(revision)) = (access.receipt, access.revision) else {
                continue;
            };
            let answer = view.history.operations[access.operation].answer();
            if answer.is_some_and(|answer| answer.replayed) {
                continue;
            }
            if access.effect == Effect::Observed {
                findings.extend(check_revision(
                    view,
                    name,
                    key,
                    receipt,
                    revision,
                    access.operation,
                ));
            } else if revision != receipt.index {
                let what = format!("{name}: its entry is {}, not {revision}", receipt.index);
                let what = format!("{what}: {}", view.describe(access.operation));
                findings.push(Finding::new("not a snapshot", what, vec![access.operation]));
            }
        }
    }
    let known = KnownKeys::of(view, KeyHistory::first_revision);
    // In a multi-page scan, an absent key cannot be attributed to a receipt.
    for page in pages(view).into_iter().filter(|page| page.operation.is_snapshot()) {
        let receipts: HashMap<u64, &Receipt> =
            page.operation.receipts().map(|receipt| (receipt.shard, receipt)).collect();
        let highest = receipts.values().map(|receipt| receipt.index).max().unwrap_or(0);
        for name in known.missing_from(&page, highest) {
            let key = &view.keys[name];
            let mut its = shards.get(name).into_iter().flatten();
            if let Some(receipt) = its.find_map(|shard| receipts.get(shard)) {
                findings.extend(check_revision(view, name, key, receipt, 0, page.number));
            }
        }
    }
    findings
}

/// Returns a finding unless the key had revision `seen` (0 if absent) at the receipt's index, or at
/// a later index where that is allowed.
fn check_revision(
    view: &IndexedHistory,
    name: &str,
    key: &KeyHistory,
    receipt: &Receipt,
    seen: u64,
    number: usize,
) -> Option<Finding> {
    let operation = &view.history.operations[number];
    let may_be_later = !operation.is_snapshot();
    let Receipt { shard, index, .. } = *receipt;
    let index = if may_be_later { index.max(seen) } else { index };
    let latest = key.timeline.range(..=index).next_back();
    let there = latest.filter(|(_, version)| version.content != Content::Absent);
    let revision = there.map_or(0, |(revision, _)| revision);
    let is_removed_later = || {
        let removal = key.timeline.absent_from(index + 1).and_then(|at| key.timeline.get(at));
        let writer = removal.and_then(|removal| removal.writer);
        writer.is_some_and(|writer| view.history.operations[writer].begun <= operation.ended)
    };
    let is_removed =
        || key.timeline.may_be_deleted(operation.ended) || may_be_later && is_removed_later();
    if revision == seen || seen == 0 && is_removed() {
        return None;
    }
    let what = format!(
        "{name}: at index {index} of shard {shard} it was at revision {revision}, not {seen}: {}",
        view.describe(number)
    );
    let writer = there.and_then(|(_, version)| version.writer);
    let operations = [number].into_iter().chain(writer).collect();
    Some(Finding::new("not a snapshot", what, operations))
}
