//! `kvbench overload`: throughput by offered load, and the recovery when that load falls.

mod report;
mod stubs;

use std::sync::Arc;
use std::time::Duration;

use quorate_loadgen::LatencySummary;

use self::report::{ClosedLoop, LoadReport, Step};
pub(super) use self::report::{missed_gates, plot, tables};
use self::stubs::Stubs;
use crate::args::{OverloadArgs, OverloadKind, name_of};
use crate::cluster::{Cluster, ClusterSetup, StoreKind};
use crate::error::KvbenchError;
use crate::load::{Failure, closed_loop, millis};
use crate::samples::{Sample, failures, latency, offer};
use crate::trial::Servers;

const CLIENTS: [u32; 3] = [1, 64, 256];

/// The deadline in closed loops, as in the other benchmarks.
const CLOSED_DEADLINE: Duration = Duration::from_secs(20);

/// The offered loads, as multiples of the best closed loop. The first defines normal latency.
const MULTIPLES: [f64; 5] = [0.5, 1.0, 1.5, report::GATED_MULTIPLE, 5.0];

/// The rates of the requests that must go on beside the load.
const OTHER_KEYS_RATE: f64 = 10.0;
const CUTS_RATE: f64 = 0.5;

/// How many seconds in a row must be normal after an overload.
const NORMAL_SECONDS: u64 = 3;

/// Measures each load on a new cluster.
///
/// # Errors
/// A server exits, or a closed loop completes no operation.
pub(super) async fn run(
    args: &OverloadArgs,
    setup: &ClusterSetup,
) -> Result<Vec<LoadReport>, KvbenchError> {
    let mut reports = Vec::new();
    for kind in &args.only {
        let mut cluster = Cluster::start(StoreKind::Quorate, setup).await?;
        cluster.wait_balanced().await?;
        let report = Box::pin(measure(args, *kind, &cluster.endpoints())).await;
        cluster.check_alive()?;
        let trial = name_of(kind);
        reports.push(report.map_err(|why| KvbenchError::Trial { trial, why: why.to_string() })?);
    }
    Ok(reports)
}

async fn measure(
    args: &OverloadArgs,
    kind: OverloadKind,
    endpoints: &[String],
) -> Result<LoadReport, Failure> {
    let (name, stubs) = (name_of(&kind), Stubs::connect(kind, endpoints).await?);
    // The first cut starts the change history, whose cost the capacity must include.
    stubs.clone().strict_cut(CLOSED_DEADLINE).await.map_err(|it| it.message)?;
    let (mut closed_loops, duration) = (Vec::new(), args.duration / 2);
    for clients in CLIENTS {
        let send = |stubs: Arc<Stubs>| stubs.send(CLOSED_DEADLINE);
        let tally = closed_loop(clients, duration, &stubs, send).await?;
        let per_second = tally.latencies.count() as f64 / duration.as_secs_f64();
        eprintln!("{name}: a closed loop of {clients} reaches {per_second:.0} per second");
        closed_loops.push(ClosedLoop { clients, per_second, errors: tally.errors });
    }
    let capacity = closed_loops.iter().map(|it| it.per_second).fold(0.0, f64::max);
    let (mut steps, mut normal) = (Vec::new(), None);
    for multiple in MULTIPLES {
        eprintln!("{name}: offering {:.0} per second", multiple * capacity);
        steps.push(Box::pin(step(args, &stubs, capacity, multiple, &mut normal)).await?);
    }
    let deadline_ms = millis(args.deadline);
    Ok(LoadReport { kind, name, deadline_ms, capacity, closed_loops, steps })
}

/// Offers one load. After an overload, it falls to the normal one without a pause.
async fn step(
    args: &OverloadArgs,
    stubs: &Arc<Stubs>,
    capacity: f64,
    multiple: f64,
    normal: &mut Option<LatencySummary>,
) -> Result<Step, Failure> {
    let window = args.duration / 3..args.duration / 3 + args.duration;
    let send = |_: usize| stubs.clone().send(args.deadline);
    let fall = async {
        if multiple < report::GATED_MULTIPLE {
            return Ok(Vec::new());
        }
        tokio::time::sleep(window.end).await;
        let duration = Duration::from_secs(report::RECOVERY_SECONDS + NORMAL_SECONDS);
        offer(MULTIPLES[0] * capacity, duration, send).await
    };
    let (load, others, cuts, after) = tokio::try_join!(
        offer(multiple * capacity, window.end, send),
        offer(OTHER_KEYS_RATE, window.end, |_| stubs.clone().put_other_key(args.deadline)),
        offer(CUTS_RATE, window.end, |_| stubs.clone().strict_cut(args.deadline)),
        fall,
    )?;
    let ended = |is_refused: Option<bool>| -> Vec<&Sample> {
        let within = load.iter().filter(|it| window.contains(&it.ended));
        within.filter(|it| it.failed.as_ref().map(|it| it.is_refused) == is_refused).collect()
    };
    let rate = |count: usize| count as f64 / args.duration.as_secs_f64();
    let served = latency(ended(None));
    Ok(Step {
        multiple,
        sent: rate(load.iter().filter(|it| window.contains(&it.sent)).count()),
        succeeded: rate(ended(None).len()),
        refused: rate(failures("refused", ended(Some(true)))),
        unknown: rate(failures("unknown", ended(Some(false)))),
        p99_ms: millis(served.p99),
        refusal_p50_ms: millis(latency(ended(Some(true))).p50),
        others_failed: failures("other keys", &others) + failures("strict cuts", &cuts),
        recovery_seconds: recovery(&after, normal.get_or_insert(served)),
    })
}

/// Returns the first of several normal seconds in a row. In those, no request fails, and the median
/// latency is within three times the normal one, or within the normal p99.
fn recovery(samples: &[Sample], normal: &LatencySummary) -> Option<u64> {
    (0..=report::RECOVERY_SECONDS).find(|first| {
        (*first..first + NORMAL_SECONDS).all(|second| {
            let due: Vec<&Sample> =
                samples.iter().filter(|it| it.due.as_secs() == second).collect();
            !due.is_empty()
                && due.iter().all(|it| it.failed.is_none())
                && latency(due).p50 <= normal.p99.max(3 * normal.p50)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One request per second, which is normal (`.`), slow (`s`) or fails (`x`).
    fn samples(seconds: &str) -> Vec<Sample> {
        let sample = |(number, letter): (usize, char)| {
            let due = Duration::from_secs(number as u64);
            let ended = due + Duration::from_millis(if letter == 's' { 40 } else { 10 });
            let failed = (letter == 'x').then(|| tonic::Status::unknown("").into());
            Sample { number, due, sent: due, ended, failed }
        };
        seconds.chars().enumerate().map(sample).collect()
    }

    #[test]
    fn recovery_needs_three_normal_seconds_in_a_row() {
        let after = |seconds| recovery(&samples(seconds), &latency(&samples(".")));
        assert_eq!(after("..."), Some(0));
        assert_eq!(after("x..s..."), Some(4));
        assert_eq!(after("xxxxxsssss..."), Some(10));
        assert_eq!(after("xxxxxssssss..."), None);
        assert_eq!(after(""), None);
    }
}
