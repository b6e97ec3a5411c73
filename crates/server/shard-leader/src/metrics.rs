//! Metrics of transactions, expiry and the change history.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_metrics::{metrics, registered};
use quorate_txn::AbortCause;

type Seconds = Gauge<f64, AtomicU64>;

metrics! {
    /// The counts that have no label.
    pub struct Counts {
        /// Prepared transactions, counted in each shard that this node leads.
        txn_prepared: gauge,
        /// Committed transactions that the shards led here have yet to resolve and forget.
        txn_decisions: gauge,
        /// Requests on this node that wait for a prepared transaction.
        txn_waiters: gauge,
        /// Outcomes of transactions that a shard led here had to ask for.
        txn_recoveries: counter,
        /// Bytes of change history in the shards led here.
        history_bytes: gauge,
        /// Log entries that trimmed the change history of the shards led here.
        history_trims: counter,
        /// Trims that dropped changes before their time, for the size limit or the disk reserve.
        history_early_trims: counter,
        /// Attempts of strict cuts that this node gave up.
        strict_cut_aborts: counter,
        /// Rows that restores and mirrors have written to the shards led here.
        imported_rows: counter,
        /// Encoded bytes of those imported rows.
        imported_bytes: counter,
    }
}

/// Metrics of transactions, expiry and the change history.
#[derive(Debug)]
pub struct DataMetrics {
    pub(crate) counts: Counts,
    pub(crate) oldest_intent: Seconds,
    pub(crate) resolved_lag: Seconds,
    pub(crate) time_ahead: Seconds,
    pub(crate) expiry_lag: Seconds,
    pub(crate) history_oldest: Seconds,
    aborts: Family<[(&'static str, &'static str); 1], Counter>,
}

impl DataMetrics {
    /// Registers all metrics.
    #[must_use]
    pub fn register(r: &mut Registry) -> Self {
        let oldest = "Age of the oldest intent in the shards led here";
        let resolved = "Largest gap between log time and resolved time in the shards led here";
        let ahead = "How far the log time of a shard led here is beyond what other shards follow";
        let expiry = "How long the most overdue key in the shards led here is past its deadline";
        let history = "Age of the oldest change that the shards led here retain";
        let aborts = "Attempts of transactions across shards that this node aborted, by cause";
        let metrics = Self {
            counts: Counts::register(r),
            oldest_intent: registered(r, "txn_oldest_intent_seconds", oldest, Gauge::default()),
            resolved_lag: registered(r, "resolved_time_lag_seconds", resolved, Gauge::default()),
            time_ahead: registered(r, "log_time_ahead_seconds", ahead, Gauge::default()),
            expiry_lag: registered(r, "expiry_lag_seconds", expiry, Gauge::default()),
            history_oldest: registered(r, "history_oldest_seconds", history, Gauge::default()),
            aborts: registered(r, "txn_aborts", aborts, Family::default()),
        };
        // Export zeros, or `rate()` would miss the first increment of a series.
        for cause in AbortCause::ALL {
            metrics.aborts(cause);
        }
        metrics
    }

    pub(crate) fn aborts(&self, cause: AbortCause) -> Counter {
        self.aborts.get_or_create_owned(&[("cause", cause.name())])
    }
}
