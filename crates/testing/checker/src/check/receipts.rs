//! Checks the guarantees that receipts claim.
//!
//! - The delivered level and staleness bound are at least as strong as requested.
//! - A response with age bound *a*, invoked at *t*, reflects every index of its shard that any
//!   client had observed by *t − a*. For linearizable responses, *a* is 0.
//! - A replica's index never decreases between restarts.
//! - Each log entry and each write id belongs to one write, and terms never decrease along the log.

use std::collections::{BTreeMap, HashMap};

use crate::indexed::IndexedHistory;
use crate::level::Level;
use crate::report::Finding;
use crate::response::Receipt;

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    check_request(view, &mut findings);
    check_entries(view, &mut findings);
    let (mut shards, mut replicas) = (Groups::new(), Groups::new());
    // The times at which each node's process exited.
    let mut ends: HashMap<u64, Vec<u64>> = HashMap::new();
    for fault in &view.history.faults {
        fault.restarts.iter().for_each(|node| ends.entry(*node).or_default().push(fault.at));
    }
    for (number, operation) in view.history.operations.iter().enumerate() {
        for part in operation.answer().into_iter().flat_map(|answer| &answer.parts) {
            let Some(Receipt { level, shard, index, node, age_ns, .. }) = part.receipt else {
                continue;
            };
            let (begun, ended) = (operation.begun, operation.ended);
            let age = if level.is_strong() { Some(0) } else { age_ns };
            // Without an age bound a response claims nothing, but it still constrains others.
            let since = age.map_or(0, |age| begun.saturating_sub(age));
            let shown = part.seen();
            let seen = Observation { since, ended, index, shown, operation: number };
            shards.entry((shard, 0, 0)).or_default().push(seen);
            let ends = ends.get(&node).map_or(&[][..], |ends| ends);
            let incarnation_at = |moment| ends.partition_point(|end| *end <= moment);
            // An operation that spans a restart may have been served before or after it.
            let incarnation = incarnation_at(begun);
            let since = if incarnation == incarnation_at(ended) { begun } else { 0 };
            // Rows and scans can expose an entry just before other receipts reflect it.
            let shown = if operation.request.scan.is_some() { 0 } else { index };
            let seen = Observation { since, shown, ..seen };
            replicas.entry((shard, node, incarnation)).or_default().push(seen);
        }
    }
    for ((shard, ..), seen) in shards {
        let what = |floor: u64| format!("shard {shard} had been seen at index {floor}");
        findings.extend(too_old(view, "receipt too fresh", what, seen));
    }
    for ((shard, node, _), seen) in replicas {
        let what = |floor: u64| format!("shard {shard} on node {node} had been at index {floor}");
        findings.extend(too_old(view, "replica went back", what, seen));
    }
    findings
}

/// Observations by shard, node and process incarnation.
type Groups = BTreeMap<(u64, u64, usize), Vec<Observation>>;

/// The index of a response, and the time as of which it claims to be current.
#[derive(Clone, Copy)]
struct Observation {
    since: u64,
    ended: u64,
    index: u64,
    /// The index that the response proves was reached by its completion.
    shown: u64,
    operation: usize,
}

/// Finds responses that lag behind an index observed before the time that they claim to reflect.
fn too_old(
    view: &IndexedHistory,
    anomaly: &'static str,
    what: impl Fn(u64) -> String,
    seen: Vec<Observation>,
) -> Vec<Finding> {
    let mut known: Vec<(u64, u64, usize)> =
        seen.iter().map(|seen| (seen.ended, seen.shown, seen.operation)).collect();
    known.sort_unstable();
    // Convert to a running maximum, with the operation that observed it.
    let mut highest = (0, 0);
    for (_, index, operation) in &mut known {
        highest = highest.max((*index, *operation));
        (*index, *operation) = highest;
    }
    let mut findings = Vec::new();
    for Observation { since, index, operation, .. } in seen {
        let before = known.partition_point(|(ended, ..)| *ended < since);
        let Some((_, floor, other)) = before.checked_sub(1).map(|last| known[last]) else {
            continue;
        };
        if index < floor {
            let what =
                format!("{}: {}; {}", what(floor), view.describe(operation), view.describe(other));
            findings.push(Finding::new(anomaly, what, vec![operation, other]));
        }
    }
    findings
}

/// Checks the delivered level and age against the request.
fn check_request(view: &IndexedHistory, findings: &mut Vec<Finding>) {
    for (number, operation) in view.history.operations.iter().enumerate() {
        let request = &operation.request;
        for receipt in operation.receipts() {
            let what = if !receipt.level.satisfies(request.level) {
                format!("requested {}, delivered {}", request.level, receipt.level)
            } else if let (Level::Bounded, Some(most)) = (receipt.level, request.max_age_ns)
                && receipt.age_ns.is_none_or(|age| age > most)
            {
                format!("requested an age of at most {most} ns, delivered {:?} ns", receipt.age_ns)
            } else {
                continue;
            };
            let what = format!("{what}: {}", view.describe(number));
            findings.push(Finding::new("weaker than asked", what, vec![number]));
        }
    }
}

/// Checks that entries and write ids are unique, and that terms are monotonic.
fn check_entries(view: &IndexedHistory, findings: &mut Vec<Finding>) {
    let mut entries: BTreeMap<(u64, u64), (u64, usize)> = BTreeMap::new();
    let mut sequences: HashMap<&str, usize> = HashMap::new();
    let mut report = |anomaly, what: String, one: usize, other: usize| {
        let what = format!("{what}: {}; {}", view.describe(one), view.describe(other));
        findings.push(Finding::new(anomaly, what, vec![one, other]));
    };
    let writes = view.history.operations.iter().enumerate().filter(|(_, one)| one.writes());
    for (number, operation) in writes {
        if let Some(write) = &operation.write
            && let Some(other) = sequences.insert(write, number)
        {
            report("sequence used twice", format!("both are {write}"), number, other);
        }
        for Receipt { shard, index, term, .. } in operation.receipts() {
            if let Some((_, other)) = entries.insert((*shard, *index), (*term, number)) {
                let what = format!("both are entry {index} of shard {shard}");
                report("one entry, two writes", what, number, other);
            }
        }
    }
    for (((shard, index), (term, number)), ((next, _), (later, other))) in
        entries.iter().zip(entries.iter().skip(1))
    {
        if shard == next && later < term {
            let what = format!("shard {shard}: after index {index} the term falls to {later}");
            report("term went back", what, *number, *other);
        }
    }
}
