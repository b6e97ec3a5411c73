//! Draws the conflicting operations of a finding.

use std::collections::BTreeMap;
use std::io::{self, Write};

use super::axis::Axis;
use super::text::{Escaped, clip, count, number};
use crate::history::History;
use crate::operation::{NEVER, Operation, Outcome};
use crate::report::Finding;

/// The maximum number of findings drawn. One bug usually causes many.
const FINDINGS_MAX: usize = 12;

/// The number of operations drawn from the end of a linearizable prefix.
const PREFIX_MAX: usize = 24;

/// The maximum number of operations drawn per finding.
const OPERATIONS_MAX: usize = 200;

/// Selects findings round-robin across anomalies, each with its rank within its anomaly.
pub(super) fn shown(findings: &[Finding]) -> Vec<(usize, &Finding)> {
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked: Vec<(usize, &Finding)> = Vec::new();
    for finding in findings {
        let rank = seen.entry(finding.anomaly).or_default();
        ranked.push((*rank, finding));
        *rank += 1;
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.truncate(FINDINGS_MAX);
    ranked
}

/// Each anomaly with how often it was found, the most frequent first.
pub(super) fn anomalies(findings: &[Finding]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for finding in findings {
        *counts.entry(finding.anomaly).or_default() += 1;
    }
    let mut counts: Vec<(&str, usize)> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let named = counts.into_iter().map(|(anomaly, count)| match count {
        1 => anomaly.to_owned(),
        _ => format!("{anomaly} × {}", number(count)),
    });
    named.collect::<Vec<_>>().join(", ")
}

/// An ordinal time scale. It preserves precedence, and keeps short operations visible even if they
/// are minutes apart.
struct Sequence(Vec<u64>);

impl Sequence {
    fn of<'a>(operations: impl Iterator<Item = &'a Operation>) -> Sequence {
        let mut times: Vec<u64> = operations.flat_map(|one| [one.begun, open_end(one)]).collect();
        times.sort_unstable();
        times.dedup();
        Sequence(times)
    }

    /// Where an operation begins and how wide it is, in percent.
    fn place(&self, operation: &Operation) -> (f64, f64) {
        let place = |time: u64| {
            let before = self.0.partition_point(|other| *other < time);
            before as f64 / (self.0.len() - 1).max(1) as f64 * 100.0
        };
        let begin = place(operation.begun);
        (begin, place(open_end(operation)) - begin)
    }
}

/// Returns the latest time at which an operation can take effect.
fn open_end(operation: &Operation) -> u64 {
    match operation.outcome {
        Outcome::Info(_) => NEVER,
        Outcome::Ok(_) | Outcome::Fail(_) => operation.ended,
    }
}

/// Writes a finding with a bar per operation. Only the first of each anomaly starts expanded.
pub(super) fn write_finding(
    out: &mut impl Write,
    history: &History,
    (rank, finding): (usize, &Finding),
    axis: &Axis,
) -> io::Result<()> {
    let operation = |at: &usize| &history.operations[*at];
    let prefix = &finding.prefix[finding.prefix.len().saturating_sub(PREFIX_MAX)..];
    let mut concerned = finding.operations.clone();
    let left_out = concerned.len().saturating_sub(OPERATIONS_MAX);
    concerned.truncate(OPERATIONS_MAX);
    // Group by process, in order of first appearance.
    let first = |process| {
        let same = finding.operations.iter().map(operation).filter(|o| o.process == process);
        same.map(|operation| operation.begun).min()
    };
    concerned.sort_by_cached_key(|at| (first(operation(at).process), operation(at).begun));
    let all = || prefix.iter().chain(&concerned).map(operation);
    let sequence = Sequence::of(all());
    let from = axis.x(all().map(|one| one.begun).min().unwrap_or_default());
    let to = axis.x(all().map(|one| axis.ended(one)).max().unwrap_or_default());

    writeln!(
        out,
        "<details{}><summary><b>{}</b> {}</summary>",
        if rank == 0 { " open" } else { "" },
        Escaped(finding.anomaly),
        Escaped(clip(&finding.what, 1500))
    )?;
    writeln!(out, "<div class=story>")?;
    if let Some(first) = finding.operations.first().filter(|_| !prefix.is_empty()) {
        // Shade the first stuck operation's interval, to show what is concurrent with it.
        let (left, width) = sequence.place(operation(first));
        write!(out, "<div class=shade><i style=\"left:{left:.2}%;width:{width:.2}%\"></i></div>")?;
    }
    let most = (30_000 / (prefix.len() + concerned.len()).max(1)).clamp(150, 600);
    if !prefix.is_empty() {
        let before = finding.prefix.len() - prefix.len();
        write!(out, "<h4>Longest linearizable prefix")?;
        if before > 0 {
            write!(out, ", without its first {}", count(before, "operation"))?;
        }
        write!(out, "</h4><ol start={}>", before + 1)?;
        for at in prefix {
            write_row(out, operation(at), "", &sequence, most)?;
        }
        writeln!(out, "</ol><h4>Operations that cannot follow</h4>")?;
    }
    write!(out, "<ul>")?;
    for at in &concerned {
        write_row(out, operation(at), " class=bad", &sequence, most)?;
    }
    writeln!(out, "</ul></div>")?;
    if left_out > 0 {
        writeln!(out, "<p class=note>and {} more</p>", count(left_out, "operation"))?;
    }
    writeln!(
        out,
        "<p class=note>Bars show what came before what; their lengths are not to scale. \
         <button data-from={from} data-to={to}>Show in the run</button></p></details>"
    )
}

fn write_row(
    out: &mut impl Write,
    operation: &Operation,
    class: &str,
    sequence: &Sequence,
    most: usize,
) -> io::Result<()> {
    let whole = operation.to_string();
    // “process 3, from 1.000 to 2.000 ms: put a = 5 → ok”
    let (when, what) = whole.split_once(": ").unwrap_or(("", &whole));
    let (process, when) = when.split_once(", ").unwrap_or((when, ""));
    let (left, width) = sequence.place(operation);
    let open = if open_end(operation) == NEVER { " class=open" } else { "" };
    writeln!(
        out,
        "<li{class}><b>{process}</b> <span>{}</span> <small>{when}</small>\
         <div><i{open} style=\"left:{left:.2}%;width:{width:.2}%\"></i></div></li>",
        Escaped(clip(what, most))
    )
}
