//! The progress of a backup, verification or restore: a bar on a terminal, and otherwise
//! occasional lines.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use quorate_backup::Observer;
use quorate_client::escape::controls;

use crate::cli::Format;
use crate::duration::format_rounded;
use crate::output::{describe, remark};

const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Shows progress and notices on standard error.
pub struct Progress {
    format: Option<Format>,
    copy: Mutex<Option<Meter>>,
}

/// The progress of one copy. The bar disappears when it is dropped.
struct Meter {
    bar: ProgressBar,
    rows: u64,
    printed: Instant,
}

impl Progress {
    pub fn new(format: Option<Format>) -> Progress {
        Progress { format, copy: Mutex::default() }
    }

    /// Sets the bytes that have been processed, and their total.
    pub fn set(&self, done: u64, total: u64) {
        if self.copy().is_none() {
            self.begin(Some(total));
        }
        if let Some(Meter { bar, .. }) = &*self.copy() {
            bar.set_length(total);
            bar.set_position(done);
        }
        self.advance(0, 0);
    }

    /// Hides the bar while `print` runs.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        match &*self.copy() {
            Some(copy) => copy.bar.suspend(print),
            None => print(),
        }
    }

    /// Removes the bar.
    pub fn end(&self) {
        *self.copy() = None;
    }

    fn copy(&self) -> MutexGuard<'_, Option<Meter>> {
        self.copy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Progress {
    fn begin(&self, bytes: Option<u64>) {
        let (bar, template) = match bytes.filter(|bytes| *bytes > 0) {
            Some(bytes) => (ProgressBar::new(bytes), "{bar:20} {wide_msg}"),
            None => (ProgressBar::no_length(), "{spinner} {wide_msg}"),
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        *self.copy() = Some(Meter { bar, rows: 0, printed: Instant::now() });
    }

    fn advance(&self, more_rows: u64, bytes: u64) {
        let Some(Meter { bar, rows, printed }) = &mut *self.copy() else { return };
        *rows += more_rows;
        bar.inc(bytes);
        let line = status(*rows, bar.position(), bar.length(), bar.elapsed());
        if !bar.is_hidden() {
            bar.set_message(line);
        } else if printed.elapsed() >= LINE_INTERVAL {
            *printed = Instant::now();
            remark(self.format, &line);
        }
    }

    fn notice(&self, message: &str) {
        self.suspend(|| remark(self.format, &controls(message.to_owned())));
    }
}

/// Formats bytes per second.
pub fn rate(bytes: u64, took: Duration) -> String {
    format!("{}/s", describe::bytes((bytes as f64 / took.as_secs_f64().max(0.001)) as u64))
}

fn status(rows: u64, done: u64, total: Option<u64>, elapsed: Duration) -> String {
    let mut parts = Vec::from_iter((rows > 0).then(|| describe::plural(rows, "row")));
    parts.extend([describe::bytes(done), rate(done, elapsed)]);
    // The total is an estimate, which writes during a backup can exceed.
    if let Some(total) = total.filter(|total| (1..=*total).contains(&done)) {
        let share = done as f64 / total as f64;
        let left = (elapsed.as_secs_f64() * (1.0 / share - 1.0)).ceil() as u64;
        parts.insert(0, format!("{}%", (share * 100.0) as u64));
        parts.push(format!("{} left", format_rounded(Duration::from_secs(left))));
    }
    parts.join("  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_needs_a_plausible_total() {
        let line = |total| status(7, 4_096, total, Duration::from_secs(2));
        assert_eq!(line(Some(16_384)), "25%  7 rows  4.0 KiB  2.0 KiB/s  6 s left");
        assert_eq!(line(None), "7 rows  4.0 KiB  2.0 KiB/s");
        assert_eq!(line(Some(100)), line(None));
    }
}
