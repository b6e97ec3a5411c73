//! Throughput and latency over time.

use std::fmt::Write as _;
use std::io::{self, Write};

use super::axis::{Axis, WIDTH, digits, nice};
use super::text::{Escaped, duration, number};
use crate::history::History;
use crate::operation::Outcome;

/// The operations that completed in one time bucket.
#[derive(Clone, Default)]
struct Bucket {
    failed: usize,
    unknown: usize,
    /// The sorted latencies of `ok` operations, in nanoseconds.
    answered: Vec<u64>,
}

impl Bucket {
    /// Returns a latency quantile.
    fn quantile(&self, share: f64) -> Option<u64> {
        let last = self.answered.len().checked_sub(1)?;
        Some(self.answered[(last as f64 * share).ceil() as usize])
    }
}

struct Buckets<'a> {
    parts: Vec<Bucket>,
    axis: &'a Axis,
}

impl Buckets<'_> {
    fn of<'a>(history: &History, axis: &'a Axis) -> Buckets<'a> {
        // A bucket needs enough operations for meaningful statistics.
        let count = (history.operations.len() / 20).clamp(10, 240);
        let mut parts = vec![Bucket::default(); count];
        for operation in &history.operations {
            let ended = axis.ended(operation);
            let part = &mut parts[axis.part(ended, count)];
            match operation.outcome {
                Outcome::Ok(_) => part.answered.push(ended - operation.begun),
                Outcome::Fail(_) => part.failed += 1,
                Outcome::Info(_) => part.unknown += 1,
            }
        }
        for part in &mut parts {
            part.answered.sort_unstable();
        }
        Buckets { parts, axis }
    }

    /// Returns the start coordinate of a bucket.
    fn x(&self, part: usize) -> f64 {
        (part as f64 / self.parts.len() as f64 * WIDTH).round()
    }

    /// Converts a bucket's count to a rate per second.
    fn rate(&self, count: usize) -> f64 {
        count as f64 * self.parts.len() as f64 * 1e9 / self.axis.end as f64
    }

    /// Draws a step line from each bucket's height in percent. `None` leaves a gap.
    fn steps(&self, height: impl Fn(&Bucket) -> Option<f64>) -> String {
        let mut path = String::new();
        let mut last = None;
        for (number, part) in self.parts.iter().enumerate() {
            let now = height(part);
            if let Some(height) = now {
                let (begin, end) = (self.x(number), self.x(number + 1));
                let y = 100.0 - height;
                // Writing to a string cannot fail.
                let _ = match last {
                    None => write!(path, "M{begin} {y:.1}H{end}"),
                    Some(_) => write!(path, "V{y:.1}H{end}"),
                };
            }
            last = now;
        }
        path
    }

    /// Draws a bar per bucket between two heights in percent.
    fn bars(&self, height: impl Fn(&Bucket) -> (f64, f64)) -> String {
        let mut path = String::new();
        for (at, part) in self.parts.iter().enumerate() {
            let (low, high) = height(part);
            if high > low {
                let (begin, end) = (self.x(at), self.x(at + 1));
                let (low, high) = (100.0 - low, 100.0 - high);
                let _ = write!(path, "M{begin} {low:.1}V{high:.1}H{end}V{low:.1}z");
            }
        }
        path
    }

    fn tooltip(&self, at: usize) -> String {
        let Bucket { failed, unknown, answered } = &self.parts[at];
        let length = self.axis.end / self.parts.len() as u64;
        let begin = self.axis.moment(length * at as u64, length / 10);
        let end = self.axis.moment(length * (at as u64 + 1), length / 10);
        let rate = number(self.rate(answered.len()).round() as usize);
        let mut tooltip = format!("{begin} to {end}: {rate} answered per second");
        if failed + unknown > 0 {
            let _ = write!(tooltip, ", {} failed, {} unknown", number(*failed), number(*unknown));
        }
        let times = [0.5, 0.99, 1.0].map(|share| self.parts[at].quantile(share).map(duration));
        if let [Some(median), Some(p99), Some(longest)] = times {
            let _ = write!(tooltip, "; median {median}, p99 {p99}, longest {longest}");
        }
        tooltip
    }
}

/// A scale from 0 to a round number.
struct LinearScale {
    top: f64,
    step: f64,
}

impl LinearScale {
    fn to(most: f64, steps: f64) -> LinearScale {
        let step = nice((most / steps).max(1e-9));
        LinearScale { top: (most / step).ceil().max(1.0) * step, step }
    }

    fn height(&self, value: f64) -> f64 {
        value / self.top * 100.0
    }

    fn ticks(&self) -> Vec<(f64, String)> {
        let count = (self.top / self.step).round() as usize;
        let label = |value: f64| match digits(self.step) {
            0 => number(value as usize),
            digits => format!("{value:.digits$}"),
        };
        let values = (0..=count).map(|at| at as f64 * self.step);
        values.map(|value| (self.height(value), label(value))).collect()
    }
}

/// A logarithmic scale, from one power of ten to another.
struct LogScale {
    low: i32,
    high: i32,
}

impl LogScale {
    fn over(values: impl Iterator<Item = u64> + Clone) -> LogScale {
        let power = |value: u64| (value.max(1) as f64).log10();
        let low = values.clone().min().map_or(0, |value| power(value).floor() as i32);
        let high = values.max().map_or(0, |value| power(value).ceil() as i32);
        LogScale { low, high: high.max(low + 1) }
    }

    fn height(&self, value: u64) -> f64 {
        let power = (value.max(1) as f64).log10() - f64::from(self.low);
        power / f64::from(self.high - self.low) * 100.0
    }

    fn ticks(&self) -> Vec<(f64, String)> {
        let values = (self.low..=self.high).map(|power| 10_u64.pow(power as u32));
        values.map(|value| (self.height(value), duration(value))).collect()
    }
}

/// Writes one chart: its title, which may be HTML, its scale, and paths with their classes.
fn chart(
    out: &mut impl Write,
    (class, title): (&str, &str),
    ticks: &[(f64, String)],
    paths: &[(&str, String)],
) -> io::Result<()> {
    write!(out, "<h3>{title}</h3><div class=\"row {class}\"><div class=scale>")?;
    for (height, label) in ticks {
        write!(out, "<span style=\"bottom:{height:.1}%\">{label}</span>")?;
    }
    write!(out, "</div><svg class=t viewBox=\"0 0 {WIDTH} 100\" preserveAspectRatio=none>")?;
    for (height, _) in ticks {
        write!(out, "<path class=grid d=\"M0 {:.1}H{WIDTH}\"/>", 100.0 - height)?;
    }
    for (class, path) in paths.iter().filter(|(_, path)| !path.is_empty()) {
        write!(out, "<path class={class} d=\"{path}\"/>")?;
    }
    writeln!(out, "</svg></div>")
}

/// Writes the charts, with a tooltip for each bucket.
pub(super) fn write_charts(out: &mut impl Write, history: &History, axis: &Axis) -> io::Result<()> {
    let parts = Buckets::of(history, axis);
    let most = |of: fn(&Bucket) -> usize| parts.parts.iter().map(of).max().unwrap_or_default();
    writeln!(out, "<div class=charts>")?;

    let scale = LinearScale::to(parts.rate(most(|part| part.answered.len())), 4.0);
    let height = |count: usize| scale.height(parts.rate(count));
    let answered = parts.bars(|part| (0.0, height(part.answered.len())));
    let title = "<b class=ok>Answered</b> operations per second";
    chart(out, ("tall", title), &scale.ticks(), &[("ok", answered)])?;

    // Errors get their own scale, so that a few among thousands stay visible.
    let most_lost = most(|part| part.failed + part.unknown);
    if most_lost > 0 {
        let scale = LinearScale::to(parts.rate(most_lost), 2.0);
        let height = |count: usize| match count {
            0 => 0.0,
            _ => scale.height(parts.rate(count)).max(5.0),
        };
        let failed = parts.bars(|part| (0.0, height(part.failed)));
        let unknown =
            parts.bars(|part| (height(part.failed), height(part.failed) + height(part.unknown)));
        let title = "<b class=fail>Failed</b> and <b class=info>unknown</b> operations per second";
        let paths = [("fail", failed), ("info", unknown)];
        chart(out, ("low", title), &scale.ticks(), &paths)?;
    }

    let shown =
        parts.parts.iter().flat_map(|part| [part.quantile(0.5), part.quantile(1.0)]).flatten();
    let scale = LogScale::over(shown);
    let line = |share| parts.steps(|part| part.quantile(share).map(|time| scale.height(time)));
    let title = "Latency: <b class=median>median</b>, <b class=p99>p99</b>, \
                 <b class=longest>longest</b>";
    let paths = [("longest", line(1.0)), ("p99", line(0.99)), ("median", line(0.5))];
    chart(out, ("tall", title), &scale.ticks(), &paths)?;

    write!(
        out,
        "<svg class=\"t over\" viewBox=\"0 0 {WIDTH} 1\" preserveAspectRatio=none \
         tabindex=0 role=group \
         aria-label=\"Throughput and latency; the arrow keys go through the run\">"
    )?;
    for at in 0..parts.parts.len() {
        let (begin, end) = (parts.x(at), parts.x(at + 1));
        let (width, tooltip) = (end - begin, Escaped(parts.tooltip(at)));
        write!(out, "<rect x={begin} width={width} height=1 data-w=\"{tooltip}\"/>")?;
    }
    writeln!(out, "</svg></div>")
}
