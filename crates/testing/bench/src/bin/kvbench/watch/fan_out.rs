//! Events per second to many watchers of one prefix, by API and by arrangement of the streams.

use std::time::Instant;

use tokio::task::JoinSet;

use super::subject::{Streams, Subject};
use super::{Result, on_new_cluster, trials};
use crate::args::WatchArgs;
use crate::cluster::{Cluster, ClusterSetup, StoreKind};
use crate::error::KvbenchError;
use crate::load::VALUE_BYTES;
use crate::quantities::{Quantity, Round};

/// The native API has no shared streams.
const ENTRANTS: [(&str, StoreKind, Streams); 5] = [
    ("native API, separate streams", StoreKind::Quorate, Streams::Separate),
    ("etcd, separate streams", StoreKind::Etcd, Streams::Separate),
    ("etcd API, separate streams", StoreKind::QuorateEtcd, Streams::Separate),
    ("etcd, shared streams", StoreKind::Etcd, Streams::Shared),
    ("etcd API, shared streams", StoreKind::QuorateEtcd, Streams::Shared),
];

/// The reported ratios, with the indexes of their entrants.
const RATIOS: [(&str, usize, usize); 4] = [
    ("separate streams: native API / etcd", 0, 1),
    ("separate streams: etcd API / etcd", 2, 1),
    ("shared streams: etcd API / etcd", 4, 3),
    ("native API with separate streams / etcd with shared streams", 0, 3),
];

/// Measures each entrant on a new cluster, where no earlier watchers remain.
///
/// # Errors
/// A server exits, a request fails, or a watcher receives too few or too many events.
pub(super) async fn round(
    number: u32,
    args: &WatchArgs,
    setup: &ClusterSetup,
) -> Result<Round, KvbenchError> {
    let mut order: Vec<_> = ENTRANTS.into_iter().enumerate().collect();
    order.retain(|(_, (_, kind, _))| *kind != StoreKind::Etcd || setup.etcd.is_some());
    if !number.is_multiple_of(2) {
        order.reverse();
    }
    let mut rates: [Option<Quantity>; ENTRANTS.len()] = Default::default();
    for (at, (name, kind, streams)) in order {
        let trial = async |cluster: &Cluster| measure(kind, cluster, streams, args).await;
        let rate = on_new_cluster(kind, args, setup, trial).await?;
        let rate = Quantity::of_job(format!("events per second: {name}"), rate);
        eprintln!("{rate}");
        rates[at] = Some(rate);
    }
    let ratio = |(name, this, base): (&str, usize, usize)| {
        Some(Quantity::new(name, rates[this].as_ref()?.value() / rates[base].as_ref()?.value()))
    };
    let ratios: Round = RATIOS.into_iter().filter_map(ratio).collect();
    Ok(rates.into_iter().flatten().chain(ratios).collect())
}

/// Returns the events per second from the first put to the last event.
async fn measure(
    kind: StoreKind,
    cluster: &Cluster,
    streams: Streams,
    args: &WatchArgs,
) -> Result<f64> {
    let WatchArgs { clients, watchers, events, .. } = *args;
    let subject = Subject::connect(kind, cluster).await?;
    subject.record_history(args.retention).await?;
    let mut tasks = JoinSet::new();
    for mut feed in subject.watch("fan", watchers as usize, 0, streams).await? {
        tasks.spawn(async move { feed.expect(events as usize).await });
    }
    let started = Instant::now();
    for client in 0..clients {
        let subject = subject.clone();
        tasks.spawn(async move {
            for _ in (client..events).step_by(clients as usize) {
                trials::put(&subject, "fan", VALUE_BYTES).await?;
            }
            Ok(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(f64::from(watchers) * f64::from(events) / started.elapsed().as_secs_f64())
}
