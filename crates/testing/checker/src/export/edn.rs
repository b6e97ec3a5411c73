//! Exports histories in Jepsen's EDN format, one map per line.

use std::collections::HashMap;
use std::io::{self, Write};

use crate::access::{Access, Effect};
use crate::history::History;
use crate::indexed::IndexedHistory;
use crate::operation::{NEVER, Outcome};
use crate::step::{Action, Expect};
use crate::value::{Content, Value};

/// A Jepsen operation.
struct Line {
    /// Its index in the history.
    operation: usize,
    /// `read`, `write`, `cas` or `txn`.
    f: &'static str,
    asked: String,
    /// The completion type (`ok`, `fail` or `info`) and value.
    ended: (&'static str, String),
}

fn edn(content: &Content) -> String {
    match content {
        Content::Hidden | Content::Absent => "nil".to_owned(),
        Content::Value(Value::Number(number)) => number.to_string(),
        Content::Value(Value::List(list)) => {
            let elements: Vec<String> = list.iter().map(i64::to_string).collect();
            format!("[{}]", elements.join(" "))
        }
    }
}

fn write(history: &History, lines: Vec<Line>, mut out: impl Write) -> io::Result<()> {
    let processes = history.operations.iter().map(|operation| operation.process + 1);
    let processes = processes.max().unwrap_or_default();
    // Jepsen retires a process after an `info` and continues under a new process number.
    let mut replaced: HashMap<u64, u64> = HashMap::new();
    let mut events: Vec<(u64, &str, u64, &str, String)> = Vec::new();
    for Line { operation, f, asked, ended: (kind, value) } in lines {
        let operation = &history.operations[operation];
        let times = replaced.entry(operation.process).or_default();
        let process = operation.process + *times * processes;
        *times += u64::from(kind == "info");
        events.push((operation.begun, "invoke", process, f, asked));
        if operation.ended != NEVER {
            events.push((operation.ended, kind, process, f, value));
        }
    }
    events.sort_by_key(|(at, ..)| *at);
    for (index, (time, kind, process, f, value)) in events.into_iter().enumerate() {
        writeln!(
            out,
            "{{:index {index}, :time {time}, :type :{kind}, :process {process}, :f :{f}, \
             :value {value}}}"
        )?;
    }
    Ok(())
}

/// Writes one key's operations for the `cas-register` model of
/// [Knossos](https://github.com/jepsen-io/knossos).
///
/// Revisions are translated to values. A delete writes `nil`, and a failed condition becomes a
/// read. Non-linearizable reads are omitted.
///
/// # Errors
/// Fails if writing fails, or with `InvalidInput` if the key has increments or appends.
pub fn knossos(history: &History, key: &str, out: impl Write) -> io::Result<()> {
    let view = IndexedHistory::of(history);
    let Some(register) = view.keys.get(key) else { return Ok(()) };
    let mut lines = Vec::new();
    for access in register.accesses.iter().filter(|access| access.strong) {
        let expected = access.expect.and_then(|expect| match expect {
            Expect::Absent | Expect::Revision(0) => Some(Content::Absent),
            Expect::Value(value) => Some(Content::Value(value.into())),
            Expect::Revision(revision) => {
                let version =
                    register.timeline.get(revision).map(|version| version.content.clone());
                version.filter(|content| !content.is_hidden())
            }
        });
        let value = match access.action {
            _ if access.effect == Effect::Observed => None,
            Action::Put(value) => Some(value.to_string()),
            Action::Delete => Some("nil".to_owned()),
            Action::Get => None,
            Action::Add(_) | Action::Append(_) => {
                let what = format!("{key} is not a register: {:?}", access.action);
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
        };
        let (f, asked, shown) = match (value, expected) {
            (None, _) if access.content.is_hidden() => continue,
            (None, _) => ("read", "nil".to_owned(), edn(access.content)),
            // If the expected value is unknown, a plain write is a safe relaxation.
            (Some(value), None) => ("write", value.clone(), value),
            (Some(value), Some(old)) => {
                let both = format!("[{} {value}]", edn(&old));
                ("cas", both.clone(), both)
            }
        };
        let ended = (kind(access), shown);
        lines.push(Line { operation: access.operation, f, asked, ended });
    }
    write(history, lines, out)
}

fn kind(access: &Access) -> &'static str {
    match access.effect {
        // It may have been applied after its client gave up.
        Effect::Wrote if access.ended == NEVER => "info",
        Effect::Observed | Effect::Wrote => "ok",
        Effect::Failed => "fail",
        Effect::MayWrite => "info",
    }
}

/// Writes transactions for [Elle](https://github.com/jepsen-io/elle): for `list-append` if the
/// history has appends, and otherwise for `rw-register`.
///
/// Omits conditions, non-linearizable reads, and requests with anything but gets, puts and appends.
///
/// # Errors
/// Fails if writing fails.
pub fn elle(history: &History, out: impl Write) -> io::Result<()> {
    let mut lines = Vec::new();
    for (number, operation) in history.operations.iter().enumerate() {
        let steps = &operation.request.steps;
        let known = steps
            .iter()
            .all(|step| matches!(step.action, Action::Get | Action::Put(_) | Action::Append(_)));
        if steps.is_empty() || !known || !operation.level().is_strong() {
            continue;
        }
        let text = |answered: bool| {
            let steps = steps.iter().map(|step| match step.action {
                Action::Put(value) => format!("[:w {:?} {value}]", step.key),
                Action::Append(value) => format!("[:append {:?} {value}]", step.key),
                _ => {
                    let mut rows = operation.answer().into_iter().flat_map(|answer| answer.rows());
                    let row = rows.find(|row| answered && row.key == step.key);
                    let value = row.map_or("nil".to_owned(), |row| edn(&row.value));
                    format!("[:r {:?} {value}]", step.key)
                }
            });
            format!("[{}]", steps.collect::<Vec<_>>().join(" "))
        };
        let kind = match &operation.outcome {
            Outcome::Ok(answer) if answer.early.is_some() => "info",
            Outcome::Ok(answer) if answer.applied => "ok",
            Outcome::Ok(_) | Outcome::Fail(_) => "fail",
            Outcome::Info(_) => "info",
        };
        let ended = (kind, text(kind == "ok"));
        lines.push(Line { operation: number, f: "txn", asked: text(false), ended });
    }
    write(history, lines, out)
}
