//! `kvbench --versus`: compares two `kvnode` binaries.
//!
//! It uses [`interleave`] to resolve differences of a few percent on a noisy machine.

use comfy_table::{Table, presets};
use serde::Serialize;

use super::cluster::{Kind, Setup};
use super::fatal::Fatal;
use super::report::show_ratio;
use super::rounds::{Contender, LOAD_CLIENTS, Plan};
use super::slice::Work;
use super::stats::Spread;
use super::turns::{self, Mean};
use super::visit::{Visit, Way};

/// The results of one workload on both binaries.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    contender: Contender,
    operation: Work,
    clients: u32,
    this: Mean,
    other: Mean,
    /// The per-round throughput ratio of `this` to `other`.
    ratio: Option<Spread>,
}

/// Runs the plan on both binaries, printing progress to standard error.
///
/// # Errors
/// A cluster does not start, or an operation fails.
pub(super) async fn run(plan: &Plan, this: &Setup, other: &Setup) -> Result<Vec<Row>, Fatal> {
    let mut visits = [loaded(plan, this).await?, loaded(plan, other).await?];
    let mut rows = Vec::new();
    for contender in [Contender::QuorateBare, Contender::QuorateNative] {
        for &operation in &plan.operations {
            for &clients in &plan.clients {
                rows.push(row(plan, &mut visits, contender, operation, clients).await?);
            }
        }
    }
    Ok(rows)
}

async fn loaded(plan: &Plan, setup: &Setup) -> Result<Visit, Fatal> {
    let name = setup.kvnode.display().to_string();
    let mut visit = Visit::start(&name, Kind::Quorate, setup, plan.connections).await?;
    visit.measure(Way::Bare, Work::Load, LOAD_CLIENTS, &plan.shape).await?;
    Ok(visit)
}

async fn row(
    plan: &Plan,
    visits: &mut [Visit; 2],
    contender: Contender,
    operation: Work,
    clients: u32,
) -> Result<Row, Fatal> {
    let (_, way) = contender.is();
    let (mut this, mut other, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..plan.rounds {
        let round = turns::take(visits, way, operation, clients, &plan.shape).await?;
        ratios.push(Mean::of(&round[0]).per_second / Mean::of(&round[1]).per_second);
        this.extend_from_slice(&round[0]);
        other.extend_from_slice(&round[1]);
    }
    let (this, other) = (Mean::of(&this), Mean::of(&other));
    Ok(Row { contender, operation, clients, this, other, ratio: Spread::of(ratios) })
}

/// Formats the rows as a text table.
pub(super) fn table(rows: &[Row]) -> String {
    let mut table = Table::new();
    let titles = ["WAY", "OPERATION", "CLIENTS", "THIS", "OTHER", "THIS / OTHER"];
    table.load_preset(presets::NOTHING).set_header(titles);
    let show = |mean: &Mean| format!("{:.0}/s, {:.0} µs", mean.per_second, mean.server_cpu_us);
    for row in rows {
        table.add_row([
            row.contender.name().to_owned(),
            row.operation.name().to_owned(),
            row.clients.to_string(),
            show(&row.this),
            show(&row.other),
            row.ratio.map(show_ratio).unwrap_or_default(),
        ]);
    }
    format!("{}\n\nrates, and server CPU per operation; the ratio is of rates", table.trim_fmt())
}
