//! Metrics of CRDT replication.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_metrics::{metrics, registered};

metrics! {
    /// The metrics with integer values.
    pub struct Counts {
        /// Memory that the journals of CRDT shards use.
        journal_bytes: gauge,
        /// The value of --journal-bytes.
        journal_limit_bytes: gauge,
        /// Updates in this node's journals that are not settled.
        journal_unsettled: gauge,
        /// Updates that were rejected with JOURNAL_FULL.
        journal_full: counter,
        /// Journals that are being handed over, because their replica left or they are damaged.
        journal_handovers: gauge,
        /// Requests that this node sent to deliver or compare CRDT updates.
        journal_exchanges: counter,
        /// CRDT updates that this node settled as a leader.
        settled_updates: counter,
        /// Unretired origins in the version vectors of the CRDT shards led here.
        crdt_origins: gauge,
        /// Settled updates that spent more escrow rights than they had, in the shards led here.
        escrow_overspends: gauge,
    }
}

/// Metrics of CRDT replication.
#[derive(Debug)]
pub struct EventualMetrics {
    pub(crate) counts: Counts,
    pub(crate) oldest_unsettled: Gauge<f64, AtomicU64>,
}

impl EventualMetrics {
    /// Registers all metrics.
    #[must_use]
    pub fn register(r: &mut Registry) -> Self {
        let oldest = "How long this process has held its oldest update that is not settled";
        Self {
            counts: Counts::register(r),
            oldest_unsettled: registered(r, "journal_oldest_seconds", oldest, Gauge::default()),
        }
    }
}
