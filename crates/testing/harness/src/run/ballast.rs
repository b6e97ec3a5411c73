//! Ballast: keys that are written and deleted again, so that the cluster splits and merges the
//! workload's shards by itself. They lie outside the workload's prefix, so no history sees them.

use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use quorate_client::{Client, Order};
use quorate_proto::v1::{ClusterMap, ListMovesRequest};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::cluster::TIMEOUT;
use crate::faults::Reshardings;
use crate::wait::try_until;

/// The environment of the nodes. A workload's own data fits the size for merges.
pub(super) const ENVIRONMENT: [(&str, &str); 3] = [
    ("QUORATE_SHARD_SPLIT_BYTES", "1MiB"),
    ("QUORATE_SHARD_MERGE_BYTES", "512KiB"),
    ("QUORATE_TEST_MERGE_DELAY_MS", "1000"),
];

/// The ballast is one and a half times the size at which the initial shards split.
const KEYS_PER_SHARD: usize = 96;
const VALUE_BYTES: usize = 16 << 10;

/// The number of concurrent writes.
const WRITERS: usize = 4;

/// How long the cluster stays at rest between two phases, so that faults that wait for that see it.
const REST: Duration = Duration::from_millis(1_500);

/// How long a cluster at rest may take to react to a phase, before the next one begins anyway.
const REACTION: Duration = Duration::from_secs(10);

/// The longest wait for a split or merge that the next fault can interrupt.
const FAULT_DELAY_MAX: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Follows the splits and merges of one keyspace.
#[derive(Clone)]
pub(super) struct Lineage {
    client: Client,
    /// The shards at the start of the run.
    roots: Vec<u64>,
}

impl Lineage {
    /// Starts from the shards that the client's keyspace has in this map.
    pub(super) fn new(client: Client, map: &ClusterMap) -> Lineage {
        let keyspace = map.keyspace_named(client.keyspace_name()).map_or(0, |it| it.id);
        Lineage { client, roots: map.shards_in(keyspace).iter().map(|it| it.id).collect() }
    }

    /// Counts the splits and merges that this map shows as completed, without the `ordered` ones.
    pub(super) fn automatic(&self, map: &ClusterMap, ordered: Reshardings) -> Reshardings {
        let Reshardings { splits, merges } = Reshardings::descending_from(&self.roots, map);
        Reshardings {
            splits: splits.saturating_sub(ordered.splits),
            merges: merges.saturating_sub(ordered.merges),
        }
    }

    async fn completed(&self) -> Option<Reshardings> {
        Some(Reshardings::descending_from(&self.roots, &self.client.map().await.ok()?))
    }

    /// Waits until the cluster has completed a split or merge since `before`, and is at rest.
    async fn wait_for_reaction(&self, before: Option<Reshardings>) {
        let mut busy = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let listed = self.client.admin(Order::ListMoves(ListMovesRequest::default())).await;
            if !listed.is_ok_and(|report| report.moves.is_empty()) {
                busy = Instant::now();
            }
            let rest = busy.elapsed();
            if rest >= REACTION || rest >= REST && self.completed().await != before {
                return;
            }
        }
    }
}

/// A task that writes and deletes the ballast in turn. It stops on drop.
pub(super) struct Ballast {
    lineage: Lineage,
    task: JoinHandle<()>,
}

impl Ballast {
    pub(super) fn start(lineage: Lineage) -> Ballast {
        Ballast { task: tokio::spawn(cycle(lineage.clone())), lineage }
    }

    /// Waits for a split or merge to complete, and for another to be in progress. Both need every
    /// replica, so faults in close succession would prevent them all.
    pub(super) async fn wait_for_resharding(&self) {
        let Lineage { client, roots } = &self.lineage;
        let before = self.lineage.completed().await;
        try_until(FAULT_DELAY_MAX, || async {
            let map = client.map().await.ok()?;
            let has_advanced = Some(Reshardings::descending_from(roots, &map)) != before;
            (has_advanced && map.reshardings.iter().any(|it| !it.has_switched())).then_some(())
        })
        .await;
    }

    /// Stops once the cluster has both split and merged by itself, or after a timeout.
    pub(super) async fn finish(self, ordered: Reshardings) {
        try_until(TIMEOUT, || async {
            let done = self.lineage.automatic(&self.lineage.client.map().await.ok()?, ordered);
            (done.splits > 0 && done.merges > 0).then_some(())
        })
        .await;
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns a key of the ballast. In a range keyspace, half of them precede the workload's keys, and
/// half follow them.
fn key(number: usize) -> String {
    format!("{}-ballast-{number:05}", ["a", "z"][number % 2])
}

async fn cycle(lineage: Lineage) {
    let client = &lineage.client;
    for fills in [true, false].into_iter().cycle() {
        let before = lineage.completed().await;
        let write = |number| async move {
            loop {
                let is_done = match fills {
                    true => client.put(key(number), vec![b'b'; VALUE_BYTES]).await.is_ok(),
                    false => client.delete(key(number)).await.is_ok(),
                };
                if is_done {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let numbers = stream::iter(0..lineage.roots.len() * KEYS_PER_SHARD);
        numbers.for_each_concurrent(WRITERS, write).await;
        lineage.wait_for_reaction(before).await;
    }
}
