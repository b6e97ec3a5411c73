//! The results of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::latency::Latencies;

/// The results for one kind of operation.
#[derive(Clone, Debug, Default)]
pub struct OperationReport {
    /// Latencies of the operations that succeeded within the measurement window.
    pub latencies: Latencies,
    /// Failure counts by reason, including writes with an unknown outcome.
    pub failures: BTreeMap<&'static str, u64>,
    /// The first error message for each reason.
    pub messages: BTreeMap<&'static str, String>,
    /// The number of failed writes whose outcome is unknown.
    pub unknown: u64,
    /// The number of operations that succeeded after the measurement window.
    pub late: u64,
}

impl OperationReport {
    /// Returns the number of operations that succeeded within the measurement window.
    pub fn succeeded(&self) -> u64 {
        self.latencies.count()
    }

    /// Returns the number of failed operations.
    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    pub(crate) fn merge(&mut self, other: &OperationReport) {
        self.latencies.merge(&other.latencies);
        self.unknown += other.unknown;
        self.late += other.late;
        for (reason, count) in &other.failures {
            *self.failures.entry(reason).or_default() += count;
        }
        for (reason, message) in &other.messages {
            self.messages.entry(reason).or_insert_with(|| message.clone());
        }
    }
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct LoadReport {
    /// The actual length of the measurement window.
    pub elapsed: Duration,
    /// Writes.
    pub put: OperationReport,
    /// The name of the writes: `put`, `append`, `update` or `transfer`.
    pub write_name: &'static str,
    /// Reads.
    pub get: OperationReport,
    /// The number of open-loop operations skipped at the in-flight limit.
    pub skipped: u64,
    /// Whether the run was interrupted.
    pub ended_early: bool,
}

impl LoadReport {
    /// Returns the name and results of each kind of operation that ran.
    pub fn operations(&self) -> impl Iterator<Item = (&'static str, &OperationReport)> {
        let all = [(self.write_name, &self.put), ("get", &self.get)];
        all.into_iter().filter(|(_, report)| report.succeeded() + report.failed() > 0)
    }

    /// Returns the successful operations per second of `report`.
    pub fn rate(&self, report: &OperationReport) -> f64 {
        report.succeeded() as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    pub(crate) fn merge(&mut self, other: &LoadReport) {
        self.put.merge(&other.put);
        self.get.merge(&other.get);
        self.skipped += other.skipped;
    }
}
