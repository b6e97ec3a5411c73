//! Metrics of watches.

use quorate_metrics::metrics;

metrics! {
    /// Metrics of watches.
    pub struct WatchMetrics {
        /// Watches that this node serves.
        watches: gauge,
        /// Shards that this node follows for its watches.
        watch_feeds: gauge,
        /// Recent changes that this node keeps in memory for its watches.
        watch_buffer_bytes: gauge,
        /// How long the slowest watch on this node has had unread changes.
        watch_lag_seconds: gauge,
        /// Events sent to watchers.
        watch_events: counter,
        /// Pages of change history read for watches that were behind.
        watch_catch_up_pages: counter,
        /// Pages of change history read from other nodes.
        watch_remote_pages: counter,
        /// Watches that ended because their position was no longer retained.
        watch_compacted: counter,
    }
}
