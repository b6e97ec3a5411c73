//! Named quantities that are measured once per round.

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::stats::Quartiles;

/// The name and value of each quantity in one round.
pub(super) type Round = Vec<(String, f64)>;

/// One quantity over all rounds.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    name: String,
    #[serde(flatten)]
    quartiles: Quartiles,
    rounds: Vec<f64>,
}

/// Returns two quantities and their ratio.
pub(super) fn compare(
    unit: &str,
    (name, value): (&str, f64),
    (base_name, base): (&str, f64),
) -> Round {
    eprintln!("{unit}: {name} {value:.2}, {base_name} {base:.2}");
    vec![
        (format!("{unit}: {name}"), value),
        (format!("{unit}: {base_name}"), base),
        (format!("{unit}: {name} / {base_name}"), value / base),
    ]
}

/// Summarizes rounds that have the same quantities in the same order.
pub(super) fn rows(rounds: &[Round]) -> Vec<Row> {
    let rows = rounds.first().into_iter().flatten().enumerate().filter_map(|(at, (name, _))| {
        let rounds: Vec<f64> = rounds.iter().map(|round| round[at].1).collect();
        Some(Row { name: name.clone(), quartiles: Quartiles::of(rounds.clone())?, rounds })
    });
    rows.collect()
}

/// Formats the rows with their extremes, since one round with a starved client matters.
pub(super) fn table(rows: &[Row]) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["", "median", "lowest", "highest"]);
    for Row { name, quartiles, rounds } in rows {
        let extreme =
            |pick: fn(f64, f64) -> f64| rounds.iter().copied().fold(quartiles.median, pick);
        let values = [quartiles.median, extreme(f64::min), extreme(f64::max)];
        table.add_row([name.clone()].into_iter().chain(values.map(|value| format!("{value:.2}"))));
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.to_string()
}
