//! Runs all checks and combines their findings into a verdict.

mod coordination;
mod copies;
mod counters;
mod crdt;
mod early_writes;
mod lanes;
mod linearizable;
mod lists;
mod log;
mod origins;
mod receipts;
mod scan_page;
mod sessions;
mod sets;
mod snapshots;
mod totals;
mod transactions;
mod versions;

use std::collections::HashSet;
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use crate::history::History;
use crate::indexed::IndexedHistory;
use crate::operation::Operation;
use crate::report::{AckCounts, Finding, Report};

/// Options for [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The time limit of the linearizability search, shared by all keys.
    pub budget: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options { budget: Duration::from_secs(60) }
    }
}

/// A check that is fast enough to need no time limit.
type Check = fn(&IndexedHistory) -> Vec<Finding>;

const CHECKS: [Check; 12] = [
    origins::check,
    versions::check,
    transactions::check,
    lists::check,
    totals::check,
    counters::check,
    sets::check,
    snapshots::check,
    sessions::check,
    receipts::check,
    log::check,
    lanes::check,
];

/// Runs every check on a history. Each one ignores the operations that it does not apply to.
#[must_use]
pub fn check(history: &History, options: &Options) -> Report {
    if let Some(kind) = history.header.crdt {
        return crdt::check(history, kind);
    }
    if let Some(subject) = history.header.subject {
        return coordination::check(history, subject);
    }
    let view = IndexedHistory::of(history);
    // The search takes about half as long as all other checks together.
    let (mut findings, searched) = thread::scope(|scope| {
        let search = scope.spawn(|| linearizable::check(&view, options.budget));
        let findings: Vec<Finding> = CHECKS.iter().flat_map(|check| check(&view)).collect();
        (findings, search.join().unwrap_or_else(|panic| resume_unwind(panic)))
    });
    let (not_linearizable, mut undecided) = searched;
    findings.extend(not_linearizable);
    if history.operations.iter().any(Operation::is_transaction) {
        let timed = view.by_commit_time();
        check_commit_times(&timed, &mut findings);
        undecided.retain(|key| !timed.keys[key].timeline.is_complete);
    }
    let mut acks = AckCounts::default();
    findings.extend(copies::check(history, &mut acks));
    findings.extend(early_writes::check(&view, &mut acks));
    // If every response has a revision, the version-order check has already decided the key.
    let open = undecided.into_iter().filter(|key| !view.keys[key].timeline.is_complete);
    let mut undecided: Vec<String> = open
        .map(|key| format!("{key}: no order was found or excluded in {:?}", options.budget))
        .collect();
    undecided.extend(history.header.asked.missing(history));
    if history.header.asked.loss && acks.lost == 0 {
        undecided.push("no early write was lost, so the loss window is untested".to_owned());
    }
    Report { acks, ..Report::new(history, findings, undecided) }
}

/// Repeats the checks that need a version order, and adds the anomalies that are new.
fn check_commit_times(timed: &IndexedHistory, findings: &mut Vec<Finding>) {
    let kind = |finding: &Finding| finding.anomaly.trim_end_matches("-realtime");
    let known: HashSet<&str> = findings.iter().map(kind).collect();
    let checks: [Check; 3] = [transactions::check, versions::check, counters::check];
    let found = checks.iter().flat_map(|check| check(timed));
    findings.extend(found.filter(|finding| !known.contains(kind(finding))).map(|finding| {
        Finding { what: format!("with commit times as revisions, {}", finding.what), ..finding }
    }));
}
