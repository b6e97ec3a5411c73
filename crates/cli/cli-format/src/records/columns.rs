//! Extracts the key and value from the fields of a CSV or TSV record.

use super::lines::Dialect;
use super::{DEADLINE_PREFIX, Layout, csv_text};
use crate::records::RecordFormat;
use crate::records::encoding::{escape, unescape};

/// Delimiters that spreadsheets and databases export.
pub const DELIMITERS: [u8; 4] = *b";\t,|";

/// Returns the fields of a record, unquoted but not unescaped.
pub fn fields(text: &[u8], dialect: Dialect) -> Result<Vec<Vec<u8>>, String> {
    match dialect.format {
        RecordFormat::Csv => csv_text::fields(text, dialect.delimiter),
        _ => Ok(text.split(|byte| *byte == dialect.delimiter).map(<[u8]>::to_vec).collect()),
    }
}

/// The part of a record that becomes the value.
#[derive(Clone, Copy, PartialEq)]
pub enum ValueSource {
    /// The second of two fields.
    Second,
    /// The field at this index.
    Field(usize),
    /// The whole text.
    Record,
}

/// The positions of the key and value within a file's records.
pub struct Columns {
    pub dialect: Dialect,
    /// Index of the key field.
    pub key: usize,
    pub value: ValueSource,
    /// Number of fields of the header, or else of the first record.
    pub width: Option<usize>,
    /// Whether fields of TSV have backslash escapes.
    escaped: bool,
}

impl Columns {
    /// Returns the columns that the flags select.
    pub fn new(layout: &Layout) -> Self {
        let mut dialect = Dialect::of(layout.format);
        dialect.delimiter = layout.delimiter.unwrap_or(dialect.delimiter);
        let value = match layout.value_field {
            Some(number) => ValueSource::Field(number - 1),
            None if layout.has_pairs() => ValueSource::Second,
            None => ValueSource::Record,
        };
        let key = layout.key_field.unwrap_or(1) - 1;
        Columns { dialect, key, value, width: None, escaped: layout.has_pairs() }
    }

    /// Parses one record into key, value and deadline. The error continues after "line N: ".
    pub fn parse(&mut self, text: &[u8]) -> Result<(Vec<u8>, Vec<u8>, u64), String> {
        self.check_quotes(text)?;
        let mut fields = fields(text, self.dialect)?;
        let width = *self.width.get_or_insert(fields.len());
        let deadline = self.take_deadline(&mut fields).unwrap_or(0);
        let count = fields.len();
        let has_data_after = |index| fields.iter().skip(index).any(|field| !field.is_empty());
        let field = |name: &str, index: usize| match fields.get(index) {
            Some(field) if self.has_escapes() => unescape(field)
                .map_err(|error| format!("the {name} {error}; {}", self.backslash_advice())),
            Some(field) => Ok(field.clone()),
            None => {
                let plural = if count == 1 { "" } else { "s" };
                Err(format!("the record has {count} field{plural}; expected a field {}", index + 1))
            }
        };
        let value = match self.value {
            ValueSource::Record => text.to_vec(),
            // Spreadsheets pad all rows to the same width.
            ValueSource::Second if (2..=width).contains(&count) && !has_data_after(2) => {
                field("value", 1)?
            }
            ValueSource::Second => return Err(self.not_a_pair(text, count)),
            ValueSource::Field(_) if has_data_after(width) => {
                return Err(format!(
                    "the record has {count} fields, but the first has {width}; a field that \
                     contains the delimiter needs quotes and --format csv"
                ));
            }
            ValueSource::Field(index) => field("value", index)?,
        };
        Ok((field("key", self.key)?, value, deadline))
    }

    fn has_escapes(&self) -> bool {
        self.escaped && self.dialect.format == RecordFormat::Tsv
    }

    /// Returns whether [`Self::parse`] decodes an escape in the key or value of this record.
    pub fn decodes_escape(&self, text: &[u8]) -> bool {
        let is_stored = |index| index == self.key || index == self.value_index();
        let mut fields = text.split(|byte| *byte == self.dialect.delimiter).enumerate();
        self.has_escapes() && fields.any(|(at, field)| is_stored(at) && field.contains(&b'\\'))
    }

    /// Names the flags that read the same columns without escapes.
    pub fn backslash_advice(&self) -> String {
        let (key, value) = (self.key + 1, self.value_index() + 1);
        let key_flag = if key == 1 { String::new() } else { format!("--key-field {key} ") };
        format!("if the file is not a dump, {key_flag}--value-field {value} keeps its backslashes")
    }

    /// Returns the index of a pair's value.
    fn value_index(&self) -> usize {
        match self.value {
            ValueSource::Field(index) => index,
            ValueSource::Second | ValueSource::Record => 1,
        }
    }

    /// Removes and returns the deadline that follows a pair, if there is one.
    fn take_deadline(&self, fields: &mut Vec<Vec<u8>>) -> Option<u64> {
        let is_pair = matches!(self.value, ValueSource::Second | ValueSource::Field(1));
        let field = fields.get(2).filter(|_| is_pair && self.key == 0)?;
        let deadline = str::from_utf8(field).ok()?.strip_prefix(DEADLINE_PREFIX)?.parse().ok()?;
        fields.remove(2);
        Some(deadline)
    }

    /// Rejects stray quotes, which the parser would drop or which have merged several lines.
    fn check_quotes(&self, text: &[u8]) -> Result<(), String> {
        if self.dialect.format == RecordFormat::Csv
            && (self.value != ValueSource::Record || text.contains(&b'\n') || text.contains(&b'\r'))
            && csv_text::has_text_after_quote(text, self.dialect.delimiter)
        {
            return Err(
                "text follows the closing quote of a field; put the whole field in quotes \
                        and double the quotes within it"
                    .into(),
            );
        }
        Ok(())
    }

    fn not_a_pair(&self, text: &[u8], count: usize) -> String {
        let is_other = |byte: &u8| *byte != self.dialect.delimiter && text.contains(byte);
        let advice = match DELIMITERS.into_iter().find(is_other) {
            Some(other) if count == 1 => format!(
                "if '{}' separates the fields, use {}",
                escape(&[other]),
                self.flags_for(other)
            ),
            _ if count == 1 => "remove titles and comments, or skip them with --skip-lines N; \
                                with --key-field 1 a line is both key and value"
                .into(),
            _ => "choose two with --key-field N and --value-field N; with --key-field alone the \
                  whole record is the value"
                .into(),
        };
        let plural = if count == 1 { "" } else { "s" };
        format!("expected a key and a value, found {count} field{plural}; {advice}")
    }

    /// Returns the flags that read the same columns with this delimiter.
    pub fn flags_for(&self, delimiter: u8) -> String {
        let needs_csv = self.dialect.format != RecordFormat::Csv && delimiter != b'\t';
        format!(
            "{}--delimiter '{}'{}",
            if needs_csv { "--format csv " } else { "" },
            escape(&[delimiter]),
            if self.value == ValueSource::Second { " --value-field 2" } else { "" },
        )
    }
}
