//! Output of `cluster settings`.

use std::io;

use serde_json::{Value, json};

use super::Output;
use super::table::{Align, Column, Severity, Table};
use crate::output::encoding::escape;
use crate::output::format::Format;
use crate::output::view::{ClusterView, node_names};
use crate::output::wire::SettingStatus;

const COLUMNS: [Column; 4] = [
    Column("SETTING", Align::Left),
    Column("VALUE", Align::Left),
    Column("NODES", Align::Left),
    Column("SOURCE", Align::Left),
];

impl Output {
    /// Prints one row for each value and source of a setting. A table marks the settings whose
    /// values differ between nodes.
    pub fn settings(&mut self, view: &ClusterView) -> io::Result<()> {
        let rows = rows(view);
        let cells = |it: &SettingStatus, nodes: String| {
            let [name, value, source] =
                [&it.name, &it.value, &it.source].map(|text| escape(text.as_bytes()));
            vec![name, value, nodes, source]
        };
        match self.format_or(Format::Table) {
            Format::Json => {
                let each = rows.iter().map(|(it, ids)| {
                    let SettingStatus { name, value, source } = it;
                    json!({ "name": name, "value": value, "source": source, "node_ids": ids })
                });
                self.json(&json!({ "settings": each.collect::<Vec<Value>>() }))
            }
            Format::Raw | Format::Tsv => rows
                .iter()
                .try_for_each(|(it, ids)| self.line(cells(it, node_names(ids)).join("\t"))),
            Format::Table => {
                let mut table = Table::new(&COLUMNS);
                for (it, ids) in &rows {
                    let differs = rows
                        .iter()
                        .any(|(other, _)| other.name == it.name && other.value != it.value);
                    let severity = if differs { Severity::Warning } else { Severity::Plain };
                    let is_all = ids.len() == view.nodes.len();
                    table.row(
                        severity,
                        cells(it, if is_all { "all".into() } else { node_names(ids) }),
                    );
                }
                self.table(&table)
            }
        }
    }
}

/// Groups the nodes that agree, and keeps the rows of a setting together.
fn rows(view: &ClusterView) -> Vec<(SettingStatus, Vec<u64>)> {
    let mut statuses = Vec::from_iter(view.nodes.iter().filter_map(|it| it.status.as_ref().ok()));
    statuses.sort_by_key(|status| status.node_id);
    let mut rows: Vec<(SettingStatus, Vec<u64>)> = Vec::new();
    for status in statuses {
        for setting in &status.settings {
            if let Some((_, ids)) = rows.iter_mut().find(|(known, _)| known == setting) {
                ids.push(status.node_id);
                continue;
            }
            let last = rows.iter().rposition(|(known, _)| known.name == setting.name);
            let at = last.map_or(rows.len(), |last| last + 1);
            rows.insert(at, (setting.clone(), vec![status.node_id]));
        }
    }
    rows
}
