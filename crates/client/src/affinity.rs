//! Chooses the replica that serves the requests for a CRDT shard.
//!
//! The choice is sticky, so that a client usually sees its own updates, and deterministic, so that
//! successive processes do too. An update cannot be retried once it may have arrived, so a node
//! that has been quiet is probed first.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::pool::{Connection, ConnectionHealth};
use crate::router::{Router, RoutingTable};

/// A node that has responded within this time is used without a probe.
const QUIET_MAX: Duration = Duration::from_secs(1);

/// How long a probe may take before the next candidate is probed too.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// With a short timeout, the delay shrinks so that this many candidates fit.
const HEDGES_MIN: u32 = 8;

/// How long a choice stands before a nearer replica is considered again.
const CHOICE_TTL: Duration = Duration::from_secs(10);

/// The node chosen for each shard id, and when. `None` is for requests without a known shard.
#[derive(Debug, Default)]
pub(crate) struct Affinity(Mutex<HashMap<Option<u64>, Choice>>);

#[derive(Clone, Debug)]
struct Choice {
    node: Arc<Connection>,
    at: Instant,
}

impl Affinity {
    /// Returns the chosen node if it can be used without a probe.
    pub fn current(&self, table: &RoutingTable, shard: Option<usize>) -> Option<Arc<Connection>> {
        let Choice { node, at } = self.choice(table, shard)?;
        (at.elapsed() < CHOICE_TTL && is_live(&node)).then_some(node)
    }

    fn choice(&self, table: &RoutingTable, shard: Option<usize>) -> Option<Choice> {
        self.0.lock().get(&shard.map(|p| table.shard(p).id)).cloned()
    }

    /// Records the node for a shard's next requests.
    pub fn choose(&self, table: &RoutingTable, shard: Option<usize>, node: &Arc<Connection>) {
        let choice = Choice { node: Arc::clone(node), at: Instant::now() };
        let mut choices = self.0.lock();
        if choices.insert(shard.map(|p| table.shard(p).id), choice).is_none() {
            choices.retain(|shard, _| shard.is_none_or(|id| table.position(id).is_some()));
        }
    }

    /// Returns all connections, best first. Nodes without a replica come last, and forward.
    pub fn candidates(
        &self,
        router: &Router,
        table: &RoutingTable,
        shard: Option<usize>,
    ) -> Vec<Arc<Connection>> {
        let chosen = self.choice(table, shard);
        let replicas = shard.map_or(&[][..], |p| &table.shard(p).replicas);
        let mut all = router.all_connections();
        all.sort_by_cached_key(|(id, node)| {
            let place = replicas.iter().position(|it| Some(it.node_id) == *id && !it.is_lost());
            (
                node.health() == ConnectionHealth::Suspect,
                place.is_none(),
                Reverse(id.map_or(0, |id| table.proximity(id))),
                !chosen.as_ref().is_some_and(|chosen| Arc::ptr_eq(&chosen.node, node)),
                !router.is_seed(node),
                place,
            )
        });
        all.into_iter().map(|(_, node)| node).collect()
    }
}

fn is_live(node: &Arc<Connection>) -> bool {
    node.health() == ConnectionHealth::Healthy && node.has_responded_within(QUIET_MAX)
}

/// Returns the first candidate that is live or passes `probe`. Each has a head start over the next.
///
/// # Errors
/// Returns the error of the last probe, or `None` if there are no candidates.
pub(crate) async fn first_responsive<E, F: Future<Output = Result<(), E>>>(
    candidates: Vec<Arc<Connection>>,
    timeout: Duration,
    probe: impl Fn(Arc<Connection>) -> F,
) -> Result<Arc<Connection>, Option<E>> {
    let delay = HEDGE_DELAY.min(timeout / HEDGES_MIN);
    let (mut candidates, mut probes) = (candidates.into_iter(), FuturesUnordered::new());
    let mut last = None;
    loop {
        if let Some(node) = candidates.next() {
            if is_live(&node) {
                return Ok(node);
            }
            let probed = probe(Arc::clone(&node));
            probes.push(async move { probed.await.map(|()| node) });
        }
        match tokio::time::timeout(delay, probes.next()).await {
            Ok(Some(Ok(node))) => return Ok(node),
            Ok(Some(Err(error))) => last = Some(error),
            Ok(None) => return Err(last),
            Err(_) => {}
        }
    }
}
