//! The file formats that `kvctl load` reads and `kvctl dump` writes. The modules [`batch`] and
//! [`txn`] parse the input of those commands, and [`auth`] is the file of users and roles.
//!
//! A file contains either *pairs*, which encode arbitrary keys and values, or *records* from other
//! programs. In a record, one field is the key, and the value is another field or the whole text.
//! The reader tracks line numbers for error messages.

use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use clap::ValueEnum;

use crate::records::encoding::{escape, from_base64, to_base64};

pub mod auth;
pub mod batch;
mod bom;
mod columns;
mod csv_text;
mod detect;
pub mod encoding;
mod jsonl;
mod lines;
mod notices;
mod reader;
pub mod ttl;
pub mod txn;

pub use reader::RecordReader;

/// The start of the third TSV or CSV field, which only a key that expires has.
const DEADLINE_PREFIX: &str = "expires_at_ms=";

/// File formats of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RecordFormat {
    /// One record per line, fields separated by tabs
    Tsv,
    /// Comma-separated values, quoted as in RFC 4180
    Csv,
    /// One JSON object per line
    Jsonl,
}

impl RecordFormat {
    /// Infers the format from a file extension, defaulting to TSV.
    pub fn from_path(path: &Path) -> RecordFormat {
        match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
            Some("csv") => RecordFormat::Csv,
            Some("jsonl" | "ndjson" | "json") => RecordFormat::Jsonl,
            _ => RecordFormat::Tsv,
        }
    }
}

/// One record of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Record {
    /// The line it begins on, counting from 1.
    pub line: u64,
    /// The byte offset of the record's end, for progress reporting.
    pub end: u64,
    /// The key, with its prefix.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When the key expires, in Unix milliseconds; 0 = never.
    pub expires_at_ms: u64,
}

/// Why a record could not be read.
#[derive(Debug)]
pub enum RecordError {
    /// The text is not a record.
    Malformed {
        /// The line the record begins on, counting from 1.
        line: u64,
        /// The error message, to be printed after "line N: ".
        message: String,
    },
    /// The file could not be read.
    Io(io::Error),
}

impl RecordError {
    /// Returns a function that wraps a message in an error for `line`.
    fn at(line: u64) -> impl Fn(String) -> RecordError {
        move |message| RecordError::Malformed { line, message }
    }
}

/// Format of a file, and how its records become keys and values.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The format of the file.
    pub format: RecordFormat,
    /// The field delimiter, or `None` for the format's default.
    pub delimiter: Option<u8>,
    /// The number of the key field, counting from 1.
    pub key_field: Option<usize>,
    /// The prefix to put before each key.
    pub key_prefix: Bytes,
    /// The number of the value field, counting from 1.
    pub value_field: Option<usize>,
    /// The number of lines to ignore at the beginning, including blank ones.
    pub skip_lines: u64,
    /// Whether the first line is a header; `None` detects it.
    pub header: Option<bool>,
    /// Whether earlier releases dumped TSV to a file of this name, which now implies `format`.
    pub may_be_tsv_dump: bool,
    /// Whether a dump can have several records for one key, as that of a CRDT keyspace does.
    pub repeats_keys: bool,
}

impl Layout {
    /// Returns the layout of a file that is loaded without flags.
    pub fn pairs(format: RecordFormat) -> Self {
        Layout {
            format,
            delimiter: None,
            key_field: None,
            key_prefix: Bytes::new(),
            value_field: None,
            skip_lines: 0,
            header: None,
            may_be_tsv_dump: false,
            repeats_keys: false,
        }
    }

    /// Returns whether no flag selects fields, so that each record is a key and a value.
    pub fn has_pairs(&self) -> bool {
        self.delimiter.is_none() && self.key_field.is_none() && self.value_field.is_none()
    }
}

/// Writes one pair in a form that [`RecordReader`] reads back to the same bytes.
pub fn write_pair(
    output: &mut impl Write,
    format: RecordFormat,
    key: &[u8],
    value: &[u8],
) -> io::Result<()> {
    match format {
        RecordFormat::Tsv => writeln!(output, "{}\t{}", escape(key), escape(value)),
        RecordFormat::Csv => csv_text::write(output, &[key, value]),
        RecordFormat::Jsonl => jsonl::write(output, key, value, None),
    }
}

/// Like [`write_pair`], but adds the key's deadline unless it is 0.
pub fn write_record(
    output: &mut impl Write,
    format: RecordFormat,
    key: &[u8],
    value: &[u8],
    expires_at_ms: u64,
) -> io::Result<()> {
    if expires_at_ms == 0 {
        return write_pair(output, format, key, value);
    }
    let deadline = format!("{DEADLINE_PREFIX}{expires_at_ms}");
    match format {
        RecordFormat::Tsv => writeln!(output, "{}\t{}\t{deadline}", escape(key), escape(value)),
        RecordFormat::Csv => csv_text::write(output, &[key, value, deadline.as_bytes()]),
        RecordFormat::Jsonl => jsonl::write(output, key, value, Some(expires_at_ms)),
    }
}

#[cfg(test)]
mod corpus;
#[cfg(test)]
mod tests;
