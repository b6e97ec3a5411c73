//! The input and the output that the checks share.

use crate::coordination::{Call, Reply, Write};
use crate::history::History;
use crate::operation::Outcome;
use crate::report::{Finding, Report};

/// One bug can cause a finding for each event, so further ones of the same kind are dropped.
const FINDINGS_PER_ANOMALY: usize = 10;

/// An operation. With neither a reply nor an error, its outcome is unknown.
pub(super) struct Op<'h> {
    /// Its index in the history.
    number: usize,
    pub process: u64,
    pub begun: u64,
    pub ended: u64,
    pub call: &'h Call,
    pub reply: Option<&'h Reply>,
    /// Why it was definitely not applied.
    pub error: Option<&'h str>,
}

impl<'h> Op<'h> {
    /// Returns the operations in invocation order.
    pub(super) fn all(history: &'h History) -> Vec<Op<'h>> {
        let ops = history.operations.iter().enumerate().filter_map(|(number, it)| {
            let call = it.request.call.as_deref()?;
            let reply = it.answer().and_then(|answer| answer.reply.as_deref());
            let error = match &it.outcome {
                Outcome::Fail(reason) => Some(reason.as_str()),
                Outcome::Ok(_) | Outcome::Info(_) => None,
            };
            let (process, begun, ended) = (it.process, it.begun, it.ended);
            Some(Op { number, process, begun, ended, call, reply, error })
        });
        ops.collect()
    }

    pub(super) fn write(&self) -> Option<&'h Write> {
        match self.call {
            Call::Write(write) => Some(write),
            _ => None,
        }
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.reply.is_none() && self.error.is_none()
    }

    /// Returns the commit time of an acknowledged write that changed something.
    pub(super) fn commit_time(&self) -> Option<u64> {
        self.write().and(self.reply).map(|reply| reply.time).filter(|time| *time > 0)
    }

    /// Returns the response of a read at a cut.
    pub(super) fn snapshot(&self) -> Option<&'h Reply> {
        self.reply.filter(|_| matches!(self.call, Call::ReadFresh | Call::ReadAt(_)))
    }
}

/// The greatest number, such as a commit time, that operations have returned by each moment.
pub(super) struct HighWater<'h>(Vec<(u64, &'h Op<'h>)>);

impl<'h> HighWater<'h> {
    pub(super) fn of(numbers: impl Iterator<Item = (u64, &'h Op<'h>)>) -> HighWater<'h> {
        let mut records: Vec<_> = numbers.collect();
        records.sort_by_key(|(_, op)| op.ended);
        records.dedup_by(|later, record| later.0 <= record.0);
        HighWater(records)
    }

    /// Returns the greatest number that was returned before `op` began, and by which operation.
    pub(super) fn before(&self, op: &Op) -> Option<(u64, &'h Op<'h>)> {
        self.0[..self.0.partition_point(|(_, it)| it.ended < op.begun)].last().copied()
    }
}

/// Collects findings and totals.
pub(super) struct Audit<'h> {
    history: &'h History,
    findings: Vec<Finding>,
    totals: Vec<(&'static str, usize)>,
    /// The reasons why the run is inconclusive.
    pub undecided: Vec<String>,
}

impl<'h> Audit<'h> {
    pub(super) fn new(history: &'h History) -> Audit<'h> {
        let undecided = history.header.asked.missing(history);
        Audit { history, findings: Vec::new(), totals: Vec::new(), undecided }
    }

    pub(super) fn report(&mut self, anomaly: &'static str, what: &str, ops: &[&Op]) {
        if self.findings.iter().filter(|it| it.anomaly == anomaly).count() < FINDINGS_PER_ANOMALY {
            let numbers: Vec<usize> = ops.iter().map(|op| op.number).collect();
            let described = numbers.iter().map(|it| self.history.operations[*it].to_string());
            let what = format!("{what}: {}", described.collect::<Vec<_>>().join("; "));
            self.findings.push(Finding::new(anomaly, what, numbers));
        }
    }

    /// Adds a total.
    pub(super) fn count(&mut self, name: &'static str, count: usize) {
        self.totals.push((name, count));
    }

    /// Adds a total that is above 0 in a valid run.
    pub(super) fn require(&mut self, name: &'static str, count: usize) {
        if count == 0 {
            self.undecided.push(format!("the total `{name}` is 0"));
        }
        self.count(name, count);
    }

    /// Like [`Audit::require`], for what takes several shards.
    pub(super) fn require_of_shards(&mut self, name: &'static str, count: usize) {
        if !self.history.header.etcd {
            self.require(name, count);
        }
    }

    pub(super) fn into_report(self) -> Report {
        Report { totals: self.totals, ..Report::new(self.history, self.findings, self.undecided) }
    }
}
