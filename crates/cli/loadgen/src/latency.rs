//! Latency histograms and their percentiles.

use std::time::Duration;

use hdrhistogram::Histogram;

/// The largest latency that the histogram resolves: one minute.
const MICROS_MAX: u64 = 60_000_000;

/// A latency histogram in microseconds, with three significant digits.
///
/// Each worker has its own, to avoid contention. They are merged at the end.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        // The bounds are constants that the constructor accepts: 1 ≤ low, 2·low ≤ high, digits ≤ 5.
        #[allow(clippy::expect_used)]
        let histogram = Histogram::new_with_bounds(1, MICROS_MAX, 3).expect("constant bounds");
        Latencies(histogram)
    }
}

impl Latencies {
    /// Records one operation.
    pub fn record(&mut self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(MICROS_MAX);
        self.0.saturating_record(micros.max(1));
    }

    /// Adds the samples of `other`.
    pub fn merge(&mut self, other: &Latencies) {
        // Cannot fail, because both histograms have the same bounds.
        self.0.add(&other.0).unwrap_or_else(|error| panic!("cannot merge histograms: {error}"));
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the mean, percentiles and maximum.
    pub fn summary(&self) -> LatencySummary {
        let at = |quantile| Duration::from_micros(self.0.value_at_quantile(quantile));
        LatencySummary {
            mean: Duration::from_nanos((self.0.mean() * 1e3) as u64),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: Duration::from_micros(self.0.max()),
        }
    }
}

/// Summary of the latencies of one kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatencySummary {
    /// The arithmetic mean.
    pub mean: Duration,
    /// The median.
    pub p50: Duration,
    /// The 90th percentile.
    pub p90: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The 99.9th percentile.
    pub p999: Duration,
    /// The maximum.
    pub max: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_two_workers_together() {
        let (mut one, mut other) = (Latencies::default(), Latencies::default());
        for millis in 1..=500 {
            one.record(Duration::from_millis(millis));
            other.record(Duration::from_millis(500 + millis));
        }
        one.merge(&other);
        assert_eq!(one.count(), 1_000);
        let summary = one.summary();
        let near = |actual: Duration, millis: u128| {
            let difference = actual.as_micros().abs_diff(millis * 1_000);
            assert!(difference <= millis * 2, "{actual:?} is not {millis} ms");
        };
        near(summary.mean, 500);
        near(summary.p50, 500);
        near(summary.p90, 900);
        near(summary.p99, 990);
        near(summary.p999, 999);
        near(summary.max, 1_000);
    }

    #[test]
    fn out_of_range_latencies_are_clamped() {
        let mut latencies = Latencies::default();
        latencies.record(Duration::ZERO);
        latencies.record(Duration::from_secs(3_600));
        assert_eq!(latencies.count(), 2);
        let max = latencies.summary().max;
        assert!(max >= Duration::from_secs(60) && max < Duration::from_secs(61), "{max:?}");
    }
}
