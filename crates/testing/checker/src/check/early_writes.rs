//! Checks the writes that a leader acknowledged before they were committed.
//!
//! The other checks treat such a write as indeterminate. If it is the only write of its key, reads
//! show whether it survived. Then, among the early writes of one shard and term:
//!
//! - A survivor has the index of its receipt as its revision.
//! - Only a suffix of the term's entries is lost.
//! - The lost writes span at most the keyspace's `async_lag`. Their *window* runs from the first
//!   response to the last invocation, by the recorder's clock. Delays between client and leader can
//!   only shrink it, so it needs no tolerance.
//! - Receipts do not understate how long the first lost write had been uncommitted.
//! - A write that a flush confirmed is neither lost nor missed by a later read.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crate::access::{Access, Effect};
use crate::ack::EarlyEntry;
use crate::history::History;
use crate::indexed::{IndexedHistory, KeyHistory};
use crate::report::{AckCounts, Finding};
use crate::step::Action;
use crate::value::Content;

/// A shard and one of its terms.
type Term = (u64, u64);

/// An early put that is the only write of its key.
struct EarlyPut<'a> {
    number: usize,
    begun: u64,
    ended: u64,
    entry: EarlyEntry,
    key: &'a KeyHistory<'a>,
}

impl<'a> EarlyPut<'a> {
    fn of(history: &History, key: &'a KeyHistory<'a>) -> Option<Self> {
        let mut writes = key.accesses.iter().filter(|access| access.action != Action::Get);
        let put = writes.next().filter(|put| put.writes().is_some() && writes.next().is_none())?;
        let (number, operation) = (put.operation, &history.operations[put.operation]);
        let (begun, ended) = (operation.begun, operation.ended);
        Some(EarlyPut { number, begun, ended, entry: operation.early()?, key })
    }

    /// Returns the revision at which a read observed the write.
    fn revision(&self) -> Option<u64> {
        self.key.timeline.range(..).next().map(|(revision, _)| revision)
    }

    /// Returns the linearizable reads that found the key absent.
    fn misses(&self) -> impl Iterator<Item = &Access<'a>> {
        let reads = self.key.accesses.iter().filter(|it| it.effect == Effect::Observed);
        reads.filter(|read| read.strong && *read.content == Content::Absent)
    }

    /// Whether a read missed the write when it could no longer commit: in a later term, beyond its
    /// index, or in a shard that had replaced its own.
    fn is_lost(&self) -> bool {
        let EarlyEntry { shard, term, index, .. } = self.entry;
        let mut receipts = self.misses().filter_map(|read| read.receipt);
        self.revision().is_none()
            && receipts.any(|read| (read.shard, read.term, read.index) >= (shard, term, index))
    }
}

pub(crate) fn check(view: &IndexedHistory, counts: &mut AckCounts) -> Vec<Finding> {
    let history = view.history;
    counts.early = history.operations.iter().filter(|it| it.early().is_some()).count();
    if counts.early == 0 {
        return Vec::new();
    }
    let lag = history.header.async_lag_ns.unwrap_or_default();
    let mut checker = Checker { view, lag, counts, findings: Vec::new() };
    checker.check_claimed_ages();
    checker.check_flushes();
    let mut committed = last_committed(history);
    let mut losses: BTreeMap<Term, Vec<EarlyPut>> = BTreeMap::new();
    for put in view.keys.values().filter_map(|key| EarlyPut::of(history, key)) {
        let EarlyEntry { shard, term, index, .. } = put.entry;
        match put.revision() {
            Some(revision) if revision == index => raise(&mut committed, (shard, term), index),
            Some(revision) => {
                let what = format!("entry {index} was read at revision {revision}");
                checker.report("bad revision", &what, &[put.number]);
            }
            None if put.is_lost() => losses.entry((shard, term)).or_default().push(put),
            None => {}
        }
    }
    for (term, lost) in losses {
        checker.check_loss(&lost, committed.get(&term).copied().unwrap_or_default());
    }
    checker.findings
}

/// Returns the last index of each term that the log or a write's receipt shows to be committed.
fn last_committed(history: &History) -> HashMap<Term, u64> {
    let mut committed = HashMap::new();
    for entry in history.log.entries.values() {
        raise(&mut committed, (entry.shard, entry.term), entry.index);
    }
    for write in history.operations.iter().filter(|operation| operation.writes()) {
        write.receipts().for_each(|it| raise(&mut committed, (it.shard, it.term), it.index));
    }
    committed
}

fn raise(committed: &mut HashMap<Term, u64>, term: Term, index: u64) {
    let last = committed.entry(term).or_default();
    *last = index.max(*last);
}

struct Checker<'a> {
    view: &'a IndexedHistory<'a>,
    /// The keyspace's `async_lag`, in nanoseconds.
    lag: u64,
    counts: &'a mut AckCounts,
    findings: Vec<Finding>,
}

impl Checker<'_> {
    fn report(&mut self, anomaly: &'static str, what: &str, operations: &[usize]) {
        self.findings.push(self.view.finding(anomaly, what, operations));
    }

    fn check_claimed_ages(&mut self) {
        for (number, operation) in self.view.history.operations.iter().enumerate() {
            if let Some(entry) = operation.early().filter(|it| it.uncommitted_ns >= self.lag) {
                let [age, lag] = [entry.uncommitted_ns, self.lag].map(Duration::from_nanos);
                let what = format!("acknowledged with a lag of {age:?}, and the limit is {lag:?}");
                self.report("loss window exceeded", &what, &[number]);
            }
        }
    }

    fn check_flushes(&mut self) {
        let IndexedHistory { history, keys } = self.view;
        for (number, flush) in history.operations.iter().enumerate() {
            let confirmed = flush.answer().into_iter().flat_map(|answer| &answer.confirmed);
            for put in confirmed.filter_map(|key| EarlyPut::of(history, keys.get(&key[..])?)) {
                self.counts.flushed += 1;
                if let Some(read) = put.misses().find(|it| it.begun > flush.ended || put.is_lost())
                {
                    let what = "a read missed a write that a flush confirmed";
                    self.report("flushed write lost", what, &[put.number, number, read.operation]);
                }
            }
        }
    }

    /// Checks the lost writes of a term whose entries were committed up to index `committed`.
    fn check_loss(&mut self, lost: &[EarlyPut], committed: u64) {
        let Some(first) = lost.iter().min_by_key(|put| put.ended) else { return };
        self.counts.lost += lost.len();
        self.counts.lossy_failovers += 1;
        for put in lost {
            if put.entry.index <= committed {
                let what = format!("its term was committed up to index {committed}");
                self.report("lost write", &what, &[put.number]);
            }
            let window = put.begun.saturating_sub(first.ended);
            self.counts.widest_loss_ns = self.counts.widest_loss_ns.max(window);
            let (anomaly, bound) = match put.entry.uncommitted_ns {
                _ if window > self.lag => ("loss window exceeded", self.lag),
                claimed if window > claimed => ("lag understated", claimed),
                _ => continue,
            };
            let [window, bound] = [window, bound].map(Duration::from_nanos);
            let what = format!("two lost writes are {window:?} apart, more than {bound:?}");
            self.report(anomaly, &what, &[first.number, put.number]);
        }
    }
}
