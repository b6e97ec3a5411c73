//! `kvbench watch`: watches and leases beside etcd's, and the cost of the change history.

mod fan_out;
mod leases;
mod subject;
mod trials;

use std::time::Duration;

use self::subject::Subject;
use super::args::{WatchArgs, WatchTrial};
use super::cluster::{Cluster, ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::quantities::{self, Quantity, Round, Row};
use super::store::OperationError;
use super::trial::Servers;

/// How much longer than planned the trials on one cluster may take, as when an event is missing.
const OVERRUN_MAX: Duration = Duration::from_secs(120);

type Result<T, E = OperationError> = std::result::Result<T, E>;

/// One store's result.
struct Figure {
    quantity: Quantity,
    /// Whether to report the ratio between the stores.
    is_compared: bool,
}

impl Figure {
    fn new(name: &'static str, value: f64) -> Figure {
        Figure::of(Quantity::new(name, value))
    }

    fn of(quantity: Quantity) -> Figure {
        Figure { quantity, is_compared: false }
    }

    fn compared(quantity: Quantity) -> Figure {
        Figure { quantity, is_compared: true }
    }
}

/// Runs the selected trials.
///
/// # Errors
/// A server exits, a request fails, or a watcher receives too few or too many events.
pub(super) async fn run(args: &WatchArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    use WatchTrial::{FanOut, History, Latency, Leases, Stalled};
    let mut rows = Vec::new();
    // The trials of a group share a cluster.
    let groups = [
        (vec![Latency, Stalled], args.rounds),
        (vec![FanOut], args.rounds),
        (vec![History], args.rounds),
        (vec![Leases], 1),
    ];
    for (mut trials, count) in groups {
        trials.retain(|trial| args.only.contains(trial));
        let mut rounds = Vec::new();
        for number in (0..count).filter(|_| !trials.is_empty()) {
            rounds.push(match trials[..] {
                [FanOut] => fan_out::round(number, args, setup).await?,
                _ => round(number, &trials, args, setup).await?,
            });
        }
        rows.extend(quantities::rows(&rounds));
    }
    Ok(rows)
}

/// Measures the time from a put to its event.
///
/// # Errors
/// A request fails, or an event is missing.
pub(super) async fn latency(
    kind: StoreKind,
    cluster: &Cluster,
    duration: Duration,
) -> Result<Round> {
    let subject = Subject::connect(kind, cluster).await?;
    let figures = tokio::time::timeout(OVERRUN_MAX + duration, trials::latency(&subject, duration));
    Ok(figures.await??.into_iter().map(|it| it.quantity).collect())
}

async fn round(
    number: u32,
    trials: &[WatchTrial],
    args: &WatchArgs,
    setup: &ClusterSetup,
) -> Result<Round, KvbenchError> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let mut order = vec![(StoreKind::Quorate, &mut ours)];
    if setup.etcd.is_some() && trials != [WatchTrial::History] {
        order.insert(number as usize % 2, (StoreKind::Etcd, &mut theirs));
    }
    for (kind, figures) in order {
        let trial = async |cluster: &Cluster| measure(kind, cluster, trials, args).await;
        *figures = on_new_cluster(kind, args, setup, trial).await?;
    }
    let mut round = Round::new();
    for Figure { quantity, is_compared } in ours {
        let name = quantity.name();
        round.push(quantity.named(format!("{name}: quorate")));
        if let Some(etcd) = theirs.iter().map(|it| &it.quantity).find(|it| it.name() == name) {
            round.push(etcd.named(format!("{name}: etcd")));
            let ratio = quantity.value() / etcd.value();
            round.extend(
                is_compared.then(|| Quantity::new(format!("{name}: quorate / etcd"), ratio)),
            );
        }
    }
    Ok(round)
}

/// Starts a cluster, and runs a trial on it with a time limit.
async fn on_new_cluster<T>(
    kind: StoreKind,
    args: &WatchArgs,
    setup: &ClusterSetup,
    trial: impl AsyncFnOnce(&Cluster) -> Result<T>,
) -> Result<T, KvbenchError> {
    let mut cluster = Cluster::start(kind, setup).await?;
    let limit = OVERRUN_MAX + args.duration * 4 + args.hold;
    let measured = tokio::time::timeout(limit, Box::pin(trial(&cluster))).await;
    cluster.check_alive()?;
    let measured = measured.unwrap_or_else(|elapsed| Err(elapsed.into()));
    measured.map_err(|it| KvbenchError::Trial { trial: kind.name().into(), why: it.0 })
}

async fn measure(
    kind: StoreKind,
    cluster: &Cluster,
    trials: &[WatchTrial],
    args: &WatchArgs,
) -> Result<Vec<Figure>> {
    let subject = Subject::connect(kind, cluster).await?;
    if !matches!(trials, [WatchTrial::History | WatchTrial::Leases]) {
        subject.record_history(args.retention).await?;
    }
    let mut all = Vec::new();
    for trial in trials {
        let figures = match trial {
            WatchTrial::Latency => trials::latency(&subject, args.duration).await?,
            WatchTrial::FanOut => unreachable!("fan-out has rounds of its own"),
            WatchTrial::Stalled => trials::stalled(&subject, args).await?,
            WatchTrial::History => trials::history(&subject, args).await?,
            WatchTrial::Leases => leases::run(&subject, cluster, args).await?,
        };
        figures.iter().for_each(|it| eprintln!("{}: {}", kind.name(), it.quantity));
        all.extend(figures);
    }
    Ok(all)
}
