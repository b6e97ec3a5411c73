//! Output of `cut` and `watch`.

use std::io;

use crate::output::format::{Encodings, Format};
use crate::output::json::{Object, stored_value};
use crate::output::wire::{ChangeCause, CutResponse, ScanRow, WatchEvent};
use crate::output::{Output, describe};

const HEADINGS: [&str; 5] = ["TIME", "CHANGE", "KEY", "VALUE", "PREVIOUS"];

impl Output {
    /// Prints `cut`.
    pub fn cut(&mut self, cut: &CutResponse) -> io::Result<()> {
        match self.format_or(Format::Raw) {
            Format::Raw => self.line(cut.time.to_string()),
            Format::Json => {
                let object = Object::new().with_time(cut.time).with_log_time(cut.time);
                let object = object.with("strict", cut.strict);
                self.json(&object.with("history_mark", cut.history_mark.to_string()).into())
            }
            Format::Tsv | Format::Table => self.stream_row(
                &["CUT", "TIME", "STRICT"],
                &[cut.time.to_string(), describe::log_time(cut.time), cut.strict.to_string()],
            ),
        }
    }
}

/// Prints the lines of `watch`.
#[derive(Clone, Copy)]
pub struct EventPrinter {
    /// How to encode keys and values.
    pub encodings: Encodings,
    /// Whether there is a column for the previous value.
    pub previous: bool,
}

impl EventPrinter {
    /// Prints one change.
    pub fn event(self, output: &mut Output, event: &WatchEvent) -> io::Result<()> {
        let Some(row) = &event.row else { return Ok(()) };
        let Encodings { key_encoding, value_encoding } = self.encodings;
        match output.format_or(Format::Tsv) {
            Format::Json => output.json(&event_json(event, row).into()),
            Format::Raw => output.value_line(&row.value, &self.encodings),
            Format::Tsv | Format::Table => {
                let previous = event.previous.as_ref().map(|it| value_encoding.field(&it.value));
                let mut cells = vec![
                    kind(event).to_owned(),
                    key_encoding.field(&row.key),
                    value_encoding.field(&row.value),
                ];
                cells.extend(self.previous.then(|| previous.unwrap_or_default()));
                self.row(output, row.log_time, cells)
            }
        }
    }

    /// Says that every change up to `time` has been printed. The raw format has only values.
    pub fn progress(self, output: &mut Output, time: u64) -> io::Result<()> {
        match output.format_or(Format::Tsv) {
            Format::Json => {
                let object = Object::new().with("type", "progress").with_log_time(time);
                output.json(&object.with_time(time).into())
            }
            Format::Raw => Ok(()),
            Format::Tsv => output.fields(&["progress", &time.to_string()]),
            Format::Table => self.row(output, time, vec!["progress".to_owned()]),
        }
    }

    fn row(self, output: &mut Output, time: u64, mut cells: Vec<String>) -> io::Result<()> {
        if output.format == Some(Format::Table) {
            cells.insert(0, describe::log_time(time));
        }
        output.stream_row(&HEADINGS[..HEADINGS.len() - usize::from(!self.previous)], &cells)
    }
}

fn kind(event: &WatchEvent) -> &'static str {
    if event.deleted { "delete" } else { "put" }
}

fn event_json(event: &WatchEvent, row: &ScanRow) -> Object {
    let cause = match event.cause() {
        ChangeCause::Unspecified => "unknown",
        ChangeCause::Write => "write",
        ChangeCause::Ttl => "ttl",
        ChangeCause::Lease => "lease",
    };
    let object = Object::new().with("type", kind(event)).with_bytes("key", &row.key);
    let object = if event.deleted { object } else { object.with_bytes("value", &row.value) };
    object
        .with("cause", cause)
        .with_version(row.revision, row.create_revision, row.log_time)
        .with_time(row.log_time)
        .with_deadline(row.expires_at_ms)
        .with_lease(row.lease_id)
        .with_some("previous", event.previous.as_ref().map(stored_value))
}
