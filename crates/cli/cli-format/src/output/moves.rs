//! Output of the administrative commands: moves, verification results and events.

use std::io;
use std::time::Duration;

use serde_json::{Value, json};

use super::Output;
use super::describe::{self, bytes, plural};
use super::table::{Align, Column, Severity, Table};
use crate::output::duration::format_rounded;
use crate::output::encoding::escape;
use crate::output::format::Format;
use crate::output::wire::{MapEvent, MoveStage, MoveStatus, ReplicaCheck, ShapeReport};

const MOVES: [Column; 8] = [
    Column("SHARD", Align::Left),
    Column("MOVE", Align::Left),
    Column("WHY", Align::Left),
    Column("STAGE", Align::Left),
    Column("COPIED", Align::Right),
    Column("OF", Align::Right),
    Column("PER SECOND", Align::Right),
    Column("LEFT", Align::Right),
];

/// Summarizes the moves, as in `2 moves under way, 5 planned, 1.2 GiB to copy`.
pub fn summary(report: &ShapeReport) -> String {
    if report.moves.is_empty() {
        return "nothing moves".to_owned();
    }
    let planned = report.moves.iter().filter(|status| status.stage() == MoveStage::Planned).count();
    let started = plural((report.moves.len() - planned) as u64, "move");
    format!(
        "{started} under way, {planned} planned, {} to copy",
        bytes(report.moves.iter().map(left).sum())
    )
}

impl Output {
    /// Prints the result of an administrative request, including the planned moves of a dry run.
    pub fn admin_result(&mut self, report: &ShapeReport, is_dry: bool) -> io::Result<()> {
        let sentence = escape(report.sentence.as_bytes());
        match self.format_or(Format::Table) {
            Format::Json => {
                let mut value = report_json(report);
                (value["message"], value["dry_run"]) = (sentence.into(), is_dry.into());
                self.json(&value)
            }
            _ if !is_dry => self.line(sentence),
            Format::Table => {
                self.line(format!("dry run: {sentence}"))?;
                self.moves(report)
            }
            Format::Raw | Format::Tsv => self.moves(report),
        }
    }

    /// Prints `moves`.
    pub fn moves(&mut self, report: &ShapeReport) -> io::Result<()> {
        match self.format_or(Format::Table) {
            Format::Json => self.json(&report_json(report)),
            Format::Raw | Format::Tsv => {
                report.obstacles.iter().for_each(super::note);
                let mut rows =
                    report.moves.iter().map(|status| cells(status, |bytes| bytes.to_string()));
                rows.try_for_each(|row| self.line(row.join("\t")))
            }
            Format::Table => {
                self.line(summary(report))?;
                for obstacle in &report.obstacles {
                    self.line(format!("  • {}", escape(obstacle.as_bytes())))?;
                }
                if report.moves.is_empty() {
                    return Ok(());
                }
                let mut table = Table::new(&MOVES);
                report
                    .moves
                    .iter()
                    .for_each(|status| table.row(Severity::Plain, cells(status, bytes)));
                self.line("")?;
                self.table(&table)
            }
        }
    }

    /// Prints one line of `verify`.
    pub fn checks(&mut self, shard: u64, mut checks: Vec<ReplicaCheck>) -> io::Result<()> {
        checks.sort_by_key(|check| check.node_id);
        let word = |it: &ReplicaCheck| {
            it.verdict().as_str_name().trim_start_matches("REPLICA_VERDICT_").to_lowercase()
        };
        if self.format_or(Format::Tsv) == Format::Json {
            let each =
                |it| json!({ "verdict": word(it), "node_id": it.node_id, "index": it.index });
            let replicas: Vec<Value> = checks.iter().map(each).collect();
            return self.json(&json!({ "shard": shard, "replicas": replicas }));
        }
        let each: Vec<_> =
            checks.iter().map(|it| format!("n{} {}", it.node_id, word(it))).collect();
        self.fields(&[&shard_name(shard), &each.join(", ")])
    }

    /// Prints one line of `events`.
    pub fn event(&mut self, event: &MapEvent) -> io::Result<()> {
        let time = describe::time(event.clock_ms);
        match self.format_or(Format::Tsv) {
            Format::Json => {
                self.json(&json!({ "number": event.number, "time": time, "event": event.sentence }))
            }
            _ => self.fields(&[&time, &escape(event.sentence.as_bytes())]),
        }
    }
}

fn shard_name(shard: u64) -> String {
    if shard == 0 { "meta".to_owned() } else { shard.to_string() }
}

fn left(status: &MoveStatus) -> u64 {
    status.bytes.saturating_sub(status.copied_bytes)
}

fn stage(status: &MoveStatus) -> String {
    status.stage().as_str_name().trim_start_matches("MOVE_STAGE_").to_lowercase()
}

fn cells(status: &MoveStatus, size: fn(u64) -> String) -> Vec<String> {
    let what = match (status.from_node_id, status.to_node_id) {
        (_, to) if status.of_leader => format!("leader → n{to}"),
        _ if !status.children.is_empty() => {
            let children: Vec<String> = status.children.iter().map(u64::to_string).collect();
            format!("into {}", children.join(", "))
        }
        (0, to) => format!("add n{to}"),
        (from, 0) => format!("remove n{from}"),
        (from, to) => format!("n{from} → n{to}"),
    };

    let time = left(status).checked_div(status.bytes_per_second).map(Duration::from_secs);
    let mut cells =
        vec![shard_name(status.shard), what, escape(status.why.as_bytes()), stage(status)];
    cells.extend([status.copied_bytes, status.bytes, status.bytes_per_second].map(size));
    cells.push(time.map_or_else(|| "?".to_owned(), format_rounded));
    cells
}

fn report_json(report: &ShapeReport) -> Value {
    let node = |id: u64| (id != 0).then_some(id);
    let moves = report.moves.iter().map(|status| {
        json!({
            "shard": status.shard,
            "from_node_id": node(status.from_node_id),
            "to_node_id": node(status.to_node_id),
            "of_leader": status.of_leader,
            "children": status.children,
            "why": status.why,
            "stage": stage(status),
            "bytes": status.bytes,
            "copied_bytes": status.copied_bytes,
            "bytes_per_second": status.bytes_per_second,
        })
    });
    let moves: Vec<Value> = moves.collect();
    json!({ "map_epoch": report.map_epoch, "moves": moves, "obstacles": report.obstacles })
}
