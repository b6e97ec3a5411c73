//! Builds the table of each entrant's medians and Quorate's ratio to the baseline.

use std::collections::BTreeMap;

use comfy_table::{Cell, CellAlignment, Table, presets};
use serde::Serialize;

use super::chapters::Chapter;
use super::rows::{Against, ROWS, Row, Unit};
use super::{Entrant, Found};
use crate::cluster::Kind;
use crate::report::{Machine, show_ratio};
use crate::stats::{Spread, ratios};

/// A row with its results.
#[derive(Clone, Debug, Serialize)]
struct Line {
    title: &'static str,
    #[serde(skip)]
    unit: Unit,
    /// Each entrant's median, if it was measured.
    medians: Vec<Option<f64>>,
    /// The ratio of the best Quorate configuration to the baseline.
    ratio: Option<Spread>,
}

/// The results of all scenarios that ran.
#[derive(Debug, Serialize)]
pub(in super::super) struct Sheet {
    machine: Machine,
    entrants: Vec<String>,
    lines: Vec<Line>,
}

pub(super) fn median(readings: &BTreeMap<u32, f64>) -> Option<f64> {
    Spread::of(readings.values().copied().collect()).map(|spread| spread.median)
}

impl Unit {
    /// Whether higher values are better.
    fn is_rate(self) -> bool {
        self == Unit::PerSecond
    }

    fn show(self, value: f64) -> String {
        match self {
            Unit::PerSecond => format!("{value:.0}/s"),
            Unit::Time if value >= 1e6 => format!("{:.2} s", value / 1e6),
            Unit::Time => format!("{:.2} ms", value / 1e3),
            Unit::Processor => format!("{value:.0} µs"),
            Unit::Bytes => format!("{:.0} MiB", value / f64::from(1 << 20)),
            Unit::Syncs => format!("{value:.2}"),
            Unit::Times => format!("{value:.1} ×"),
            Unit::Share => format!("{:.1} %", value * 1e2),
        }
    }
}

impl Row {
    /// Returns the entrant with the best median, and its readings.
    fn best(
        &self,
        found: &Found,
        among: impl Iterator<Item = usize>,
        name: &str,
    ) -> Option<(usize, BTreeMap<u32, f64>)> {
        let all = among.map(|at| (at, found.of(at, name)));
        let sign = if self.unit.is_rate() { 1.0 } else { -1.0 };
        let worth = |readings: &BTreeMap<u32, f64>| median(readings).map(|median| sign * median);
        all.filter(|(_, readings)| !readings.is_empty()).max_by(|a, b| {
            worth(&a.1).partial_cmp(&worth(&b.1)).unwrap_or(std::cmp::Ordering::Equal)
        })
    }

    fn line(&self, found: &Found, entrants: &[Entrant]) -> Line {
        let of = |kind: Kind| (0..entrants.len()).filter(move |at| entrants[*at].kind == kind);
        let their_name = match self.against {
            Against::Etcd(name) | Against::Noop(name) => Some(name),
            Against::Itself(_) | Against::Nothing => None,
        };
        let medians = entrants.iter().enumerate().map(|(at, entrant)| match entrant.kind {
            Kind::Quorate => median(&found.of(at, self.ours)),
            Kind::Etcd | Kind::Noop => median(&found.of(at, their_name.unwrap_or(self.ours))),
        });
        let ours = self.best(found, of(Kind::Quorate), self.ours);
        let theirs = ours.as_ref().and_then(|(at, _)| match self.against {
            Against::Etcd(name) => self.best(found, of(Kind::Etcd), name).map(|(_, all)| all),
            Against::Noop(name) => self.best(found, of(Kind::Noop), name).map(|(_, all)| all),
            Against::Itself(name) => Some(found.of(*at, name)),
            Against::Nothing => None,
        });
        let ours = ours.map(|(_, readings)| readings);
        let ratio = ours.as_ref().zip(theirs).and_then(|(ours, theirs)| {
            let pair = |(round, mine): (&u32, &f64)| (Some(*mine), theirs.get(round).copied());
            Spread::of(ratios(ours.iter().map(pair)))
        });
        Line { title: self.title, unit: self.unit, medians: medians.collect(), ratio }
    }
}

impl Sheet {
    /// Computes the rows of the given scenarios.
    pub(in super::super) fn new(
        machine: Machine,
        chapters: &[Chapter],
        found: &Found,
        entrants: &[Entrant],
    ) -> Sheet {
        let rows = ROWS.iter().filter(|row| chapters.contains(&row.chapter));
        let lines = rows.map(|row| row.line(found, entrants)).collect();
        let names = entrants.iter().map(|one| one.name.clone()).collect();
        Sheet { machine, entrants: names, lines }
    }

    /// Formats the table as a JSON object.
    pub(in super::super) fn json(&self) -> serde_json::Result<String> {
        serde_json::to_string_pretty(self)
    }

    /// Formats the table as Markdown.
    pub(in super::super) fn markdown(&self) -> String {
        let mut table = Table::new();
        table.load_preset(presets::ASCII_MARKDOWN);
        let head = ["what"].into_iter().chain(self.entrants.iter().map(String::as_str));
        table.set_header(head.chain(["ratio"]));
        for line in &self.lines {
            let none = || "–".to_owned();
            let medians = line.medians.iter();
            let medians = medians.map(|median| median.map_or_else(none, |it| line.unit.show(it)));
            let ratio = line.ratio.map_or_else(none, show_ratio);
            let cells = medians.chain([ratio]);
            let cells = cells.map(|text| Cell::new(text).set_alignment(CellAlignment::Right));
            table.add_row([Cell::new(line.title)].into_iter().chain(cells));
        }
        let Machine { processors, load, kvnode, .. } = &self.machine;
        format!(
            "{}\n\nThree nodes and the clients on one machine with {processors} processors, load \
             average before the run {load:.2}; {kvnode}. Each ratio is that of the better one of \
             ours: to the better etcd, or to itself.",
            table.trim_fmt()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::Readings;
    use super::*;

    fn entrants() -> Vec<Entrant> {
        let ours = ["sled", "file"].map(|name| Entrant::named(name, Kind::Quorate));
        let theirs = ["old", "new"].map(|name| Entrant::named(name, Kind::Etcd));
        ours.into_iter().chain(theirs).collect()
    }

    /// Computes a row from each entrant's readings in two rounds.
    fn line(row: Row, readings: [[f64; 2]; 4]) -> Line {
        let mut found = Found::default();
        for (at, rounds) in readings.into_iter().enumerate() {
            for (round, value) in (1..).zip(rounds) {
                let own = ("own".to_owned(), 10.0);
                let readings = Readings::from([(row.ours.to_owned(), value), own]);
                found.add(at, round, readings);
            }
        }
        row.line(&found, &entrants())
    }

    fn row(unit: Unit, against: Against) -> Row {
        Row { chapter: Chapter::Speed, title: "it", unit, ours: "it", against }
    }

    #[test]
    fn the_better_one_of_each_side_is_compared_round_by_round() {
        let etcd = Against::Etcd("it");
        let readings = [[10.0, 30.0], [30.0, 90.0], [5.0, 5.0], [10.0, 45.0]];
        let rate = line(row(Unit::PerSecond, etcd), readings);
        assert_eq!(rate.medians, [Some(20.0), Some(60.0), Some(5.0), Some(27.5)]);
        // The median of 30/10 and 90/45. The ratio of the medians would be 2.2.
        assert_eq!(rate.ratio.unwrap().median, 2.5);
        let time = line(row(Unit::Time, etcd), readings);
        assert_eq!(time.ratio.unwrap().median, 4.0);
    }

    #[test]
    fn the_baseline_may_be_the_same_store_or_absent() {
        let readings = [[10.0, 30.0], [8.0, 8.0], [1.0, 1.0], [1.0, 1.0]];
        let itself = row(Unit::PerSecond, Against::Itself("own"));
        let itself = line(itself, readings);
        assert_eq!(itself.ratio.unwrap().median, 2.0);
        assert_eq!(line(row(Unit::Processor, Against::Nothing), readings).ratio, None);
    }

    #[test]
    fn a_missing_baseline_gives_no_ratio() {
        let row = row(Unit::Time, Against::Etcd("other"));
        let line = line(row, [[1.0, 1.0]; 4]);
        assert_eq!(line.ratio, None);
    }
}
