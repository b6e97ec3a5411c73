//! The time axis that all charts share.

use crate::history::History;
use crate::operation::{NEVER, Operation};

/// The width of the whole run in chart coordinates.
pub(super) const WIDTH: f64 = 100_000.0;

/// The run's duration in nanoseconds, and its display unit.
pub(super) struct Axis {
    pub(super) end: u64,
    pub(super) unit: &'static str,
    unit_ns: u64,
}

/// Rounds up to 1, 2 or 5 times a power of ten.
pub(super) fn nice(least: f64) -> f64 {
    let power = 10_f64.powf(least.log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|step| step * power);
    steps.into_iter().find(|step| *step >= least).unwrap_or(10.0 * power)
}

/// Returns the decimal places needed to distinguish numbers this far apart.
pub(super) fn digits(apart: f64) -> usize {
    (-apart.log10()).ceil().max(0.0) as usize
}

impl Axis {
    pub(super) fn of(history: &History) -> Axis {
        let ends = history.operations.iter().map(|operation| match operation.ended {
            NEVER => operation.begun,
            ended => ended,
        });
        let end = ends.chain(history.faults.iter().map(|fault| fault.at)).max();
        let end = end.unwrap_or_default().max(1);
        let units = [("s", 1_000_000_000), ("ms", 1_000_000), ("µs", 1000)];
        let unit = units.into_iter().find(|(_, ns)| end >= *ns);
        let (unit, unit_ns) = unit.unwrap_or(("ns", 1));
        Axis { end, unit, unit_ns }
    }

    /// Converts a time or duration to chart coordinates, to a ten-millionth of the run.
    pub(super) fn x(&self, time: u64) -> f64 {
        (time as f64 / self.end as f64 * WIDTH * 100.0).round() / 100.0
    }

    /// The length of the run in its unit.
    pub(super) fn length(&self) -> f64 {
        self.end as f64 / self.unit_ns as f64
    }

    /// Returns an operation's completion time, capped at the end of the run.
    pub(super) fn ended(&self, operation: &Operation) -> u64 {
        operation.ended.min(self.end)
    }

    /// Formats a time with a resolution of `apart`.
    pub(super) fn moment(&self, time: u64, apart: u64) -> String {
        let [time, apart] = [time, apart.max(1)].map(|time| time as f64 / self.unit_ns as f64);
        format!("{time:.*} {}", digits(apart), self.unit)
    }

    /// Returns the positions and labels of the ticks.
    pub(super) fn ticks(&self) -> Vec<(f64, String)> {
        // `look` in page.js does the same when zoomed in.
        let length = self.length();
        let step = nice(length / 7.0);
        let times = (0..=(length / step) as usize).map(|number| number as f64 * step);
        let label = |time: f64| format!("{time:.*} {}", digits(step), self.unit);
        times.map(|time| (time / length * WIDTH, label(time))).collect()
    }

    /// Returns which of `parts` equal buckets contains a time.
    pub(super) fn part(&self, time: u64, parts: usize) -> usize {
        let part = u128::from(time) * parts as u128 / u128::from(self.end);
        (part as usize).min(parts - 1)
    }
}
