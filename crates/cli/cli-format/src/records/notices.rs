//! Notices about input that is valid, but may not mean what its author intended.

use super::columns::{Columns, ValueSource};
use super::encoding::escape;
use super::jsonl;
use super::lines::Line;
use crate::records::RecordFormat::{Csv, Jsonl, Tsv};

/// The most ignored fields that are named, apart from those with advice.
const FIELDS_MAX: usize = 8;

/// Collects the notices of one file. Each is given once.
#[derive(Default)]
pub struct Notices {
    /// Notices that have not been printed yet.
    pub pending: Vec<String>,
    /// Whether the file began with a header, which concatenated files repeat.
    pub header_skipped: bool,
    given: Vec<String>,
    /// Whether an escape has been reported, so that later records need no search for one.
    escape_reported: bool,
    /// Whether the first record ended with a lone carriage return.
    first_ended_with_cr: Option<bool>,
    /// The line of the previous record, if that was the first and had no value.
    possible_title: Option<u64>,
}

impl Notices {
    /// Adds a notice about `line`, unless it was given for an earlier one.
    pub fn add(&mut self, line: &Line, notice: &str) {
        if !self.given.iter().any(|given| given == notice) {
            self.given.push(notice.to_owned());
            self.pending.push(format!("line {}: {notice}", line.number));
        }
    }

    fn check_fields(&mut self, line: &Line) {
        for name in jsonl::ignored_fields(&line.text) {
            let advice = match name.as_str() {
                "ttl" => "; to make keys expire, use --ttl or the field expires_at_ms",
                "lease_id" => "; use --lease",
                "if_absent" => "; use --if-absent",
                "op" => "; kvctl batch executes operations",
                _ if self.given.len() < FIELDS_MAX => "",
                _ => continue,
            };
            self.add(line, &format!("the field {} is ignored{advice}", escape(name.as_bytes())));
        }
    }

    /// Checks a record that is about to be stored.
    pub fn check(&mut self, line: &Line, columns: &Columns, key: &[u8], value: &[u8]) {
        let format = columns.dialect.format;
        if format == Jsonl {
            return self.check_fields(line);
        }
        let is_first = self.first_ended_with_cr.is_none();
        let cr = line.ending == b"\r";
        if *self.first_ended_with_cr.get_or_insert(cr) != cr && !line.ending.is_empty() {
            self.add(line, "line ends are mixed; a lone carriage return ends a record too");
        }
        if format == Tsv && line.text.contains(&b'\r') {
            self.add(line, "a carriage return within the line is stored as data");
        }
        // A path such as C:\temp\new cannot be told from a dump of a tab and a line feed.
        if !self.escape_reported && columns.decodes_escape(&line.text) {
            self.escape_reported = true;
            let advice = columns.backslash_advice();
            self.add(line, &format!(r"escapes such as \t and \n are decoded; {advice}"));
        }
        if columns.value == ValueSource::Record {
            return;
        }
        if let Some(title) = self.possible_title.filter(|title| line.number > title + 1) {
            self.pending
                .push(format!("line {title}: stored, but may be a title; see --skip-lines"));
        }
        self.possible_title = (is_first && value.is_empty()).then_some(line.number);
        if self.header_skipped
            && key.eq_ignore_ascii_case(b"key")
            && value.eq_ignore_ascii_case(b"value")
        {
            self.add(
                line,
                "this looks like a header, but is stored: only the first line can be one",
            );
        }
        // Any value of a dump may begin with a space, but a dump has no header.
        if format == Csv && (is_first || self.header_skipped) && value.starts_with(b" ") {
            self.add(line, "spaces after the delimiter are stored as part of the value");
        }
        // Dumps often hold JSON strings as values, but never end a line as spreadsheets do.
        let quoted = |field: &[u8]| matches!(field, [b'"', .., b'"']);
        if format == Tsv && (quoted(key) || (quoted(value) && line.ending.starts_with(b"\r"))) {
            let notice = "quotes are stored as data; to remove them, use --format csv with \
                          --delimiter and --value-field";
            self.add(line, notice);
        }
    }
}
