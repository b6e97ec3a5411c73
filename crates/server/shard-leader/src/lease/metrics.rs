//! Metrics of leases and locks.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_metrics::{metrics, registered};

metrics! {
    /// The counts.
    pub struct Counts {
        /// Leases in the shards led here.
        leases: gauge,
        /// Leases that the shards led here have granted.
        leases_granted: counter,
        /// Renewals of leases in the shards led here.
        lease_renewals: counter,
        /// Leases that ended in the shards led here because they were not renewed.
        leases_expired: counter,
        /// Leases that were revoked in the shards led here.
        leases_revoked: counter,
        /// Locks that were taken in the shards led here.
        locks_acquired: counter,
        /// Requests that wait for a lock in the shards led here.
        lock_waiters: gauge,
    }
}

/// Metrics of leases and locks.
#[derive(Debug)]
pub struct LeaseMetrics {
    pub(crate) counts: Counts,
    pub(crate) expiry_lag: Gauge<f64, AtomicU64>,
}

impl LeaseMetrics {
    /// Registers all metrics.
    #[must_use]
    pub fn register(r: &mut Registry) -> Self {
        let lag = "How long the most overdue lease in the shards led here is past its deadline";
        Self {
            counts: Counts::register(r),
            expiry_lag: registered(r, "lease_expiry_lag_seconds", lag, Gauge::default()),
        }
    }
}
