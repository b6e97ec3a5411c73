//! CSV record boundaries, field parsing and quoting.

use std::io::{self, Read as _, Write};

use super::bom;

/// Tracks quoting across the lines of a record. As in the parser, a quote is special only at the
/// start of a field, so `5" pipe` is plain text.
pub struct Quotes {
    delimiter: u8,
    state: QuoteState,
}

#[derive(Clone, Copy, PartialEq)]
enum QuoteState {
    FieldStart,
    Plain,
    Quoted,
    /// After a quote within a quoted field: its end, or the first half of a doubled quote.
    QuoteSeen,
    /// Between a closing quote and the next delimiter.
    AfterQuote,
}

impl Quotes {
    /// Returns the state at the beginning of a record.
    pub fn new(delimiter: u8) -> Self {
        Quotes { delimiter, state: QuoteState::FieldStart }
    }

    /// Advances by one byte of the record.
    pub fn push(&mut self, byte: u8) {
        self.state = match (self.state, byte) {
            (QuoteState::FieldStart | QuoteState::QuoteSeen, b'"') => QuoteState::Quoted,
            (QuoteState::Quoted, b'"') => QuoteState::QuoteSeen,
            (QuoteState::Quoted, _) => QuoteState::Quoted,
            (_, byte) if byte == self.delimiter => QuoteState::FieldStart,
            (QuoteState::QuoteSeen | QuoteState::AfterQuote, _) => QuoteState::AfterQuote,
            _ => QuoteState::Plain,
        };
    }

    /// Returns whether a quoted field is open, so that a line ending does not end the record.
    pub fn is_open(&self) -> bool {
        self.state == QuoteState::Quoted
    }
}

/// Returns whether anything but spaces stands between a closing quote and the end of its field.
pub fn has_text_after_quote(text: &[u8], delimiter: u8) -> bool {
    let mut quotes = Quotes::new(delimiter);
    text.iter().any(|&byte| {
        quotes.push(byte);
        quotes.state == QuoteState::AfterQuote && byte != b' '
    })
}

/// Returns the bytes outside of quotes, for a record whose delimiter is not known.
pub fn unquoted(text: &[u8]) -> impl Iterator<Item = u8> {
    text.split(|byte| *byte == b'"').step_by(2).flatten().copied()
}

/// Returns the fields of one record, unquoted.
pub fn fields(text: &[u8], delimiter: u8) -> Result<Vec<Vec<u8>>, String> {
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .buffer_capacity(text.len().clamp(16, 64 << 10))
        // The reader drops a byte order mark at its beginning, but here it is part of a field. A
        // blank line before it is skipped.
        .from_reader(b"\n".chain(text));
    let mut record = csv::ByteRecord::new();
    reader.read_byte_record(&mut record).map_err(|error| format!("is not CSV: {error}"))?;
    Ok(record.iter().map(<[u8]>::to_vec).collect())
}

/// Writes one record. Quotes fields if necessary, and all fields if the record begins with a byte
/// order mark, which a reader would drop or refuse at the beginning of a file.
pub fn write(output: &mut impl Write, fields: &[&[u8]]) -> io::Result<()> {
    let quote = match fields.first() {
        Some(first) if bom::is_present(first) => csv::QuoteStyle::Always,
        _ => csv::QuoteStyle::Necessary,
    };
    let mut writer =
        csv::WriterBuilder::new().quote_style(quote).buffer_capacity(1 << 10).from_writer(output);
    writer.write_byte_record(&csv::ByteRecord::from(fields.to_vec()))?;
    writer.flush()
}
