//! The HTML report of a run: verdict, findings, faults, throughput and latency.

mod axis;
mod charts;
mod faults;
mod finding;
mod processes;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};

use crate::history::History;
use crate::report::{Report, Verdict};
use axis::{Axis, WIDTH};
use text::{Escaped, clip, count, number};

/// Writes a self-contained HTML report. It stays below 3 MB, because long runs draw only the most
/// informative operations individually.
///
/// `facts` are listed in order. The one named `command` gets a copy button.
///
/// ```
/// use quorate_checker::{Header, History, Options, check, html};
///
/// let history = History::new(Header::new("register"));
/// let report = check(&history, &Options::default());
/// let mut file = Vec::new();
/// html::write_report(&history, &report, &[("seed", "7")], &mut file)?;
/// # Ok::<_, std::io::Error>(())
/// ```
///
/// # Errors
/// Fails if writing fails.
///
/// # Panics
/// If the report refers to operations that are not in the history.
pub fn write_report(
    history: &History,
    report: &Report,
    facts: &[(&str, &str)],
    out: impl Write,
) -> io::Result<()> {
    let out = &mut BufWriter::new(out);
    let (class, verdict) = match report.verdict {
        Verdict::Valid => ("valid", "Valid"),
        Verdict::Violation => ("violation", "Violation"),
        Verdict::Unknown => ("unknown", "Unknown"),
    };
    let workload = Escaped(&history.header.workload);
    let style = include_str!("html/page.css");
    write!(
        out,
        "<!doctype html>\n<html lang=en><head><meta charset=utf-8>\
         <meta name=viewport content=\"width=device-width\">\
         <title>{verdict}: {workload}</title>\n<style>\n{style}</style></head>\n<body>\n\
         <header class={class}><h1>{verdict}</h1><p>{}</p></header>\n",
        Escaped(why(report))
    )?;
    write_counts(out, report)?;
    write_facts(out, facts)?;
    let axis = Axis::of(history);
    write_findings(out, history, report, &axis)?;
    write_time(out, history, report, &axis)?;
    write!(
        out,
        "<output id=tip></output>\n<script type=module>\n{}</script>\n",
        include_str!("html/page.js")
    )?;
    writeln!(out, "</body></html>")?;
    out.flush()
}

/// Explains the verdict in one sentence.
fn why(report: &Report) -> String {
    match (report.verdict, report.undecided.first()) {
        (Verdict::Valid, _) => "Every check passed.".into(),
        (Verdict::Violation, _) => {
            let anomalies = finding::anomalies(&report.findings);
            format!("Anomalies found: {anomalies}.")
        }
        (Verdict::Unknown, first) => {
            let first = first.map_or("a check did not end", |first| first);
            let more = match report.undecided.len() {
                0 | 1 => String::new(),
                all => format!(", and {} more", count(all - 1, "reason")),
            };
            format!("No violation was found, but {}{more}.", clip(first, 300))
        }
    }
}

fn write_counts(out: &mut impl Write, report: &Report) -> io::Result<()> {
    let counts = &report.counts;
    let operations = [
        ("ok", counts.answered, "answered"),
        ("fail", counts.failed, "failed, certainly not applied"),
        ("info", counts.unknown, "of unknown outcome"),
    ];
    write!(out, "<ul class=counts>")?;
    for (class, count, what) in operations {
        write!(out, "<li class={class}><b>{}</b> {what}</li>", number(count))?;
    }
    for (kind, count) in &counts.faults {
        write!(out, "<li class=fault><b>{}</b> × {}</li>", number(*count), Escaped(kind))?;
    }
    writeln!(out, "</ul>")
}

fn write_facts(out: &mut impl Write, facts: &[(&str, &str)]) -> io::Result<()> {
    if facts.is_empty() {
        return Ok(());
    }
    write!(out, "<dl>")?;
    for (name, what) in facts {
        let (name, what) = (Escaped(name), Escaped(what));
        match name.0 {
            &"command" => write!(
                out,
                "<div class=command><dt>To reproduce</dt><dd><code id=command>{what}</code>\
                 <button id=copy>Copy</button></dd></div>"
            )?,
            _ => write!(out, "<div><dt>{name}</dt><dd>{what}</dd></div>")?,
        }
    }
    writeln!(out, "</dl>")
}

/// Writes the findings and the inconclusive checks.
fn write_findings(
    out: &mut impl Write,
    history: &History,
    report: &Report,
    axis: &Axis,
) -> io::Result<()> {
    if !report.findings.is_empty() {
        let shown = finding::shown(&report.findings);
        writeln!(out, "<section><h2>Anomalies</h2>")?;
        for finding in &shown {
            finding::write_finding(out, history, *finding, axis)?;
        }
        if let more @ 1.. = report.findings.len() - shown.len() {
            writeln!(out, "<p>And {} like these.</p>", count(more, "finding"))?;
        }
        writeln!(out, "</section>")?;
    }
    if !report.undecided.is_empty() {
        /// There can be one reason per key, so the list is capped.
        const SHOWN: usize = 100;
        write!(out, "<section><h2>Inconclusive checks</h2><ul>")?;
        for reason in report.undecided.iter().take(SHOWN) {
            write!(out, "<li>{}</li>", Escaped(clip(reason, 500)))?;
        }
        if let more @ 1.. = report.undecided.len().saturating_sub(SHOWN) {
            write!(out, "<li>and {} more</li>", number(more))?;
        }
        writeln!(out, "</ul></section>")?;
    }
    Ok(())
}

/// Writes the timeline of faults, charts and operations.
fn write_time(
    out: &mut impl Write,
    history: &History,
    report: &Report,
    axis: &Axis,
) -> io::Result<()> {
    writeln!(out, "<section><h2>The run</h2>")?;
    if history.operations.is_empty() && history.faults.is_empty() {
        return writeln!(out, "<p>Nothing was recorded.</p></section>");
    }
    let bands = faults::bands(history, axis);
    writeln!(
        out,
        "<div class=tools><button data-zoom=.5>Zoom in</button><button data-zoom=2>Zoom out\
         </button><button data-move=-.5>Earlier</button><button data-move=.5>Later</button>\
         <button data-zoom=1e9>Whole run</button> <span>or drag to select a time range</span></div>"
    )?;
    write!(
        out,
        "<div id=time style=\"--from:0;--span:{WIDTH}\" data-width={WIDTH} data-length={} \
         data-unit={}><div class=back>",
        axis.length(),
        axis.unit
    )?;
    faults::write_bands(out, &bands, axis)?;
    write!(out, "</div><div class=ticks>")?;
    for (x, label) in axis.ticks() {
        write!(out, "<i style=\"--a:{x}\" data-t=\"{label}\"></i>")?;
    }
    writeln!(out, "</div>")?;
    faults::write_lanes(out, &bands, axis)?;
    if !history.operations.is_empty() {
        charts::write_charts(out, history, axis)?;
        let concerned = finding::shown(&report.findings).into_iter();
        let concerned: BTreeSet<usize> =
            concerned.flat_map(|(_, f)| f.operations.clone()).collect();
        processes::write_processes(out, history, &concerned, axis)?;
    }
    writeln!(out, "</div></section>")
}
