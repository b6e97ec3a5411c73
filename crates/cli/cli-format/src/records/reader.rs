//! The iterator over the records of a file.

use std::io::BufRead;

use bytes::Bytes;

use super::columns::Columns;
use super::detect::Detector;
use super::lines::Lines;
use super::notices::Notices;
use super::{Layout, Record, RecordError, jsonl};
use crate::records::RecordFormat;

/// An iterator over the records of a file.
pub struct RecordReader<R> {
    lines: Lines<R>,
    layout: Layout,
    columns: Columns,
    notices: Notices,
    started: bool,
}

impl<R: BufRead> RecordReader<R> {
    /// Creates a reader positioned at the start of `input`.
    pub fn new(input: R, layout: Layout) -> Self {
        let (lines, columns) = (Lines::new(input), Columns::new(&layout));
        RecordReader { lines, layout, columns, notices: Notices::default(), started: false }
    }

    /// Takes the notices about the lines read so far, such as that a header was skipped.
    pub fn take_notices(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notices.pending)
    }

    fn next_record(&mut self) -> Result<Option<Record>, RecordError> {
        let Self { lines, layout, columns, notices, started } = self;
        if !std::mem::replace(started, true) {
            Detector { lines, layout, columns, notices }.run()?;
        }
        let Some(line) = lines.next(columns.dialect)? else { return Ok(None) };
        let malformed = RecordError::at(line.number);
        let pair = match columns.dialect.format {
            RecordFormat::Jsonl => jsonl::parse(&line.text),
            RecordFormat::Csv | RecordFormat::Tsv => columns.parse(&line.text),
        };
        let (key, value, expires_at_ms) = pair.map_err(&malformed)?;
        if key.is_empty() {
            return Err(malformed("the key is empty".into()));
        }
        notices.check(&line, columns, &key, &value);
        let key = Bytes::from([&layout.key_prefix[..], &key].concat());
        Ok(Some(Record {
            line: line.number,
            end: line.end,
            key,
            value: value.into(),
            expires_at_ms,
        }))
    }
}

impl<R: BufRead> Iterator for RecordReader<R> {
    type Item = Result<Record, RecordError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}
