//! The progress bar of `load`, which is shown only on a terminal.

use std::io::{self, IsTerminal as _};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::failure::Failure;
use crate::output::json::Object;
use crate::output::{describe, note};

/// The progress line, if standard error is a terminal.
#[derive(Clone)]
pub struct LoadProgress {
    bar: Option<ProgressBar>,
    started: std::time::Instant,
    /// Failures are printed as JSON.
    pub json: bool,
}

impl LoadProgress {
    /// Starts a progress bar for `size` bytes, or a spinner if the size is unknown.
    pub fn begin(size: Option<u64>, json: bool) -> LoadProgress {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::with_draw_target(size, ProgressDrawTarget::stderr());
            let template = match size {
                Some(_) => "{bar:30} {percent:>3}%  {msg}  {eta} left",
                None => "{spinner} {bytes}  {msg}",
            };
            // The templates are constants that parse; the default is only a fallback.
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style);
            }
            bar
        });
        LoadProgress { bar, started: std::time::Instant::now(), json }
    }

    /// Progress that prints no line.
    #[cfg(test)]
    pub fn silent() -> LoadProgress {
        LoadProgress { bar: None, started: std::time::Instant::now(), json: false }
    }

    /// Sets the position up to which the file was read.
    pub fn at(&self, position: u64) {
        if let Some(bar) = &self.bar {
            bar.set_position(position);
        }
    }

    /// Sets the number of records that were stored.
    pub fn stored(&self, records: u64) {
        if let Some(bar) = &self.bar {
            let rate = records as f64 / self.started.elapsed().as_secs_f64().max(0.001);
            let (records, rate) = (describe::count(records), describe::count(rate as u64));
            bar.set_message(format!("{records} records  {rate}/s"));
        }
    }

    /// Prints the failure of the record at `line` above the progress line.
    pub fn failed(&self, line: u64, failure: &Failure) {
        let message = match self.json {
            true => failure.json_of(Object::new().with("line", line), None).to_string(),
            false => format!("line {line}: {failure}"),
        };
        self.print(&message);
    }

    /// Prints a failure that the records of all `lines` share.
    pub fn all_failed(&self, lines: &mut [u64], failure: &Failure) {
        lines.sort_unstable();
        if self.json || lines.len() == 1 {
            return lines.iter().for_each(|line| self.failed(*line, failure));
        }
        self.print(&format!("lines {}: {failure}", ranges(lines)));
    }

    /// Prints a notice about the file above the progress line.
    pub fn notice(&self, message: &str) {
        match self.json {
            true => self.print(&serde_json::json!({ "message": message }).to_string()),
            false => self.print(message),
        }
    }

    fn print(&self, message: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| note(message)),
            None => note(message),
        }
    }

    /// Removes the line.
    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Formats sorted numbers, joining consecutive ones.
fn ranges(numbers: &[u64]) -> String {
    let runs = numbers.chunk_by(|number, next| number + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn consecutive_lines_form_a_range() {
        assert_eq!(super::ranges(&[1, 2, 3, 5, 7, 8]), "1-3, 5, 7-8");
    }
}
