//! The results of `kvbench overload`: gates, tables and the plot.

use std::path::Path;

use serde::Serialize;

use crate::args::OverloadKind;
use crate::cluster::StoreKind;
use crate::error::KvbenchError;
use crate::plot::{self, Axis, Curve, Panel};
use crate::quantities::markdown;

/// The multiple of the capacity to which the gates apply.
pub(super) const GATED_MULTIPLE: f64 = 2.0;

/// How soon a load must be normal again.
pub(super) const RECOVERY_SECONDS: u64 = 10;

/// The share of its peak that a load must keep.
const KEPT_MIN: f64 = 0.8;

/// The share of the requests whose outcome may be unknown.
const UNKNOWN_MAX: f64 = 0.01;

/// The share of the offered load that must be sent for a step to count.
const SENT_MIN: f64 = 0.9;

#[derive(Debug, Serialize)]
pub(super) struct ClosedLoop {
    pub(super) clients: u32,
    pub(super) per_second: f64,
    pub(super) errors: u64,
}

/// The results at one offered load. Requests are counted per second.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Step {
    pub(super) multiple: f64,
    /// The mean rate of the closed loops before and after it.
    pub(super) peak: f64,
    /// The least and the greatest share of the peak that a round kept.
    pub(super) kept_range: [f64; 2],
    pub(super) offered: f64,
    pub(super) sent: f64,
    pub(super) succeeded: f64,
    pub(super) refused: f64,
    pub(super) unknown: f64,
    /// Of the requests that succeeded.
    pub(super) p99_ms: f64,
    pub(super) refusal_p50_ms: f64,
    /// The total of the puts of other keys and the strict cuts that failed.
    pub(super) others_failed: usize,
    /// `None` if it took too long, and below the gated multiple.
    pub(super) recovery_seconds: Option<u64>,
}

impl Step {
    /// Returns the round of median throughput, with the other failures of all rounds and the
    /// recovery after the last.
    pub(super) fn median(mut rounds: Vec<Step>) -> Step {
        let recovery_seconds = rounds.last().and_then(|it| it.recovery_seconds);
        let others_failed = rounds.iter().map(|it| it.others_failed).sum();
        rounds.sort_by(|a, b| a.kept().total_cmp(&b.kept()));
        let kept_range = [0, rounds.len() - 1].map(|at| rounds[at].kept());
        Step { kept_range, others_failed, recovery_seconds, ..rounds[rounds.len() / 2] }
    }

    fn kept(&self) -> f64 {
        self.succeeded / self.peak
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct LoadReport {
    #[serde(skip)]
    pub(super) kind: OverloadKind,
    pub(super) name: String,
    pub(super) deadline_ms: f64,
    pub(super) closed_loops: Vec<ClosedLoop>,
    pub(super) steps: Vec<Step>,
}

impl LoadReport {
    fn missed_at(&self, step: &Step) -> Vec<String> {
        let Step { offered, sent, unknown, refusal_p50_ms, others_failed, .. } = *step;
        let kept = step.kept();
        // The puts saturate whole nodes, where a write can run out of time at any stage.
        let is_contended = matches!(self.kind, OverloadKind::Transfers | OverloadKind::Lock);
        // A lock's contenders ask to wait.
        let refuses_early = self.kind == OverloadKind::Transfers;
        let gates = [
            (sent < SENT_MIN * offered, format!("only {sent:.0} of {offered:.0}/s were sent")),
            (kept < KEPT_MIN, format!("it keeps {kept:.2} of its peak, less than {KEPT_MIN}")),
            (step.recovery_seconds.is_none(), format!("recovery takes over {RECOVERY_SECONDS} s")),
            (
                is_contended && unknown > UNKNOWN_MAX * sent,
                format!("{unknown:.1} of {sent:.0}/s have an unknown outcome"),
            ),
            (
                others_failed > 0,
                format!("{others_failed} puts of other keys or strict cuts failed"),
            ),
            (
                refuses_early && refusal_p50_ms > self.deadline_ms / 2.0,
                format!("refusals take {refusal_p50_ms:.0} ms, over half of the deadline"),
            ),
        ];
        let missed = gates.into_iter().filter(|(is_missed, _)| *is_missed);
        missed.map(|(_, what)| format!("{} at twice its capacity: {what}", self.name)).collect()
    }
}

/// Describes the gates that the results miss.
pub(crate) fn missed_gates(loads: &[LoadReport]) -> Vec<String> {
    let mut missed = Vec::new();
    for load in loads {
        missed.extend(load.closed_loops.iter().filter(|it| it.errors > 0).map(|it| {
            format!("{}: a closed loop of {} has {} errors", load.name, it.clients, it.errors)
        }));
        let gated = load.steps.iter().filter(|it| it.multiple == GATED_MULTIPLE);
        missed.extend(gated.flat_map(|step| load.missed_at(step)));
    }
    missed
}

pub(crate) fn tables(loads: &[LoadReport]) -> String {
    let closed = loads.iter().flat_map(|load| {
        load.closed_loops.iter().map(move |it| {
            [
                load.name.clone(),
                it.clients.to_string(),
                format!("{:.0}", it.per_second),
                format!("{:.2}", it.per_second / load.closed_loops[0].per_second),
                it.errors.to_string(),
            ]
        })
    });
    let open = loads.iter().flat_map(|load| load.steps.iter().map(move |it| cells(load, it)));
    let header = [
        "Open loop",
        "Sent/s",
        "Succeeded/s",
        "Of the peak",
        "Refused/s",
        "Unknown/s",
        "p99, ms",
        "Refusal p50, ms",
        "Others failed",
        "Recovery, s",
    ];
    let closed = markdown(["Closed loop", "Clients", "Per second", "Ratio", "Errors"], closed);
    format!("{closed}\n\n{}", markdown(header, open))
}

fn cells(load: &LoadReport, step: &Step) -> [String; 10] {
    [
        format!("{} × {}", load.name, step.multiple),
        format!("{:.0}", step.sent),
        format!("{:.0}", step.succeeded),
        match step.kept_range {
            [least, most] if least < most => format!("{:.2} ({least:.2}–{most:.2})", step.kept()),
            _ => format!("{:.2}", step.kept()),
        },
        format!("{:.1}", step.refused),
        format!("{:.1}", step.unknown),
        format!("{:.0}", step.p99_ms),
        format!("{:.0}", step.refusal_p50_ms),
        step.others_failed.to_string(),
        match step.recovery_seconds {
            Some(seconds) => seconds.to_string(),
            None if step.multiple < GATED_MULTIPLE => String::new(),
            None => format!("over {RECOVERY_SECONDS}"),
        },
    ]
}

/// Plots each load by the rate that was really sent.
///
/// # Errors
/// See [`plot::write`].
pub(crate) fn plot(file: &Path, loads: &[LoadReport]) -> Result<(), KvbenchError> {
    let panel = |load: &LoadReport| {
        let curve = |name: &str, rate: fn(&Step) -> f64| {
            let point =
                |it: &Step| (it.multiple * it.sent / it.offered, 100.0 * rate(it) / it.peak);
            let points = load.steps.iter().map(point).collect();
            Curve { name: name.to_owned(), kind: StoreKind::Quorate, points }
        };
        let curves =
            vec![curve("succeeded", |it| it.succeeded), curve("unknown outcome", |it| it.unknown)];
        Panel { title: format!("{}: % of the peak", load.name), curves }
    };
    let end = loads.iter().flat_map(|it| &it.steps).map(|it| it.multiple).fold(1.0, f64::max);
    let label = &|multiple: &f64| format!("{multiple:.0}");
    let axis = Axis { title: "offered load / capacity", end, labels: 6, label };
    plot::write(file, &axis, &loads.iter().map(panel).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missed(step: Step, errors: u64) -> Vec<String> {
        missed_gates(&[LoadReport {
            kind: OverloadKind::Transfers,
            name: "transfers".into(),
            deadline_ms: 2_000.0,
            closed_loops: vec![ClosedLoop { clients: 256, per_second: 400.0, errors }],
            steps: vec![step],
        }])
    }

    #[test]
    fn the_median_round_hides_no_failure_of_another_request() {
        let round = |(succeeded, peak, others_failed)| Step {
            peak,
            succeeded,
            others_failed,
            ..Step::default()
        };
        let step = Step::median([(1.0, 1.0, 1), (2.0, 8.0, 2), (3.0, 6.0, 0)].map(round).into());
        assert_eq!((step.kept(), step.kept_range, step.others_failed), (0.5, [0.25, 1.0], 3));
    }

    #[test]
    fn each_gate_can_be_missed_alone() {
        let good = Step { multiple: 2.0, sent: 800.0, succeeded: 405.0, ..Step::default() };
        let good = Step { peak: 500.0, offered: 800.0, recovery_seconds: Some(10), ..good };
        assert_eq!(missed(good, 0), [""; 0]);
        for (step, errors, expected) in [
            (good, 3, "a closed loop of 256 has 3 errors"),
            (Step { sent: 700.0, ..good }, 0, "only 700 of 800/s"),
            (Step { succeeded: 395.0, ..good }, 0, "keeps 0.79 of its peak"),
            (Step { recovery_seconds: None, ..good }, 0, "over 10 s"),
            (Step { unknown: 9.0, ..good }, 0, "unknown outcome"),
            (Step { others_failed: 1, ..good }, 0, "strict cuts failed"),
            (Step { refusal_p50_ms: 1_100.0, ..good }, 0, "refusals take 1100 ms"),
        ] {
            let found = missed(step, errors);
            assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        }
    }
}
