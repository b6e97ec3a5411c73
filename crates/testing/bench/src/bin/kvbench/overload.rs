//! `kvbench overload`: throughput by offered load, and the recovery when that load falls.

mod cores;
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
const MULTIPLES: [f64; 4] = [0.5, 1.0, report::GATED_MULTIPLE, 5.0];

/// The rounds at the gated multiple. The rate of large puts varies the most between rounds.
const ROUNDS: usize = 3;
const LARGE_ROUNDS: usize = 9;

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
        let report = Box::pin(measure(args, *kind, &cluster)).await;
        cluster.check_alive()?;
        let trial = name_of(kind);
        reports.push(report.map_err(|why| KvbenchError::Trial { trial, why: why.to_string() })?);
    }
    Ok(reports)
}

async fn measure(
    args: &OverloadArgs,
    kind: OverloadKind,
    cluster: &Cluster,
) -> Result<LoadReport, Failure> {
    let _cores = cores::divide(cluster.process_ids())?;
    let (name, stubs) = (name_of(&kind), Stubs::connect(kind, &cluster.endpoints()).await?);
    // The first cut starts the change history, whose cost the capacity must include.
    stubs.clone().strict_cut(CLOSED_DEADLINE).await.map_err(|it| it.message)?;
    let mut closed_loops = Vec::new();
    for clients in CLIENTS {
        let closed = closed(args, &stubs, clients).await?;
        eprintln!("{name}: a closed loop of {clients} reaches {:.0} per second", closed.per_second);
        closed_loops.push(closed);
    }
    let best = closed_loops.iter_mut().max_by(|a, b| a.per_second.total_cmp(&b.per_second));
    let best = best.expect("there are closed loops");
    let (mut capacity, mut steps, mut normal) = (best.per_second, Vec::new(), None);
    let gated_rounds = if kind == OverloadKind::LargePuts { LARGE_ROUNDS } else { ROUNDS };
    for multiple in MULTIPLES {
        let count = if multiple == report::GATED_MULTIPLE { gated_rounds } else { 1 };
        let mut rounds = Vec::new();
        for round in 1..=count {
            eprintln!("{name}: offering {:.0} per second", multiple * capacity);
            let falls = multiple >= report::GATED_MULTIPLE && round == count;
            let step = Box::pin(step(args, &stubs, capacity, multiple, falls, &mut normal)).await?;
            // The speed of a machine drifts, so a step is compared with the loops next to it.
            let after = closed(args, &stubs, best.clients).await?;
            best.errors += after.errors;
            rounds.push(Step { peak: capacity.midpoint(after.per_second), ..step });
            capacity = after.per_second;
        }
        steps.push(Step::median(rounds));
    }
    Ok(LoadReport { kind, name, deadline_ms: millis(args.deadline), closed_loops, steps })
}

/// Runs a closed loop, beside the same other requests as an open one.
async fn closed(
    args: &OverloadArgs,
    stubs: &Arc<Stubs>,
    clients: u32,
) -> Result<ClosedLoop, Failure> {
    let (send, duration) = (|stubs: Arc<Stubs>| stubs.send(CLOSED_DEADLINE), args.duration / 2);
    let (tally, others_failed) = tokio::try_join!(
        closed_loop(clients, duration, stubs, send),
        offer_others(stubs, duration + duration / 4, CLOSED_DEADLINE),
    )?;
    let per_second = tally.latencies.count() as f64 / duration.as_secs_f64();
    Ok(ClosedLoop { clients, per_second, errors: tally.errors + others_failed as u64 })
}

/// Sends the puts of other keys and the strict cuts, and returns how many failed.
async fn offer_others(
    stubs: &Arc<Stubs>,
    duration: Duration,
    deadline: Duration,
) -> Result<usize, Failure> {
    let (puts, cuts) = tokio::try_join!(
        offer(OTHER_KEYS_RATE, duration, |_| stubs.clone().put_other_key(deadline)),
        offer(CUTS_RATE, duration, |_| stubs.clone().strict_cut(deadline)),
    )?;
    Ok(failures("other keys", &puts) + failures("strict cuts", &cuts))
}

/// Offers one load. If it `falls`, the normal one follows without a pause.
async fn step(
    args: &OverloadArgs,
    stubs: &Arc<Stubs>,
    capacity: f64,
    multiple: f64,
    falls: bool,
    normal: &mut Option<LatencySummary>,
) -> Result<Step, Failure> {
    let window = args.duration / 3..args.duration / 3 + args.duration;
    let send = |_: usize| stubs.clone().send(args.deadline);
    let fall = async {
        if !falls {
            return Ok(Vec::new());
        }
        tokio::time::sleep(window.end).await;
        let duration = Duration::from_secs(report::RECOVERY_SECONDS + NORMAL_SECONDS);
        offer(MULTIPLES[0] * capacity, duration, send).await
    };
    let (load, others_failed, after) = tokio::try_join!(
        offer(multiple * capacity, window.end, send),
        offer_others(stubs, window.end, args.deadline),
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
        offered: multiple * capacity,
        sent: rate(load.iter().filter(|it| window.contains(&it.sent)).count()),
        succeeded: rate(ended(None).len()),
        refused: rate(failures("refused", ended(Some(true)))),
        unknown: rate(failures("unknown", ended(Some(false)))),
        p99_ms: millis(served.p99),
        refusal_p50_ms: millis(latency(ended(Some(true))).p50),
        others_failed,
        recovery_seconds: recovery(&after, normal.get_or_insert(served)),
        ..Step::default()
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
