//! Metrics of the etcd API. Its requests are counted with all others, by method.

use quorate_metrics::metrics;

metrics! {
    /// Metrics of the etcd listeners.
    pub struct EtcdMetrics {
        /// Watchers on the etcd listeners of this node.
        etcd_watchers: gauge,
        /// Events sent to those watchers.
        etcd_watch_events: counter,
        /// Watchers that ended because their next revision was compacted.
        etcd_watchers_compacted: counter,
    }
}
