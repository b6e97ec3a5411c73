//! Findings and verdicts.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::event::{Coverage, FaultState};
use crate::history::History;
use crate::operation::Outcome;

/// The result of a run, ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Every check passed, with the required coverage.
    Valid,
    /// No violation was found, but a check ran out of budget or coverage was insufficient.
    Unknown,
    /// A guarantee was violated.
    Violation,
}

impl Verdict {
    /// Returns the process exit code for this verdict.
    #[must_use]
    pub fn exit_code(self) -> u8 {
        match self {
            Verdict::Valid => 0,
            Verdict::Violation => 1,
            Verdict::Unknown => 2,
        }
    }
}

/// One occurrence of an anomaly.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the anomaly, such as `G1c` or `stale read`.
    pub anomaly: &'static str,
    /// A description.
    pub what: String,
    /// The indexes of the conflicting operations.
    pub operations: Vec<usize>,
    /// For a linearizability violation, the operations of the longest linearizable prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefix: Vec<usize>,
}

impl Finding {
    pub(crate) fn new(anomaly: &'static str, what: String, operations: Vec<usize>) -> Finding {
        Finding { anomaly, what, operations, prefix: Vec::new() }
    }
}

impl Coverage {
    /// Describes the requirements that a history does not meet.
    #[must_use]
    pub fn missing(&self, history: &History) -> Vec<String> {
        let counts = Counts::of(history);
        let mut missing = Vec::new();
        if counts.answered < self.answered {
            let (answered, wanted) = (counts.answered, self.answered);
            missing.push(format!("only {answered} operations were answered, of at least {wanted}"));
        }
        for kind in &self.faults {
            if counts.faults.get(kind).is_none_or(|installed| *installed == 0) {
                missing.push(format!("the fault {kind} was never installed"));
            }
        }
        missing
    }
}

/// Counts of operations and faults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// `ok` operations, including failed conditions.
    pub answered: usize,
    /// `fail` operations.
    pub failed: usize,
    /// `info` operations.
    pub unknown: usize,
    /// How often a fault of each kind was installed.
    pub faults: BTreeMap<String, usize>,
}

impl Counts {
    /// Counts the operations and faults of a history.
    #[must_use]
    pub fn of(history: &History) -> Counts {
        let mut counts = Counts::default();
        for operation in &history.operations {
            *match operation.outcome {
                Outcome::Ok(_) => &mut counts.answered,
                Outcome::Fail(_) => &mut counts.failed,
                Outcome::Info(_) => &mut counts.unknown,
            } += 1;
        }
        for fault in &history.faults {
            let installed = usize::from(fault.state == FaultState::Installed);
            *counts.faults.entry(fault.kind.clone()).or_default() += installed;
        }
        counts
    }
}

/// How far a history exercises the acknowledgement levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AckCounts {
    /// Writes acknowledged by all voters.
    pub all: usize,
    /// Acknowledged writes that, according to the nemesis, could not reach some voter.
    pub with_voter_unreachable: usize,
    /// Writes acknowledged before they were committed.
    pub early: usize,
    /// Early writes that a flush confirmed.
    pub flushed: usize,
    /// Early writes that were lost.
    pub lost: usize,
    /// The terms of shards that ended with a loss.
    pub lossy_failovers: usize,
    /// The longest time that the lost writes of one failover span, in nanoseconds.
    pub widest_loss_ns: u64,
}

/// Prints a line for each level other than quorum that was exercised.
impl fmt::Display for AckCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AckCounts { all, with_voter_unreachable, early, flushed, lost, .. } = *self;
        if all > 0 {
            writeln!(
                f,
                "ack all: {all} writes; {with_voter_unreachable} writes of any level were \
                 acknowledged with a voter unreachable"
            )?;
        }
        if early > 0 {
            let (failovers, widest) = (self.lossy_failovers, self.widest_loss_ns as f64 / 1e6);
            writeln!(
                f,
                "ack leader: {early} early writes, {flushed} flushed, {lost} lost in {failovers} \
                 failovers; widest loss window {widest:.1} ms"
            )?;
        }
        Ok(())
    }
}

/// How far a history exercises a CRDT keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CrdtCounts {
    /// Acknowledged updates.
    pub updates: usize,
    /// Those whose node, according to the nemesis, could not reach a majority.
    pub in_minority: usize,
    /// Responses to requests in a session.
    pub in_session: usize,
    /// Exact reads.
    pub exact: usize,
    /// Final answers.
    pub finals: usize,
}

/// The combined result of all checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The verdict.
    pub verdict: Verdict,
    /// Operation and fault counts.
    pub counts: Counts,
    /// Counts of writes by their durability.
    pub acks: AckCounts,
    /// Counts for a CRDT keyspace.
    pub crdt: Option<CrdtCounts>,
    /// Named counts for a workload of watches, cuts or locks.
    pub totals: Vec<(&'static str, usize)>,
    /// The violations.
    pub findings: Vec<Finding>,
    /// The reasons why the run is inconclusive.
    pub undecided: Vec<String>,
}

impl Report {
    pub(crate) fn new(history: &History, findings: Vec<Finding>, undecided: Vec<String>) -> Report {
        let verdict = match (findings.is_empty(), undecided.is_empty()) {
            (false, _) => Verdict::Violation,
            (true, false) => Verdict::Unknown,
            (true, true) => Verdict::Valid,
        };
        Report {
            verdict,
            counts: Counts::of(history),
            acks: AckCounts::default(),
            crdt: None,
            totals: Vec::new(),
            findings,
            undecided,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// One bug usually causes many findings.
        const SHOWN: usize = 20;
        for finding in self.findings.iter().take(SHOWN) {
            writeln!(f, "{}: {}", finding.anomaly, finding.what)?;
        }
        if let Some(more) = self.findings.len().checked_sub(SHOWN + 1) {
            writeln!(f, "and {} more", more + 1)?;
        }
        for why in &self.undecided {
            writeln!(f, "undecided: {why}")?;
        }
        write!(f, "{}", self.acks)?;
        if let Some(CrdtCounts { updates, in_minority, in_session, exact, finals }) = self.crdt {
            writeln!(
                f,
                "crdt: {updates} updates, {in_minority} of them without a majority; {in_session} \
                 responses in sessions, {exact} exact, {finals} final"
            )?;
        }
        if !self.totals.is_empty() {
            let totals = self.totals.iter().map(|(name, count)| format!("{count} {name}"));
            writeln!(f, "totals: {}", totals.collect::<Vec<_>>().join(", "))?;
        }
        let Counts { answered, failed, unknown, .. } = self.counts;
        let verdict = match self.verdict {
            Verdict::Valid => "valid",
            Verdict::Violation => "violation",
            Verdict::Unknown => "unknown",
        };
        write!(f, "{verdict}: {answered} operations answered, {failed} failed, {unknown} unknown")
    }
}
