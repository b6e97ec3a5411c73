//! The `metrics!` macro, which declares and registers a struct of metrics.

use prometheus_client::registry::{Metric, Registry};

/// Registers a metric and returns its handle. The registry adds the full stop at the end of the
/// help text.
pub fn registered<M: Metric + Clone>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    metric: M,
) -> M {
    registry.register(name, help.trim().trim_end_matches('.'), metric.clone());
    metric
}

/// Declares a struct of metrics: a doc comment, which is the help, and `name: kind` for each.
///
/// | Kind | Field type | Meaning |
/// |---|---|---|
/// | `counter` | `Counter` | events since startup; the name gets the suffix `_total` |
/// | `gauge` | `Gauge` | a current value |
/// | `latency` | `Histogram` | durations in seconds, 50 µs to 10 s |
/// | `count` | `Histogram` | counts, 1 to 4,096 |
/// | `bytes` | `Histogram` | sizes in bytes, 256 B to 4 MiB |
///
/// ```
/// quorate_metrics::metrics! {
///     /// Metrics of the cache.
///     pub struct CacheMetrics {
///         /// Number of cache hits.
///         hits: counter,
///         /// Latency of a lookup.
///         lookup_seconds: latency,
///     }
/// }
/// let mut registry = quorate_metrics::prometheus_client::registry::Registry::default();
/// let metrics = CacheMetrics::register(&mut registry);
/// metrics.hits.inc();
/// let mut text = String::new();
/// quorate_metrics::prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
/// assert!(text.contains("# HELP hits Number of cache hits.\n"));
/// assert!(text.contains("hits_total 1\n"));
/// ```
#[macro_export]
macro_rules! metrics {
    (
        $(#[$about:meta])*
        pub struct $name:ident { $($(#[doc = $help:literal])+ $row:ident: $kind:ident,)+ }
    ) => {
        $(#[$about])*
        ///
        /// The fields are handles, which are cheap to clone and need no lookup to update.
        #[derive(Clone, Debug)]
        pub struct $name { $($(#[doc = $help])+ pub $row: $crate::metric_type!($kind),)+ }

        impl $name {
            /// Creates the metrics and adds them to `registry`.
            #[must_use]
            pub fn register(
                registry: &mut $crate::prometheus_client::registry::Registry,
            ) -> Self {
                Self {
                    $($row: $crate::registered(
                        registry,
                        stringify!($row),
                        concat!($($help),+),
                        $crate::metric_new!($kind),
                    ),)+
                }
            }
        }
    };
}

/// Expands to the type for a kind of metric.
#[doc(hidden)]
#[macro_export]
macro_rules! metric_type {
    (counter) => {
        $crate::prometheus_client::metrics::counter::Counter
    };
    (gauge) => {
        $crate::prometheus_client::metrics::gauge::Gauge
    };
    (latency) => {
        $crate::Histogram
    };
    (count) => {
        $crate::Histogram
    };
    (bytes) => {
        $crate::Histogram
    };
}

/// Expands to a new metric of the given kind.
#[doc(hidden)]
#[macro_export]
macro_rules! metric_new {
    (counter) => {
        $crate::prometheus_client::metrics::counter::Counter::default()
    };
    (gauge) => {
        $crate::prometheus_client::metrics::gauge::Gauge::default()
    };
    (latency) => {
        $crate::Histogram::latency()
    };
    (count) => {
        $crate::Histogram::count()
    };
    (bytes) => {
        $crate::Histogram::bytes()
    };
}
