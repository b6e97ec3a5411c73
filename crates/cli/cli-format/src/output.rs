//! The output of `kvctl`: data on standard output, everything else on standard error.
//!
//! [`Output`] prints responses as text, tables or JSON. [`view`] combines the reports of the nodes
//! into one view of the cluster. Nothing here sends a request.

use std::io::{self, BufWriter, IsTerminal as _, Write};

use serde_json::Value;

use crate::output::format::{Encodings, Format};
use crate::output::table::{Align, Column, Severity, Table};
use crate::records::encoding;

mod auth;
#[cfg(any(test, debug_assertions))]
mod captured;
pub mod cluster;
pub mod crdt;
pub mod describe;
pub mod duration;
pub mod format;
pub mod history;
pub mod json;
mod keyspaces;
pub mod leases;
pub mod message;
pub mod moves;
mod recovery;
mod settings;
pub mod table;
mod top;
mod transactions;
pub mod waiting;
pub mod wire;

pub use quorate_placement::view;

/// Standard output, for the data of a command only.
pub struct Output {
    writer: Box<dyn Write + Send>,
    /// Whether standard output is a terminal.
    pub terminal: bool,
    /// Whether colours may be used: on a terminal without NO_COLOR.
    pub color: bool,
    format: Option<Format>,
    /// Buffered rows of a table, whose column widths depend on all of them.
    entries: Option<Entries>,
    /// The column widths of a table that is printed row by row; empty before its first row.
    widths: Vec<usize>,
}

/// The rows of a table with a key and one more column.
struct Entries {
    heading: &'static str,
    table: Table,
    rows: usize,
}

const BUFFER_BYTES: usize = 64 << 10;

/// Maximum number of rows of one table; further rows start a new one.
const ENTRIES_MAX: usize = 1_000;

/// A longer cell of a stream does not widen the rows after it.
const STREAM_WIDTH_MAX: usize = 40;

/// Discards what is written after the reader has closed the pipe.
struct Discarding(io::Stdout);

impl Write for Discarding {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(bytes.len()),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }
}

impl Output {
    /// Creates an output that writes to standard output.
    pub fn stdout(format: Option<Format>) -> Output {
        let terminal = io::stdout().is_terminal();
        Output {
            writer: Box::new(BufWriter::with_capacity(BUFFER_BYTES, io::stdout())),
            terminal,
            color: terminal && color_wanted(),
            format,
            entries: None,
            widths: Vec::new(),
        }
    }

    /// Like [`Self::stdout`], for a command that must finish even if nobody reads its output.
    pub fn optional_stdout(format: Option<Format>) -> Output {
        let writer = Box::new(BufWriter::with_capacity(BUFFER_BYTES, Discarding(io::stdout())));
        Output { writer, ..Output::stdout(format) }
    }

    /// Returns the `--output` format, or `default` if none was given.
    pub fn format_or(&self, default: Format) -> Format {
        self.format.unwrap_or(default)
    }

    /// Writes exactly these bytes.
    pub fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes)
    }

    /// Writes a line of text.
    pub fn line(&mut self, line: impl AsRef<str>) -> io::Result<()> {
        self.writer.write_all(line.as_ref().as_bytes())?;
        self.writer.write_all(b"\n")
    }

    /// Writes a line of fields, separated by tabs; they must not contain tabs or line endings.
    pub fn fields(&mut self, fields: &[&str]) -> io::Result<()> {
        self.line(fields.join("\t"))
    }

    /// Writes a key and one cell, as a table row under `heading` or as a TSV line. Neither may
    /// contain tabs or newlines.
    pub fn entry(&mut self, heading: &'static str, key: &str, cell: &str) -> io::Result<()> {
        if self.format != Some(Format::Table) {
            return self.fields(&[key, cell]);
        }
        let fits = |entries: &mut Entries| entries.heading == heading && entries.rows < ENTRIES_MAX;
        if !self.entries.as_mut().is_some_and(fits) {
            self.end_table()?;
        }
        let entries = self.entries.get_or_insert_with(|| Entries {
            heading,
            table: Table::new(&[Column("KEY", Align::Left), Column(heading, Align::Left)]),
            rows: 0,
        });
        entries.table.row(Severity::Plain, vec![key.to_owned(), cell.to_owned()]);
        entries.rows += 1;
        Ok(())
    }

    /// Prints a key and its value as a TSV line or a table row.
    pub fn pair(&mut self, key: &[u8], value: &[u8], encodings: &Encodings) -> io::Result<()> {
        self.entry(
            "VALUE",
            &encodings.key_encoding.field(key),
            &encodings.value_encoding.field(value),
        )
    }

    /// Prints a value exactly, and adds a newline only on a terminal.
    pub fn bare_value(&mut self, value: &[u8], encodings: &Encodings) -> io::Result<()> {
        self.bytes(&encodings.value_encoding.encode(value))?;
        if self.terminal { self.bytes(b"\n") } else { Ok(()) }
    }

    /// Prints a TSV line, or the next row of a table that has no end. Its columns widen as needed.
    pub fn stream_row(&mut self, headings: &[&str], cells: &[String]) -> io::Result<()> {
        if self.format != Some(Format::Table) {
            return self.line(cells.join("\t"));
        }
        let is_first = self.widths.is_empty();
        if is_first {
            self.widths = headings.iter().map(|heading| heading.len()).collect();
        }
        for (width, cell) in self.widths.iter_mut().zip(cells) {
            *width = cell.chars().count().min(STREAM_WIDTH_MAX).max(*width);
        }
        if is_first {
            self.padded_line(headings)?;
        }
        self.padded_line(cells)
    }

    fn padded_line(&mut self, cells: &[impl AsRef<str>]) -> io::Result<()> {
        let cells = cells.iter().map(AsRef::as_ref).zip(self.widths.iter().copied());
        let padded = Vec::from_iter(cells.map(|(cell, width)| format!("{cell:<width$}")));
        self.line(padded.join("  ").trim_end())
    }

    /// Prints a value exactly, followed by a newline.
    fn value_line(&mut self, value: &[u8], encodings: &Encodings) -> io::Result<()> {
        self.bytes(&encodings.value_encoding.encode(value))?;
        self.bytes(b"\n")
    }

    /// Prints the buffered rows.
    fn end_table(&mut self) -> io::Result<()> {
        match self.entries.take() {
            Some(entries) => self.table(&entries.table),
            None => Ok(()),
        }
    }

    /// Writes a line with one JSON object.
    pub fn json(&mut self, value: &Value) -> io::Result<()> {
        if self.terminal {
            return self.line(crate::output::encoding::escape_json_controls(&value.to_string()));
        }
        serde_json::to_writer(&mut self.writer, value)?;
        self.writer.write_all(b"\n")
    }

    /// Writes everything that is buffered.
    pub fn flush(&mut self) -> io::Result<()> {
        self.end_table()?;
        self.writer.flush()
    }

    /// Returns the underlying writer.
    pub fn writer(&mut self) -> &mut (dyn Write + Send) {
        &mut *self.writer
    }
}

/// Writes a line to standard error. A closed standard error is not a failure.
pub fn note(line: impl AsRef<str>) {
    let _ = writeln!(io::stderr(), "{}", line.as_ref());
}

/// Writes a message to standard error. With `-o json` it is wrapped in an object, so that every
/// line of standard error is JSON.
pub fn remark(format: Option<Format>, message: &str) {
    match format {
        Some(Format::Json) => note(serde_json::json!({ "message": message }).to_string()),
        _ => note(message),
    }
}

/// Returns whether the environment allows colours (<https://no-color.org>).
pub fn color_wanted() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}
