//! The output of `revert`.

use std::io;

use quorate_archive::Row;
use quorate_backup::revert::{Action, Counts, Difference, Revert};
use serde_json::Value;

use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::output::describe::{log_time, plural};
use crate::output::json::Object;
use crate::output::{Output, note};

/// The outcomes of the writes.
#[derive(Default)]
pub struct Totals {
    pub reverted: u64,
    pub changed: u64,
    pub rejected: u64,
    /// A cut after the last write.
    pub end: Option<u64>,
}

/// Returns the options that select these cuts.
pub fn flags(target: u64, start: Option<u64>) -> String {
    format!("--to {target}{}", start.map(|start| format!(" --start {start}")).unwrap_or_default())
}

fn plan_json(revert: &Revert) -> Object {
    let counts = revert.differences.counts;
    Object::new()
        .with("target_cut", revert.target.to_string())
        .with_some("start_cut", revert.start.map(|start| start.to_string()))
        .with("create", counts.create)
        .with("update", counts.update)
        .with("delete", counts.delete)
        .with("leased", counts.leased)
        .with("expired", counts.expired)
}

/// Prints the cuts and the numbers of differences to standard error, before the first write.
pub fn plan(context: &Context, revert: &Revert) {
    let repeat = format!("to repeat this revert, use {}", flags(revert.target, revert.start));
    if context.global.output == Some(Format::Json) {
        return note(Value::from(plan_json(revert).with("message", repeat)).to_string());
    }
    note(format!("target cut {} ({})", revert.target, log_time(revert.target)));
    note(match revert.start {
        Some(start) => format!("start cut  {start} ({})", log_time(start)),
        None => "no start cut, because the keyspace records no changes".to_owned(),
    });
    note(repeat);
    let Counts { create, update, delete, leased, expired, .. } = revert.differences.counts;
    note(format!("{create} to create, {update} to update, {delete} to delete"));
    for (count, reason) in [(leased, "a lease"), (expired, "a deadline in the past")] {
        if count > 0 {
            note(format!("skipping {} with {reason}", plural(count, "key")));
        }
    }
}

/// Prints one line of a dry run. The raw format has only the key.
pub fn difference(
    output: &mut Output,
    difference: &Difference,
    encodings: &Encodings,
) -> io::Result<()> {
    let Difference { current, target } = difference;
    let action = match difference.action() {
        Action::Create => "create",
        Action::Update => "update",
        Action::Delete => "delete",
    };
    let key = encodings.key_encoding.field(&current.key);
    match output.format_or(Format::Tsv) {
        Format::Raw => output.line(key),
        Format::Json => {
            let state = |row: &Row| {
                let object = Object::new().with_bytes("value", &row.value);
                (!row.deleted).then(|| object.with_deadline(row.expires_at_ms))
            };
            let object = Object::new().with("action", action).with_bytes("key", &current.key);
            output
                .json(&object.with("current", state(current)).with("target", state(target)).into())
        }
        Format::Tsv | Format::Table => {
            let [current, target] =
                [current, target].map(|row| encodings.value_encoding.field(&row.value));
            let cells = [action.to_owned(), key, current, target];
            output.stream_row(&["ACTION", "KEY", "CURRENT", "TARGET"], &cells)
        }
    }
}

/// Prints the number of reverted keys, or all numbers as JSON. A dry run has no totals.
pub fn result(output: &mut Output, revert: &Revert, totals: Option<&Totals>) -> io::Result<()> {
    if output.format_or(Format::Raw) == Format::Json {
        let object = plan_json(revert)
            .with("dry_run", totals.is_none())
            .with_some("reverted", totals.map(|it| it.reverted))
            .with_some("changed", totals.map(|it| it.changed))
            .with_some("rejected", totals.map(|it| it.rejected))
            .with_some("end_cut", totals.and_then(|it| it.end).map(|end| end.to_string()));
        output.json(&object.into())?;
    } else if let Some(totals) = totals {
        output.line(totals.reverted.to_string())?;
    }
    output.flush()
}
