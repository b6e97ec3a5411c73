//! Writes a node's output to its log file, and echoes important lines to the terminal.

use std::fs::{File, rename};
use std::io::{self, Write};
use std::path::PathBuf;

use anstyle::AnsiColor::{self, Blue, Cyan, Green, Magenta, Red, Yellow};
use quorate_util::pinned::Shown;

use super::print_line;
use crate::telemetry::has_colour;

/// At this size the file is rotated to `NAME.old`, replacing the previous one.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The log of one node.
#[derive(Debug)]
pub(super) struct NodeLog {
    label: String,
    path: PathBuf,
    /// `None` before the first line, and after a failure.
    file: Option<File>,
    written: u64,
    failed: bool,
    shows_all: bool,
    /// The whole cluster is stopping, so warnings about unreachable peers are expected.
    stopping: bool,
    bytes_max: u64,
}

impl NodeLog {
    /// Creates the log of node `id`. The file is opened on the first write.
    pub(super) fn new(id: u16, path: PathBuf, shows_all: bool) -> Self {
        let label = label(id);
        let bytes_max = FILE_BYTES_MAX;
        Self {
            label,
            path,
            file: None,
            written: 0,
            failed: false,
            shows_all,
            stopping: false,
            bytes_max,
        }
    }

    /// Stops echoing warnings, unless `--logs` is set.
    pub(super) fn begin_shutdown(&mut self) {
        self.stopping = true;
    }

    /// Records one line of output.
    pub(super) fn line(&mut self, line: &str) {
        if let Err(error) = self.append(line)
            && !std::mem::replace(&mut self.failed, true)
        {
            print_line(&format!("cannot write the log {}: {error}", self.path.shown()));
        }
        if self.shows_all || is_important(line, self.stopping) {
            // Non-blocking, so that a stalled terminal cannot hold up the supervisor.
            quorate_node::log::line(&format!("{} {line}", self.label));
        }
    }

    fn append(&mut self, line: &str) -> io::Result<()> {
        let text = format!("{line}\n");
        let length = text.len() as u64;
        if self.file.is_some() && self.written + length > self.bytes_max {
            self.file = None;
            rename(&self.path, self.path.with_extension("log.old"))?;
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let file = File::options().create(true).append(true).open(&self.path)?;
                self.written = file.metadata()?.len();
                self.file.insert(file)
            }
        };
        // A single write, so that `tail -f` sees whole lines.
        file.write_all(text.as_bytes())?;
        self.written += length;
        Ok(())
    }
}

/// Whether a line is echoed without `--logs`: errors, warnings unless the cluster is stopping, and
/// output that is not a log record.
fn is_important(line: &str, stopping: bool) -> bool {
    let mut words = line.split_whitespace();
    let stamp = words.next().unwrap_or_default();
    let is_log_line = stamp.ends_with('Z') && stamp.starts_with(|c: char| c.is_ascii_digit());
    match words.next() {
        Some("INFO" | "DEBUG" | "TRACE") => !is_log_line,
        // It counts lines that are missing from the file, most of which would not be echoed.
        Some("WARN") if line.contains(quorate_process::log::LINES_LEFT_OUT) => false,
        Some("WARN") => !(is_log_line && stopping),
        _ => true,
    }
}

/// The prefix of a node's lines.
fn label(id: u16) -> String {
    /// Colours that are legible on both light and dark backgrounds.
    const COLOURS: [AnsiColor; 6] = [Cyan, Yellow, Magenta, Green, Blue, Red];
    let plain = format!("n{id} |");
    if has_colour(&io::stderr()) {
        let colour = COLOURS[usize::from(id - 1) % COLOURS.len()].on_default();
        format!("{colour}{plain}{colour:#}")
    } else {
        plain
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_log_is_appended_to_and_rotated() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("n1.log");
        let old = home.path().join("n1.log.old");
        let log = || NodeLog { bytes_max: 12, ..NodeLog::new(1, path.clone(), false) };
        let read = |path: &Path| std::fs::read_to_string(path).unwrap();
        let line = |text: &str| format!("2026Z INFO {text}");
        assert_eq!(line("").len(), 11);
        log().line(&line(""));
        let mut log = log();
        log.line("");
        assert_eq!(read(&path), format!("{}\n\n", line("")), "what is there is continued");
        log.line(&line("a"));
        log.line(&line("b"));
        assert_eq!((read(&old), read(&path)), (line("a") + "\n", line("b") + "\n"));
    }

    #[test]
    fn only_important_lines_are_echoed() {
        for line in ["2026-11-26T13:21:06.4Z  WARN a", "2026-11-26T13:21:06.4Z ERROR a", "INFO", ""]
        {
            assert!(is_important(line, false), "{line}");
            assert_eq!(is_important(line, true), !line.contains("WARN"), "{line}");
        }
        for level in ["INFO", "DEBUG", "TRACE"] {
            assert!(!is_important(&format!("2026-11-26T13:21:06.4Z {level} a"), false));
        }
    }
}
