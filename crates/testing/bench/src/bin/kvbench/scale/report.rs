//! The ratios, warnings, table and plot of `kvbench scale`.

use std::fmt;
use std::path::Path;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use crate::cluster::StoreKind;
use crate::error::KvbenchError;
use crate::plot::{self, Axis, Curve, Panel};
use crate::quota::Saturation;
use crate::report::show_ratio;
use crate::stats::{Quartiles, ratios};
use crate::trial::{TrialResult, Workload};

const WORKLOADS: [Workload; 2] = [Workload::Put, Workload::Get];

/// A quota, or the machine, counts as a limit when this much of it is used.
const SATURATED: f64 = 0.9;

/// A store and its number of nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) kind: StoreKind,
    pub(super) nodes: u32,
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} nodes", self.kind.name(), self.nodes)
    }
}

/// One trial.
#[derive(Clone, Serialize)]
pub(super) struct Sample {
    #[serde(skip)]
    of: (Size, Workload),
    #[serde(flatten)]
    result: TrialResult,
    #[serde(flatten)]
    saturation: Saturation,
    /// The cores that the load generator used.
    client_cores: f64,
    /// Each replica that sees a change counts it.
    leader_changes: u64,
}

impl Sample {
    pub(super) fn new(
        size: Size,
        workload: Workload,
        result: TrialResult,
        leader_changes: u64,
    ) -> Sample {
        let client_cores = result.client_cpu_us * result.per_second / 1e6;
        let saturation = result.saturation;
        Sample { of: (size, workload), result, saturation, client_cores, leader_changes }
    }

    /// Returns the reasons to doubt that the quota determined the rate.
    fn doubts(&self) -> impl Iterator<Item = &'static str> {
        let Saturation { busiest_quota, throttled, machine, .. } = self.saturation;
        // A node that is throttled in every period can still be charged less than a small quota.
        let used = busiest_quota.max(throttled);
        let all = [
            (machine > SATURATED, "the machine was saturated; lower --cpu"),
            (used < SATURATED, "no node used up its quota; raise --clients-per-node"),
            (self.leader_changes > 0, "leaders changed; raise --cpu or shorten --period"),
            (self.result.failed > 0, "operations failed; lower --clients-per-node"),
        ];
        all.into_iter().filter_map(|(applies, doubt)| applies.then_some(doubt))
    }
}

/// One workload on one size of cluster, over all rounds.
#[derive(Serialize)]
pub(crate) struct Point {
    operation: Workload,
    store: &'static str,
    nodes: u32,
    /// The median.
    per_second: f64,
    /// The ratio to the same store's smallest cluster.
    to_smallest: Option<Quartiles>,
    /// The ratio to the fastest etcd cluster of each round.
    to_best_etcd: Option<Quartiles>,
    rounds: Vec<Sample>,
}

fn median(rounds: &[Sample], read: impl Fn(&Sample) -> f64) -> f64 {
    Quartiles::of(rounds.iter().map(read).collect()).map_or(0.0, |all| all.median)
}

impl Point {
    fn new(size: Size, operation: Workload, sizes: &[Size], samples: &[Sample]) -> Point {
        let of = |size: Size| samples.iter().filter(move |it| it.of == (size, operation));
        let rate = |size: &Size, round| Some(of(*size).nth(round)?.result.per_second);
        let rounds: Vec<Sample> = of(size).cloned().collect();
        let ratio_to = |base: &dyn Fn(usize) -> Option<f64>| {
            Quartiles::of(ratios((0..rounds.len()).map(|round| (rate(&size, round), base(round)))))
        };
        let of_store = |kind| sizes.iter().filter(move |it| it.kind == kind);
        Point {
            operation,
            store: size.kind.name(),
            nodes: size.nodes,
            per_second: median(&rounds, |it| it.result.per_second),
            to_smallest: ratio_to(&|round| rate(of_store(size.kind).next()?, round)),
            to_best_etcd: ratio_to(&|round| {
                of_store(StoreKind::Etcd).filter_map(|etcd| rate(etcd, round)).reduce(f64::max)
            }),
            rounds,
        }
    }

    /// Returns the title and text of each column.
    fn cells(&self) -> [(&'static str, String); 14] {
        let percent =
            |read: fn(&Sample) -> f64| format!("{:.0}%", 100.0 * median(&self.rounds, read));
        let total = |read: fn(&Sample) -> u64| self.rounds.iter().map(read).sum::<u64>();
        [
            ("", self.operation.name().to_owned()),
            ("store", self.store.to_owned()),
            ("nodes", self.nodes.to_string()),
            ("per\nsecond", format!("{:.0}", self.per_second)),
            ("to smallest", self.to_smallest.map(show_ratio).unwrap_or_default()),
            ("to best etcd", self.to_best_etcd.map(show_ratio).unwrap_or_default()),
            ("server\nµs/op", format!("{:.0}", median(&self.rounds, |it| it.result.server_cpu_us))),
            ("quota,\nmean", percent(|it| it.saturation.mean_quota)),
            ("quota,\nbusiest", percent(|it| it.saturation.busiest_quota)),
            ("periods\nthrottled", percent(|it| it.saturation.throttled)),
            ("machine\nbusy", percent(|it| it.saturation.machine)),
            ("client\ncores", format!("{:.2}", median(&self.rounds, |it| it.client_cores))),
            ("leader\nchanges", total(|it| it.leader_changes).to_string()),
            ("errors", total(|it| it.result.failed).to_string()),
        ]
    }
}

/// The results of all rounds.
pub(crate) struct ScaleReport {
    pub(crate) points: Vec<Point>,
    pub(crate) warnings: Vec<String>,
}

impl ScaleReport {
    /// Each store's `sizes` must ascend, and `samples` must be in the order of their rounds.
    pub(super) fn new(sizes: &[Size], samples: &[Sample]) -> ScaleReport {
        let (mut points, mut warnings) = (Vec::new(), Vec::new());
        for operation in WORKLOADS {
            for size in sizes {
                let point = Point::new(*size, operation, sizes, samples);
                for (sample, round) in point.rounds.iter().zip(1..) {
                    let trial = format!("{size}, {}, round {round}", operation.name());
                    warnings.extend(sample.doubts().map(|doubt| format!("{trial}: {doubt}")));
                }
                points.push(point);
            }
        }
        ScaleReport { points, warnings }
    }

    /// Formats the points, followed by the warnings.
    pub(crate) fn table(&self) -> String {
        let mut table = Table::new();
        let titles = self.points.iter().take(1).flat_map(Point::cells).map(|(title, _)| title);
        table.load_preset(presets::NOTHING).set_header(titles);
        table.add_rows(self.points.iter().map(|point| point.cells().map(|(_, text)| text)));
        for column in table.column_iter_mut().skip(2) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        self.warnings.iter().fold(table.trim_fmt(), |text, it| text + "\nwarning: " + it)
    }

    /// Plots the rates of nodes that had `cpu` percent of a core each.
    ///
    /// # Errors
    /// See [`plot::write`].
    pub(crate) fn plot(&self, file: &Path, cpu: u32) -> Result<(), KvbenchError> {
        let panels = WORKLOADS.map(|operation| {
            let curves = [StoreKind::Quorate, StoreKind::Etcd].map(|kind| {
                let all = self.points.iter();
                let own = all.filter(|it| (it.store, it.operation) == (kind.name(), operation));
                let points = own.map(|it| (f64::from(it.nodes), it.per_second / 1e3)).collect();
                Curve { name: kind.name().to_owned(), kind, points }
            });
            let curves = curves.into_iter().filter(|curve| !curve.points.is_empty()).collect();
            Panel { title: format!("{}: thousands per second", operation.name()), curves }
        });
        let end = self.points.iter().map(|point| point.nodes).max().unwrap_or_default() + 1;
        let axis = Axis {
            title: &format!("nodes, each with {cpu}% of a core"),
            end: f64::from(end),
            labels: (end as usize + 1).min(16),
            label: &|nodes| format!("{nodes:.0}"),
        };
        plot::write(file, &axis, &panels)
    }
}
