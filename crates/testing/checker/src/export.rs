//! Exports histories for cross-checking with Porcupine, Knossos and Elle.

mod edn;

use std::io::{self, Write};

use serde::Serialize;

use crate::access::{Access, Effect};
use crate::history::History;
use crate::indexed::IndexedHistory;
use crate::step::{Action, Expect};
use crate::value::Content;

pub use edn::{elle, knossos};

/// `porcupine.Operation`, with the names that Go expects.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Operation<'a> {
    client_id: u64,
    input: Input<'a>,
    call: u64,
    output: Output<'a>,
    r#return: u64,
}

#[derive(Serialize)]
struct Input<'a> {
    key: &'a str,
    #[serde(rename = "do")]
    action: Action,
    #[serde(rename = "if", skip_serializing_if = "Option::is_none")]
    expect: Option<Expect>,
}

#[derive(Serialize)]
struct Output<'a> {
    /// False if a condition was false, or if the outcome is unknown.
    applied: bool,
    unknown: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Content::is_hidden")]
    value: &'a Content,
}

/// Writes a history for [Porcupine](https://github.com/anishathalye/porcupine), as JSON that
/// unmarshals into `[]porcupine.Operation`. Inputs have `key`, by which the model can partition,
/// and `do` and `if` as in a history. Outputs have `applied`, `unknown`, `revision` and `value`.
///
/// A multi-key request becomes one operation per key. Failed operations and non-linearizable reads
/// are omitted. An indeterminate operation returns at `i64::MAX`, and the model must allow both
/// outcomes.
///
/// # Errors
/// Fails if writing fails.
pub fn porcupine(history: &History, mut out: impl Write) -> io::Result<()> {
    let view = IndexedHistory::of(history);
    let accesses = view.keys.iter().flat_map(|(key, all)| {
        let relevant = |access: &&Access| access.strong && access.effect != Effect::Failed;
        all.accesses.iter().filter(relevant).map(|access| (*key, access))
    });
    for (number, (key, access)) in accesses.enumerate() {
        out.write_all(if number == 0 { b"[\n" } else { b",\n" })?;
        let unknown = access.effect == Effect::MayWrite;
        let output = Output {
            applied: !unknown && access.held != Some(false),
            unknown,
            revision: access.revision.filter(|_| !unknown),
            value: access.content,
        };
        let operation = Operation {
            client_id: history.operations[access.operation].process,
            input: Input { key, action: access.action, expect: access.expect },
            call: access.begun,
            output,
            r#return: access.ended.min(i64::MAX as u64),
        };
        serde_json::to_writer(&mut out, &operation)?;
    }
    out.write_all(b"\n]\n")
}
