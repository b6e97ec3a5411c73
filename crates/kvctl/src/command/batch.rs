//! `batch`: applies several operations to one shard atomically.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use super::write::single_write;
use crate::cli::{Format, WriteArgs};
use crate::context::Context;
use crate::duration;
use crate::encoding::{Encoding, escape};
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::{self, Object};
use crate::records::{bom_length, object, one_of};
use crate::wire::batch_operation::Action;
use crate::wire::condition::Expect;
use crate::wire::{
    BatchOperation, BatchResponse, BatchResult, CheckAction, Condition, DeleteAction, GetAction,
    IncrementAction, PutAction,
};

/// Arguments of `batch`.
#[derive(Debug, Args)]
#[command(after_help = "\
Each line is one operation, a JSON object:
  {\"op\": \"put\", \"key\": K, \"value\": V}
  {\"op\": \"delete\", \"key\": K}                (or \"del\")
  {\"op\": \"increment\", \"key\": K, \"by\": N}    (or \"incr\"; without by: 1)
  {\"op\": \"check\", \"key\": K, CONDITION}
  {\"op\": \"get\", \"key\": K}
put, delete and increment take a CONDITION too: \"if_absent\": true, \"if_revision\": N or
\"if_value\": V. Instead of key, value and if_value: key_base64, value_base64, if_value_base64.
With \"ttl\": \"30s\", put and increment make the key expire.

Example; the keys share the hash tag 42 and therefore the shard:
kvctl batch <<'END'
{\"op\": \"check\", \"key\": \"{42}owner\", \"if_value\": \"Ada\"}
{\"op\": \"put\", \"key\": \"{42}name\", \"value\": \"Analytical Engine\"}
{\"op\": \"increment\", \"key\": \"{42}visits\", \"by\": 1}
END")]
pub struct BatchArgs {
    /// File with the operations, or - for standard input
    #[arg(default_value = "-")]
    pub file: PathBuf,

    #[command(flatten)]
    pub write: WriteArgs,
}

/// One line of the input.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchLine {
    op: Op,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    by: Option<i64>,
    ttl: Option<Value>,
    if_absent: Option<bool>,
    if_revision: Option<u64>,
    if_value: Option<String>,
    if_value_base64: Option<String>,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Op {
    Put,
    // The aliases match the names of the kvctl commands.
    #[serde(alias = "del")]
    Delete,
    #[serde(alias = "incr")]
    Increment,
    Check,
    Get,
}

pub async fn run(context: &mut Context) -> Result<Exit> {
    let operations = operations(&context.input)?;
    let mut call = context.client.batch();
    for operation in &operations {
        call = call.operation(operation.clone());
    }
    let response = single_write!(context, call)?;
    print(context, &operations, &response)?;
    context.report_receipts(&response.receipt);
    if response.applied {
        return Ok(Exit::Done);
    }
    for (operation, result) in operations.iter().zip(&response.results) {
        if !result.condition_held {
            let key = escape(&operation.key);
            context.explain(match result.found {
                true => format!("not applied: {key} is at revision {}", result.revision),
                false => format!("not applied: {key} is absent"),
            });
        }
    }
    Ok(Exit::No)
}

/// Parses one operation per line; ignores blank lines.
fn operations(input: &[u8]) -> Result<Vec<BatchOperation>> {
    let mut operations = Vec::new();
    let input = &input[bom_length(input).map_err(|error| line_error(0, &error))?..];
    let lines = input
        .split(|byte| *byte == b'\n')
        .flat_map(|line| line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b'\r'));
    for (index, line) in lines.enumerate() {
        let line = str::from_utf8(line).map_err(|_| line_error(index, &"is not UTF-8"))?;
        if !line.trim().is_empty() {
            operations.push(operation(line).map_err(|error| line_error(index, &error))?);
        }
    }
    match operations.is_empty() {
        true => Err(Failure::usage("the input contains no operation")),
        false => Ok(operations),
    }
}

fn line_error(index: usize, error: &dyn std::fmt::Display) -> Failure {
    Failure::usage(format!("line {}: {error}", index + 1))
}

fn operation(text: &str) -> Result<BatchOperation, String> {
    convert(object(text.as_bytes())?, &object(text.as_bytes())?)
}

/// Returns whether `name` is the `op` of a batch operation.
pub fn is_operation(name: &str) -> bool {
    Op::deserialize(Value::from(name)).is_ok()
}

/// Converts an operation that is part of a larger document.
pub fn operation_from(json: &Value) -> Result<BatchOperation, String> {
    convert(BatchLine::deserialize(json).map_err(|error| error.to_string())?, json)
}

fn convert(line: BatchLine, json: &Value) -> Result<BatchOperation, String> {
    let given = |field: &str, is_given: bool, wanted: bool| match (is_given, wanted) {
        (true, false) => Err(format!("{field} is not allowed with this operation")),
        _ => Ok(()),
    };
    given("value", line.value.is_some() || line.value_base64.is_some(), line.op == Op::Put)?;
    given("by", line.by.is_some(), line.op == Op::Increment)?;
    let condition = condition(&line)?;
    given("a condition", condition.is_some(), line.op != Op::Get)?;
    if condition.is_none() && line.op != Op::Get {
        reject_null(json, &["if_absent", "if_revision", "if_value", "if_value_base64"])?;
    }
    if line.op == Op::Increment {
        reject_null(json, &["by"])?;
    }
    let takes_ttl = matches!(line.op, Op::Put | Op::Increment);
    given("ttl", line.ttl.is_some(), takes_ttl)?;
    if takes_ttl {
        reject_null(json, &["ttl"])?;
    }
    let ttl = line.ttl.as_ref().map(ttl).transpose()?;
    let action = match line.op {
        Op::Put => {
            Action::Put(PutAction { value: one_of("value", line.value, line.value_base64)?.into() })
        }
        Op::Delete => Action::Delete(DeleteAction {}),
        Op::Increment => Action::Increment(IncrementAction { delta: line.by.unwrap_or(1) }),
        Op::Check if condition.is_none() => return Err("check needs a condition".into()),
        Op::Check => Action::Check(CheckAction {}),
        Op::Get => Action::Get(GetAction {}),
    };
    Ok(BatchOperation {
        key: one_of("key", line.key, line.key_base64)?.into(),
        condition,
        return_previous: false,
        action: Some(action),
        ttl: ttl.and_then(|ttl| ttl.try_into().ok()),
    })
}

fn ttl(json: &Value) -> Result<Duration, String> {
    let text = json.as_str().ok_or(r#"ttl needs a unit and quotes, as in "30s""#)?;
    duration::parse_ttl(text).map_err(|error| format!("ttl: {error}"))
}

/// Rejects `null` where omitting the field changes the operation. In a script, `null` usually comes
/// from a failed lookup.
fn reject_null(line: &Value, fields: &[&str]) -> Result<(), String> {
    match fields.iter().find(|field| line.get(field).is_some_and(Value::is_null)) {
        Some(field) => Err(format!("{field} is null; give it a value or leave it out")),
        None => Ok(()),
    }
}

fn condition(line: &BatchLine) -> Result<Option<Condition>, String> {
    let value = match (&line.if_value, &line.if_value_base64) {
        (None, None) => None,
        (text, base64) => Some(one_of("if_value", text.clone(), base64.clone())?),
    };
    let expects = [
        (line.if_absent == Some(true)).then_some(Expect::Absent(true)),
        line.if_revision.map(Expect::Revision),
        value.map(|value| Expect::Value(value.into())),
    ];
    let mut expects = expects.into_iter().flatten();
    match (expects.next(), expects.next()) {
        (_, Some(_)) => Err("expected at most one condition".into()),
        (expect, None) => Ok(expect.map(|expect| Condition { expect: Some(expect) })),
    }
}

/// Prints the results, one line per operation, in order.
fn print(
    context: &mut Context,
    operations: &[BatchOperation],
    response: &BatchResponse,
) -> io::Result<()> {
    let output = &mut context.output;
    let format = output.format_or(Format::Tsv);
    for (operation, result) in operations.iter().zip(&response.results) {
        match format {
            Format::Json => {
                let object = result_json(operation, result, response.applied)
                    .with("replayed", response.replayed)
                    .with_receipt(response.receipt.as_ref());
                output.json(&object.into())?;
            }
            _ => {
                let shown = match &operation.action {
                    Some(Action::Get(_)) if result.found => Encoding::Utf8.field(&result.value),
                    Some(Action::Increment(_)) if response.applied => result.number.to_string(),
                    Some(Action::Get(_)) | None => continue,
                    Some(_) => result.revision.to_string(),
                };
                output.entry("RESULT", &Encoding::Utf8.field(&operation.key), &shown)?;
            }
        }
    }
    Ok(())
}

/// Converts the result of one operation to JSON.
pub fn result_json(operation: &BatchOperation, result: &BatchResult, applied: bool) -> Object {
    let (op, is_get) = match &operation.action {
        Some(Action::Put(_)) => ("put", false),
        Some(Action::Delete(_)) => ("delete", false),
        Some(Action::Increment(_)) => ("increment", false),
        Some(Action::Check(_)) => ("check", false),
        Some(Action::Get(_)) => ("get", true),
        None => ("none", false),
    };
    let mut object = Object::new()
        .with("op", op)
        .with_bytes("key", &operation.key)
        .with("applied", applied)
        .with("condition_held", result.condition_held)
        .with("found", result.found);
    if is_get && result.value_omitted {
        object = object.with("value_omitted", true);
    } else if is_get && result.found {
        object = object.with_bytes("value", &result.value);
    }
    if op == "increment" && applied {
        object = object.with("number", result.number);
    }
    object
        .with_version(result.revision, result.create_revision, result.log_time)
        .with_some("previous", result.previous.as_ref().map(json::stored_value))
        .with_deadline(result.expires_at_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operation_is_parsed() {
        let text = "\
{\"op\":\"put\",\"key\":\"{a}1\",\"value_base64\":\"/w==\",\"if_absent\":true}

{\"op\":\"delete\",\"key_base64\":\"/w==\",\"if_revision\":0}
{\"op\":\"increment\",\"key\":\"{a}2\",\"by\":-3}
{\"op\":\"check\",\"key\":\"{a}3\",\"if_value\":\"v\"}
{\"op\":\"get\",\"key\":\"{a}4\"}
{\"op\":\"del\",\"key\":\"{a}5\"}
{\"op\":\"incr\",\"key\":\"{a}6\"}
";
        let read = operations(text.as_bytes()).unwrap();
        assert_eq!(read.len(), 7);
        assert_eq!(read[0].action, Some(Action::Put(PutAction { value: vec![0xff].into() })));
        assert_eq!(read[0].condition, Some(Condition { expect: Some(Expect::Absent(true)) }));
        assert_eq!(read[1].key, [0xff][..]);
        assert_eq!(read[1].condition, Some(Condition { expect: Some(Expect::Revision(0)) }));
        assert_eq!(read[2].action, Some(Action::Increment(IncrementAction { delta: -3 })));
        assert_eq!(read[3].condition, Some(Condition { expect: Some(Expect::Value("v".into())) }));
        assert_eq!(read[4].action, Some(Action::Get(GetAction {})));
        assert_eq!(read[5].action, Some(Action::Delete(DeleteAction {})));
        assert_eq!(read[6].action, Some(Action::Increment(IncrementAction { delta: 1 })));
    }

    #[test]
    fn an_error_names_its_line() {
        for (line, part) in [
            ("{\"op\":\"put\",\"key\":\"a\"}", "expected value or value_base64"),
            ("{\"op\": put", "line 2: expected value (column 8)"),
            ("{\"op\":\"putt\",\"key\":\"a\"}", "unknown variant `putt`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"valu\":1}", "unknown field `valu`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"value\":\"\"}", "value is not allowed with"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"\",\"by\":1}", "by is not allowed with"),
            ("{\"op\":\"check\",\"key\":\"a\"}", "check needs a condition"),
            (
                "{\"op\":\"get\",\"key\":\"a\",\"if_absent\":true}",
                "a condition is not allowed with",
            ),
            (
                "{\"op\":\"delete\",\"key\":\"a\",\"if_absent\":true,\"if_revision\":1}",
                "at most one condition",
            ),
        ] {
            let failure = operations(format!("\n{line}\n").as_bytes()).unwrap_err();
            assert!(failure.message.starts_with("line 2: "), "{failure}");
            assert!(failure.message.contains(part), "{failure}");
            assert!(!failure.message.contains("line 1"), "{failure}");
        }
        assert!(operations(b"\n").is_err());
    }
}
