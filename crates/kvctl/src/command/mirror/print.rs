//! The output of `mirror`.

use std::collections::BTreeSet;
use std::io;

use quorate_backup::mirror::{Event, Promotable, Promotion, Status};
use quorate_client::api::MirrorOmission;
use quorate_client::escape::controls;

use crate::cli::Format;
use crate::duration;
use crate::output::json::{Object, millis_up};
use crate::output::table::{Align, Column, Severity, Table};
use crate::output::{Output, describe};

const STATUS: [Column; 6] = [
    Column("KEYSPACE", Align::Left),
    Column("MODE", Align::Left),
    Column("SOURCE", Align::Left),
    Column("AS OF", Align::Left),
    Column("LAG", Align::Right),
    Column("PROMOTABLE", Align::Left),
];

pub fn event_text(event: Event<'_>) -> String {
    let prefix = event.keyspace.map(|name| format!("{name}: ")).unwrap_or_default();
    controls(prefix + event.message)
}

pub fn event(output: &mut Output, event: Event<'_>) -> io::Result<()> {
    let Event { kind, keyspace, message } = event;
    match output.format_or(Format::Raw) {
        Format::Raw => output.line(event_text(event))?,
        Format::Json => {
            let object = Object::new().with("event", kind.name()).with("keyspace", keyspace);
            output.json(&object.with("message", message).into())?;
        }
        Format::Tsv | Format::Table => {
            let cells = [kind.name(), keyspace.unwrap_or_default(), message].map(controls);
            output.stream_row(&["EVENT", "KEYSPACE", "MESSAGE"], &cells)?;
        }
    }
    output.flush()
}

pub fn statuses(output: &mut Output, statuses: &[Status]) -> io::Result<()> {
    let (format, mut table) = (output.format_or(Format::Table), Table::new(&STATUS));
    for Status { keyspace, checkpoint, lag, promotable, omitted } in statuses {
        let (can, word, problem) = match promotable {
            Promotable::Yes => (Some(true), "yes", None),
            Promotable::No(reason) => (Some(false), "no", Some((*reason).to_owned())),
            Promotable::Unknown(error) => (None, "unknown", Some(error.to_string())),
        };
        let time = Some(checkpoint.source_time).filter(|time| *time != 0);
        let source = Some(checkpoint).filter(|it| !it.source_keyspace.is_empty());
        if format == Format::Json {
            let object = Object::new()
                .with("keyspace", keyspace.name.as_str())
                .with("mode", keyspace.mode().name())
                .with("source", source.map(|it| it.source.as_str()))
                .with("source_keyspace", source.map(|it| it.source_keyspace.as_str()));
            let object = with_as_of(object, time)
                .with("standby_time", time.map(|_| checkpoint.standby_time.to_string()))
                .with("lag_ms", lag.map(millis_up))
                .with("promotable", can)
                .with("problem", problem)
                .with_some("omitted", omitted_json(omitted));
            output.json(&object.into())?;
            continue;
        }
        let is_table = format == Format::Table;
        let cells = [
            Some(keyspace.name.clone()),
            Some(keyspace.mode().name().to_owned()),
            source.map(|it| format!("{}/{}", it.source, it.source_keyspace)),
            time.map(describe::log_time),
            lag.map(|lag| if is_table { duration::show(lag) } else { millis_up(lag).to_string() }),
            Some(problem.map_or(word.to_owned(), |problem| format!("{word}: {problem}"))),
        ];
        let cells = cells.map(|cell| cell.map_or("-".to_owned(), controls));
        let severity = if can == Some(true) { Severity::Plain } else { Severity::Warning };
        match is_table {
            true => table.row(severity, cells.into()),
            false => output.line(cells.join("\t"))?,
        }
    }
    if format == Format::Table { output.table(&table) } else { Ok(()) }
}

pub fn promotion(
    output: &mut Output,
    promotion: &Promotion,
    is_switchover: bool,
) -> io::Result<()> {
    let Promotion { keyspace, time, reverted_keys, deleted_leased_keys, omitted } = promotion;
    let as_of = time.map(describe::log_time);
    let (is_repeated, reverted_keys) = (reverted_keys.is_none(), reverted_keys.unwrap_or_default());
    let already = if is_repeated { "already " } else { "" };
    match output.format_or(Format::Raw) {
        Format::Raw => output.line(match as_of {
            Some(time) if is_switchover => {
                format!("{already}switched {keyspace} over as of {time}")
            }
            Some(time) => format!("{already}promoted {keyspace} as of {time}"),
            None => format!(
                "{already}promoted {keyspace} in a state that the source may never have had"
            ),
        }),
        Format::Json => {
            let object = with_as_of(Object::new().with("keyspace", keyspace.as_str()), *time)
                .with("consistent", time.is_some())
                .with("reverted_keys", reverted_keys)
                .with("already_done", is_repeated)
                .with("source_stopped", is_switchover)
                .with("deleted_leased_keys", *deleted_leased_keys)
                .with_some("omitted", omitted_json(omitted));
            output.json(&object.into())
        }
        Format::Tsv | Format::Table => {
            let as_of = as_of.unwrap_or_else(|| "inconsistent".to_owned());
            let cells = [keyspace.clone(), as_of, reverted_keys.to_string()];
            output.stream_row(&["KEYSPACE", "AS OF", "REVERTED KEYS"], &cells)
        }
    }
}

pub fn aborted(output: &mut Output, keyspace: &str) -> io::Result<()> {
    match output.format_or(Format::Raw) {
        Format::Raw => output.line(format!("{keyspace} is active in the source")),
        Format::Json => {
            let object = Object::new().with("keyspace", keyspace).with("source_mode", "active");
            output.json(&object.into())
        }
        Format::Tsv | Format::Table => {
            output.stream_row(&["KEYSPACE", "SOURCE MODE"], &[keyspace.into(), "active".into()])
        }
    }
}

/// Describes the source's keyspaces that the standby lacks, each once.
pub fn omissions<'a>(all: impl IntoIterator<Item = &'a MirrorOmission>) -> BTreeSet<String> {
    all.into_iter().map(|it| controls(format!("{} ({})", it.keyspace, it.reason))).collect()
}

fn omitted_json(omitted: &[MirrorOmission]) -> Option<Vec<String>> {
    (!omitted.is_empty()).then(|| Vec::from_iter(omissions(omitted)))
}

fn with_as_of(object: Object, time: Option<u64>) -> Object {
    object.with("as_of", time.map(describe::log_time)).with("time", time.map(|it| it.to_string()))
}
