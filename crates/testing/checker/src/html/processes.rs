//! The operations of each process over time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::{self, Write};

use super::axis::{Axis, WIDTH};
use super::text::{Escaped, clip, count, number};
use crate::history::History;
use crate::operation::{Operation, Outcome};

/// With more processes than this, a row shows several.
const ROWS_MAX: usize = 100;

/// The maximum number of operations drawn individually.
const BARS_MAX: usize = 6000;

/// The number of time buckets in which the others are aggregated.
const PARTS: usize = 400;

/// The classes of outcomes, in the order in which they are drawn.
const CLASSES: [&str; 3] = ["ok", "fail", "info"];

fn class(operation: &Operation) -> usize {
    match operation.outcome {
        Outcome::Ok(_) => 0,
        Outcome::Fail(_) => 1,
        Outcome::Info(_) => 2,
    }
}

/// Selects the operations to draw individually: those in findings, and the slowest per outcome.
fn alone(history: &History, concerned: &BTreeSet<usize>, axis: &Axis) -> BTreeSet<usize> {
    let operations = &history.operations;
    if operations.len() <= BARS_MAX {
        return (0..operations.len()).collect();
    }
    let share = BARS_MAX / 4;
    let mut alone: BTreeSet<usize> = concerned.iter().copied().take(share).collect();
    // `ok` operations come last and take the remaining capacity.
    for outcome in (0..CLASSES.len()).rev() {
        let same = (0..operations.len()).filter(|number| class(&operations[*number]) == outcome);
        let mut same: Vec<usize> = same.collect();
        same.sort_by_key(|at| Reverse(axis.ended(&operations[*at]) - operations[*at].begun));
        let room = if outcome == 0 { BARS_MAX - alone.len() } else { share };
        alone.extend(same.into_iter().take(room));
    }
    alone
}

/// The assignment of processes to rows.
struct Rows {
    processes: Vec<u64>,
    /// Processes per row.
    each: usize,
}

impl Rows {
    fn of(history: &History) -> Rows {
        let processes: BTreeSet<u64> = history.operations.iter().map(|o| o.process).collect();
        let each = processes.len().div_ceil(ROWS_MAX).max(1);
        Rows { processes: processes.into_iter().collect(), each }
    }

    fn count(&self) -> usize {
        self.processes.len().div_ceil(self.each)
    }

    fn row(&self, operation: &Operation) -> usize {
        // Every process of the history is there.
        self.processes.binary_search(&operation.process).unwrap_or_default() / self.each
    }
}

/// Writes the timeline. `concerned` are the operations that findings name.
pub(super) fn write_processes(
    out: &mut impl Write,
    history: &History,
    concerned: &BTreeSet<usize>,
    axis: &Axis,
) -> io::Result<()> {
    let rows = Rows::of(history);
    let alone = alone(history, concerned, axis);
    let all = history.operations.len();
    write!(
        out,
        "<h3>Operations of each process: <b class=ok>answered</b>, <b class=fail>failed</b>, \
         <b class=info>unknown</b>"
    )?;
    if !concerned.is_empty() {
        write!(out, ", <b class=bad>part of a finding</b>")?;
    }
    write!(out, "</h3>")?;
    if alone.len() < all {
        write!(
            out,
            "<p class=note>{} of {} have a bar of their own: the longest of each outcome{}. The \
             others are drawn together, paler.</p>",
            number(alone.len()),
            count(all, "operation"),
            if concerned.is_empty() { "" } else { ", and those of findings" }
        )?;
    }

    if rows.each > 1 {
        write!(out, "<p class=note>Each row has {} processes.</p>", rows.each)?;
    }

    // With many rows, each is thinner and only some are labelled.
    let height = (600 / rows.count().max(1)).clamp(6, 18);
    let labelled = 14_usize.div_ceil(height);
    write!(out, "<div class=row style=\"height:{}px\"><div class=scale>", height * rows.count())?;
    for (row, processes) in rows.processes.chunks(rows.each).enumerate().step_by(labelled) {
        let top = (row as f64 + 0.5) / rows.count() as f64 * 100.0;
        write!(out, "<span style=\"bottom:{:.2}%\">{}</span>", 100.0 - top, processes[0])?;
    }
    write!(
        out,
        "</div><svg class=\"t bars\" viewBox=\"0 0 {WIDTH} {}\" preserveAspectRatio=none \
         tabindex=0 role=group aria-label=\"Operations; the arrow keys go from one to the next\">",
        rows.count()
    )?;
    if alone.len() < all {
        write_together(out, history, &rows, axis)?;
    }
    // Operations in findings are drawn last, on top.
    let group = |at: &usize| match concerned.contains(at) {
        true => "bad",
        false => CLASSES[class(&history.operations[*at])],
    };
    for name in CLASSES.into_iter().chain(["bad"]) {
        write!(out, "<g class={name}>")?;
        for number in alone.iter().filter(|at| group(at) == name) {
            let operation = &history.operations[*number];
            let (x, row) = (axis.x(operation.begun), rows.row(operation));
            let width = axis.x(axis.ended(operation) - operation.begun);
            let words = Escaped(clip(&operation.to_string(), 200));
            write!(out, "<rect x={x} y={row}.15 width={width} height=.7 data-w=\"{words}\"/>")?;
        }
        writeln!(out, "</g>")?;
    }
    writeln!(out, "</svg></div>")
}

/// Draws the aggregated operations as one line per row and outcome.
fn write_together(
    out: &mut impl Write,
    history: &History,
    rows: &Rows,
    axis: &Axis,
) -> io::Result<()> {
    let mut seen = vec![[[false; PARTS]; CLASSES.len()]; rows.count()];
    for operation in &history.operations {
        let line = &mut seen[rows.row(operation)][class(operation)];
        line[axis.part(operation.begun, PARTS)] = true;
        line[axis.part(axis.ended(operation), PARTS)] = true;
    }
    write!(out, "<g class=together transform=\"scale({} 1)\">", WIDTH / PARTS as f64)?;
    for (outcome, name) in CLASSES.into_iter().enumerate() {
        write!(out, "<path class={name} d=\"")?;
        for (row, lines) in seen.iter().enumerate() {
            let mut begin = 0;
            for run in lines[outcome].chunk_by(|one, next| one == next) {
                if run[0] {
                    write!(out, "M{begin} {row}.5h{}", run.len())?;
                }
                begin += run.len();
            }
        }
        write!(out, "\"/>")?;
    }
    write!(out, "</g>")
}
