//! Process clocks: a monotonic clock that includes suspend, for Raft, and the wall clock, for entry
//! timestamps.

pub mod offsets;

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_raft::Ticks;

/// Nanoseconds of one tick (10 ms).
const NANOS_PER_TICK: u64 = 10_000_000;
/// One tick of the core's clock.
pub(crate) const TICK: Duration = Duration::from_nanos(NANOS_PER_TICK);

/// The source of time. It is a value so that dependencies on time are explicit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock;

/// A reading of both clocks at one point in time, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// The wall clock, as [`Clock::unix_millis`].
    pub wall_ms: u64,
    /// The time since boot. It cannot be set, so it is safe for measuring intervals.
    pub boot_ms: u64,
}

impl Clock {
    /// Reads both clocks.
    #[must_use]
    pub fn moment(self) -> Moment {
        Moment { wall_ms: self.unix_millis(), boot_ms: self.boot_nanos() / 1_000_000 }
    }

    /// Returns the monotonic time since boot, including suspend, in 10 ms ticks. Readings are not
    /// comparable across reboots.
    #[must_use]
    pub fn now(self) -> Ticks {
        Ticks(self.boot_nanos() / NANOS_PER_TICK)
    }

    fn boot_nanos(self) -> u64 {
        quorate_util::platform::uptime().as_nanos() as u64
    }

    /// The wall clock in Unix milliseconds; 0 for a clock that shows a time before 1970.
    #[must_use]
    pub fn unix_millis(self) -> u64 {
        let shown = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
        INJECTED_SKEW.get().map_or(shown, |skew| {
            shown.saturating_add_signed(skew.at(self.boot_nanos() / 1_000_000))
        })
    }
}

/// A wall-clock error injected by tests.
#[derive(Debug)]
struct InjectedSkew {
    by_ms: i64,
    drift_ppm: i64,
    /// The time since boot at which the drift began.
    since_boot_ms: u64,
}

impl InjectedSkew {
    /// Returns the offset in milliseconds at the given time since boot.
    fn at(&self, boot_ms: u64) -> i64 {
        let passed = i64::try_from(boot_ms.saturating_sub(self.since_boot_ms)).unwrap_or(i64::MAX);
        self.by_ms.saturating_add(passed.saturating_mul(self.drift_ppm) / 1_000_000)
    }
}

static INJECTED_SKEW: OnceLock<InjectedSkew> = OnceLock::new();

/// Skews this process's wall clock by `by_ms` and makes it drift by `drift_ppm`, so that system
/// tests can run nodes with different clocks on one machine. Only the first call has an effect. The
/// monotonic clock is unaffected.
pub fn inject_wall_clock_skew(by_ms: i64, drift_ppm: i64) {
    let since_boot_ms = Clock.moment().boot_ms;
    INJECTED_SKEW.get_or_init(|| InjectedSkew { by_ms, drift_ppm, since_boot_ms });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn ticks_are_hundredths_of_the_uptime_of_the_machine() {
        // /proc/uptime is the kernel's own rendering of the same clock, in hundredths of a second.
        let uptime = || {
            let text = std::fs::read_to_string("/proc/uptime").unwrap();
            let seconds: f64 = text.split(' ').next().unwrap().parse().unwrap();
            (seconds * 100.0).round() as u64
        };
        let (before, Ticks(now), after) = (uptime(), Clock.now(), uptime());
        assert!(before <= now && now <= after + 1, "{before} {now} {after}");
    }

    #[test]
    fn the_wall_clock_is_in_milliseconds() {
        // Between 2020 and 2100: a factor of a thousand either way is far outside.
        assert!((1_577_836_800_000..4_102_444_800_000).contains(&Clock.unix_millis()));
    }

    #[test]
    fn a_clock_that_drifts_gains_with_time() {
        let skew = InjectedSkew { by_ms: -3_000, drift_ppm: 100_000, since_boot_ms: 5_000 };
        assert_eq!(
            [5_000, 15_000, 65_000].map(|boot_ms| skew.at(boot_ms)),
            [-3_000, -2_000, 3_000]
        );
    }
}
