//! Prints the results of a transaction.

use std::io;

use serde_json::Value;

use crate::cli::Format;
use crate::command::{batch, scan};
use crate::context::Context;
use crate::encoding::escape;
use crate::output::describe;
use crate::output::json::Object;
use crate::wire::batch_operation::Action;
use crate::wire::txn_operation::Kind as Operation;
use crate::wire::txn_result::Kind as Outcome;
use crate::wire::{
    BatchOperation, BatchResult, CommitResponse, Program, ProgramResult, TxnRange, TxnScan,
    TxnScanResult,
};

const HEADING: &str = "RESULT";
const OMITTED: &str = "omitted: the response was cached, or the node was short of memory";

/// An operation that ran, with its result.
enum Step<'a> {
    Key(&'a BatchOperation, &'a BatchResult),
    Scan(&'a TxnScan, &'a TxnScanResult),
    DeleteRange(&'a TxnRange, u64),
    Nested(&'a Program, &'a ProgramResult),
}

fn steps<'a>(program: &'a Program, result: &'a ProgramResult) -> impl Iterator<Item = Step<'a>> {
    let branch = if result.succeeded { &program.then } else { &program.otherwise };
    branch.iter().zip(&result.results).filter_map(|(operation, result)| {
        Some(match (operation.kind.as_ref()?, result.kind.as_ref()?) {
            (Operation::Key(it), Outcome::Key(result)) => Step::Key(it, result),
            (Operation::Scan(it), Outcome::Scan(result)) => Step::Scan(it, result),
            (Operation::DeleteRange(it), Outcome::DeleteRange(keys)) => {
                Step::DeleteRange(it, *keys)
            }
            (Operation::Nested(it), Outcome::Nested(result)) => Step::Nested(it, result),
            _ => return None,
        })
    })
}

/// Prints one JSON object, or one line for each result or row.
pub fn print(
    context: &mut Context,
    program: &Program,
    response: &CommitResponse,
) -> io::Result<()> {
    let Some(result) = &response.result else { return Ok(()) };
    if context.output.format_or(Format::Tsv) != Format::Json {
        return print_lines(context, program, result, response.applied);
    }
    let object = Object::new().with("applied", response.applied);
    let object = with_branch(object, program, result, response.applied)
        .with("revision", response.revision)
        .with_log_time(response.log_time)
        .with("replayed", response.replayed)
        .with_receipt(response.receipt.as_ref());
    context.output.json(&object.into())
}

fn print_lines(
    context: &mut Context,
    program: &Program,
    result: &ProgramResult,
    applied: bool,
) -> io::Result<()> {
    for step in steps(program, result) {
        match step {
            Step::Nested(program, result) => print_lines(context, program, result, applied)?,
            Step::Key(operation, result) if !result.condition_held => {
                let key = escape(&operation.key);
                context.explain(format!("not applied: the condition on {key} does not hold"));
            }
            _ if !applied => {}
            Step::Key(operation, result) => print_key(context, operation, result)?,
            Step::Scan(scan, result) => print_scan(context, scan, result)?,
            Step::DeleteRange(range, keys) => {
                context.output.entry(HEADING, &describe::range(range), &keys.to_string())?;
            }
        }
    }
    Ok(())
}

fn print_key(
    context: &mut Context,
    operation: &BatchOperation,
    result: &BatchResult,
) -> io::Result<()> {
    let key = escape(&operation.key);
    let shown = match operation.action {
        Some(Action::Get(_) | Action::Expire(_)) if !result.found => {
            context.explain(format!("there is no key {key}"));
            return Ok(());
        }
        Some(Action::Get(_)) if result.value_omitted => {
            context.explain(format!("the value of {key} is {OMITTED}"));
            return Ok(());
        }
        Some(Action::Get(_)) => escape(&result.value),
        Some(Action::Increment(_)) => result.number.to_string(),
        _ => "OK".into(),
    };
    context.output.entry(HEADING, &key, &shown)
}

fn print_scan(context: &mut Context, scan: &TxnScan, result: &TxnScanResult) -> io::Result<()> {
    let range = scan.range.as_ref().map(describe::range).unwrap_or_default();
    if scan.count_only {
        return context.output.entry(HEADING, &range, &result.count.to_string());
    }
    if result.rows_omitted {
        context.explain(format!("the rows of {range} are {OMITTED}"));
    }
    let mut rows = result.rows.iter();
    rows.try_for_each(|row| context.output.entry(HEADING, &escape(&row.key), &escape(&row.value)))
}

fn with_branch(object: Object, program: &Program, result: &ProgramResult, applied: bool) -> Object {
    let results = steps(program, result).map(|step| Value::from(step_json(&step, applied)));
    object.with("succeeded", result.succeeded).with("results", Value::from_iter(results))
}

fn step_json(step: &Step<'_>, applied: bool) -> Object {
    let named = |op: &str| Object::new().with("op", op);
    match *step {
        Step::Key(operation, result) => batch::result_json(operation, result, applied),
        Step::Scan(scan, result) => {
            let rows = result.rows.iter().map(|row| scan::row_json(row, !scan.keys_only));
            let has_rows = !scan.count_only && !result.rows_omitted;
            named("scan")
                .with("count", result.count)
                .with("more", result.more)
                .with_some("rows", has_rows.then(|| Value::from_iter(rows)))
                .with_some("rows_omitted", result.rows_omitted.then_some(true))
        }
        Step::DeleteRange(_, keys) => named("delete_range").with("deleted", keys),
        Step::Nested(program, result) => with_branch(named("txn"), program, result, applied),
    }
}
