//! Progress output: one line per fault, plus a spinner on a terminal.

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

use crate::faults::FaultKind;
use crate::workers::OpCounters;

/// The spinner's refresh interval.
const TICK: Duration = Duration::from_millis(200);

/// A progress display.
#[derive(Clone, Debug)]
pub struct Progress {
    line: ProgressBar,
    begun: Instant,
    quiet: bool,
    /// Narration for the fault kinds that have not occurred yet.
    scenes: Arc<Mutex<Vec<(FaultKind, &'static str)>>>,
}

impl Progress {
    /// Creates a display on standard error.
    #[must_use]
    pub fn new() -> Progress {
        let line = if std::io::stderr().is_terminal() {
            let style = ProgressStyle::with_template("{spinner} {elapsed:>4}  {prefix}  {msg}");
            let style = style.expect("the template has the fields of the crate");
            let line = ProgressBar::new_spinner().with_style(style);
            line.enable_steady_tick(TICK);
            line
        } else {
            ProgressBar::hidden()
        };
        Progress::on(line, false)
    }

    /// Creates a display that prints nothing.
    #[must_use]
    pub fn quiet() -> Progress {
        Progress::on(ProgressBar::hidden(), true)
    }

    fn on(line: ProgressBar, quiet: bool) -> Progress {
        Progress { line, begun: Instant::now(), quiet, scenes: Arc::default() }
    }

    /// Adds narration to print before the first fault of each kind.
    #[must_use]
    pub fn narrated(self, scenes: &[(FaultKind, &'static str)]) -> Progress {
        Progress { scenes: Arc::new(Mutex::new(scenes.to_vec())), ..self }
    }

    /// Announces a fault.
    pub(crate) fn fault(&self, kind: FaultKind) {
        let mut scenes = self.scenes.lock();
        if let Some(at) = scenes.iter().position(|(of, _)| *of == kind) {
            self.say(scenes.remove(at).1);
        }
        self.now(kind.name());
    }

    /// Sets the spinner's message.
    pub fn now(&self, what: impl Into<String>) {
        self.line.set_message(what.into());
    }

    /// Prints a line with the elapsed time.
    pub fn say(&self, what: &str) {
        let text = format!("{:>5.1} s  {what}", self.begun.elapsed().as_secs_f64());
        match (self.quiet, self.line.is_hidden()) {
            (true, _) => {}
            (false, true) => eprintln!("{text}"),
            (false, false) => self.line.println(text),
        }
    }

    /// Shows live operation counts.
    pub fn watch(&self, counter: Arc<OpCounters>) {
        if self.line.is_hidden() {
            return;
        }
        let line = self.line.clone();
        tokio::spawn(async move {
            while !line.is_finished() {
                let tally = counter.now();
                line.set_prefix(format!(
                    "{:>7} answered {:>5} failed {:>4} unknown",
                    tally.answered, tally.failed, tally.unknown
                ));
                tokio::time::sleep(TICK).await;
            }
        });
    }

    /// Removes the spinner.
    pub fn finish(&self) {
        self.line.finish_and_clear();
    }
}

impl Default for Progress {
    fn default() -> Self {
        Progress::new()
    }
}
