//! Request and load-shedding metrics.

mod keyspaces;
mod recent;
mod requests;
mod sample;
mod shed;

use std::fmt;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quorate_metrics::{metrics, registered};

pub use keyspaces::KeyspaceRequests;
pub use recent::{FinishedRequest, RecentRequests};
pub use requests::Requests;
pub use sample::{Arrival, RequestSample, SampledLoad};
pub use shed::{ShedCounts, ShedReason};

use crate::jobs::JobFailures;

metrics! {
    /// Metrics without a method label.
    pub struct CallMetrics {
        /// Time from proposing a write to its answer.
        proposal_seconds: latency,
        /// Time that a write waited for capacity, for each such wait.
        throttled_seconds: latency,
        /// Requests forwarded to another node.
        forwarded: counter,
        /// Writes acknowledged after every voter had synced them.
        ack_all: counter,
        /// Writes with ack level `all` that failed because a voter was unavailable or slow.
        ack_all_failures: counter,
        /// Writes acknowledged by the leader alone, before their commit.
        ack_leader: counter,
        /// Writes that asked for ack level `leader` and were acknowledged by a quorum.
        ack_leader_fallbacks: counter,
        /// Reads served by read replicas on this node.
        reader_reads: counter,
        /// Writes whose lower bound for the log time was too far ahead of the clocks to be used.
        after_ignored: counter,
        /// Reads and writes that waited for a key that a prepared transaction held.
        intent_waits: counter,
        /// Repeated writes that this leader answered with the result of their idempotency key.
        idempotency_replays: counter,
        /// Keys that the shards led here have deleted because their TTL ended.
        expired_keys: counter,
        /// Fresh cuts that this node has taken for snapshot reads, watches and Cut requests.
        fresh_cuts: counter,
        /// Log entries proposed only to close a time for a cut or a watch.
        closing_ticks: counter,
    }
}

/// How a transaction was executed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CommitPath {
    OneShard,
    /// On one shard, without a log entry.
    ReadOnly,
    CrossShard,
}

impl CommitPath {
    /// The values of the label `path`, in the order of the variants.
    const LABELS: [&str; 3] = ["one_shard", "read_only", "cross_shard"];
}

/// Metrics of the services.
pub struct ServiceMetrics {
    /// Request counts and latencies by method.
    pub requests: Requests,
    /// What the Monitor service reports. It is not exported.
    pub recent: RecentRequests,
    /// The causes of the load, for the Monitor service. It is not exported either.
    pub sample: RequestSample,
    /// Request counts by keyspace.
    pub keyspaces: KeyspaceRequests,
    /// Metrics without a method label.
    pub calls: CallMetrics,
    /// The failures of background jobs.
    pub jobs: JobFailures,
    /// The requests that a limit has refused.
    pub shed: ShedCounts,
    commits: [Counter; CommitPath::LABELS.len()],
    coordination: Family<[(&'static str, &'static str); 2], Counter>,
}

impl ServiceMetrics {
    /// Registers all metrics.
    #[must_use]
    pub fn register(registry: &mut Registry) -> Self {
        let shed = ShedCounts::register(registry);
        let help = "Transactions executed by this node, by path";
        let commits: Family<_, Counter> =
            registered(registry, "txn_commits", help, Family::default());
        let help = "Failed passes of the background work in the shards led here, by task";
        let jobs: Family<_, Counter> =
            registered(registry, "background_failures", help, Family::default());
        let help = "CRDT requests executed by this node, by the replicas that they need";
        Self {
            coordination: registered(registry, "coordination", help, Family::default()),
            commits: CommitPath::LABELS.map(|path| commits.get_or_create_owned(&[("path", path)])),
            jobs: JobFailures::new(|task| jobs.get_or_create_owned(&[("task", task)])),
            requests: Requests::register(registry),
            recent: RecentRequests::default(),
            sample: RequestSample::default(),
            keyspaces: KeyspaceRequests::register(registry),
            calls: CallMetrics::register(registry),
            shed,
        }
    }

    /// Metrics that are not exported.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn unregistered() -> Self {
        Self::register(&mut Registry::default())
    }

    pub(crate) fn commits(&self, path: CommitPath) -> &Counter {
        &self.commits[path as usize]
    }

    /// Counts a CRDT request under its row of the CALM table.
    pub fn count_coordination(&self, operation: &'static str, coordination: &'static str) {
        let labels = [("operation", operation), ("coordination", coordination)];
        self.coordination.get_or_create(&labels).inc();
    }
}

impl fmt::Debug for ServiceMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServiceMetrics")
    }
}
