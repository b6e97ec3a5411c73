//! `kvbench --versus`: what a change of `kvnode` gains, to a few per cent on a noisy machine.
//!
//! The speed of a shared machine changes within seconds, by more than most changes gain. So a
//! cluster of each program runs all the time, and the load goes to and fro several times a second.
//! What a cluster puts off, such as a checkpoint, may fall into the other's turn: it is not for
//! changes of that, nor for etcd.

use std::time::Duration;

use comfy_table::{Table, presets};
use serde::Serialize;

use super::cluster::{Kind, Setup};
use super::fatal::Fatal;
use super::report::show_ratio;
use super::rounds::{Contender, LOAD_CLIENTS, Plan};
use super::slice::{Figures, Shape, Work};
use super::stats::Spread;
use super::visit::{Visit, Way};

/// How long a turn is measured.
const TURN: Duration = Duration::from_millis(200);
/// How long it runs before that: all clients begin at once, which they do not later.
const TURN_WARM_UP: Duration = Duration::from_millis(30);

/// One kind of load, on this program and on the other.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    contender: Contender,
    operation: Work,
    clients: u32,
    this: Mean,
    other: Mean,
    /// The rate of this one to the other's, over the rounds.
    ratio: Option<Spread>,
}

/// The figures of several turns together.
#[derive(Debug, Serialize)]
struct Mean {
    per_second: f64,
    server_cpu_us: f64,
}

impl Mean {
    /// Of sums: the processor time of one turn is only a few ticks of its clock.
    fn of(turns: &[Figures]) -> Mean {
        let sum = |of: fn(&Figures) -> f64| turns.iter().map(of).sum::<f64>();
        let operations = sum(|turn| turn.operations as f64);
        Mean {
            per_second: operations / sum(|turn| turn.seconds),
            server_cpu_us: sum(|turn| turn.server_cpu_us * turn.operations as f64) / operations,
        }
    }
}

/// Carries out a plan for both; progress goes to standard error.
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
    let mut shape = Shape { duration: TURN, ..plan.shape.clone() };
    for visit in visits.iter_mut() {
        visit.measure(way, operation, clients, &shape).await?;
    }
    shape.warm_up = TURN_WARM_UP;
    let in_round = plan.shape.duration.div_duration_f64(TURN).ceil() as usize;
    let mut turns = [Vec::new(), Vec::new()];
    for _ in 0..in_round * plan.rounds as usize {
        for (visit, turns) in visits.iter_mut().zip(&mut turns) {
            let (slice, figures) = visit.slice(way, operation, clients, &shape).await?;
            if let Some(why) = figures.first_failure {
                return Err(Fatal::Slice { slice, why });
            }
            turns.push(figures);
        }
    }
    let [this, other] = &turns;
    let rounds = this.chunks(in_round).zip(other.chunks(in_round));
    let ratios = rounds.map(|(this, other)| Mean::of(this).per_second / Mean::of(other).per_second);
    let ratio = Spread::of(ratios.collect());
    Ok(Row { contender, operation, clients, this: Mean::of(this), other: Mean::of(other), ratio })
}

/// The rows for people.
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
