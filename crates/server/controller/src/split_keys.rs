//! Collects the keys and hashes at which shards are split.
//!
//! The meta leader asks a shard's leader only when a split is due or requested. An outdated offer
//! makes a split uneven but never unsafe: a key that once existed in a lane is below all later
//! appends.

use futures::future::join_all;
use quorate_multiraft::panic_guard::guarded;
use quorate_placement::{NodeReports, resharding};
use quorate_proto::raft::v1::{FindSplitKeyRequest, SplitKeyOffer};
use quorate_proto::v1::{ClusterMap, MapResharding, Partitioner, SplitShardRequest};
use quorate_raft::GroupId;
use quorate_router::read::storage_failure;
use quorate_storage::StorageError;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::context::{ControllerContext, RPC_TIMEOUT};

/// Asks where to make the automatic splits that are due, and adds the offers to `reports`.
pub(crate) async fn collect_due(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &mut NodeReports,
) {
    // A search can delay the round, and with it the requests that wait for a sealed shard.
    let is_closing =
        |op| !MapResharding::has_switched(op) && resharding::is_sealed(map, reports, op);
    if map.reshardings.iter().any(is_closing) || !resharding::to_seal(map, reports).is_empty() {
        return;
    }
    let requests = resharding::split_requests(map, reports);
    let offers = join_all(requests.iter().map(|it| ask(ctx, map, reports, it.clone()))).await;
    for (request, offer) in requests.iter().zip(offers) {
        reports.split_offers.extend(offer.map(|offer| ((request.shard, request.by_load), offer)));
    }
}

/// Asks for the key of a manual split if it depends on the shard's rows, and adds it to `reports`.
pub(crate) async fn collect_requested(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &mut NodeReports,
    split: &SplitShardRequest,
) {
    let is_needed = match partitioner(map, split.shard) {
        Some(Partitioner::Range) => split.at_key.is_empty(),
        other => other == Some(Partitioner::RoundRobin),
    };
    let request =
        FindSplitKeyRequest { shard: split.shard, by_load: false, at_most: split.at_key.clone() };
    if is_needed && let Some(offer) = ask(ctx, map, reports, request).await {
        reports.split_offers.insert((split.shard, false), offer);
    }
}

fn partitioner(map: &ClusterMap, shard: u64) -> Option<Partitioner> {
    Some(map.keyspace(map.shard(shard)?.keyspace)?.partitioner())
}

async fn ask(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &NodeReports,
    request: FindSplitKeyRequest,
) -> Option<SplitKeyOffer> {
    let (_, leader) = reports.leader(map, request.shard)?;
    if leader == ctx.node_id() {
        return find(ctx, request).await;
    }
    ctx.call_peer(leader, request, |mut client, request| async move {
        client.find_split_key(request).await
    })
    .await?
    .offer
}

/// Searches a local replica. Returns `None` if there is no result yet. A search that outlasts the
/// request continues, and a later request gets its result.
pub(crate) async fn find(
    ctx: &ControllerContext,
    request: FindSplitKeyRequest,
) -> Option<SplitKeyOffer> {
    let node_ctx = ctx.node_ctx.clone();
    let shard =
        node_ctx.engine.shards().get(GroupId(request.shard)).filter(|it| it.is_serving())?;
    let partitioner = partitioner(node_ctx.map.get()?.proto(), request.shard)?;
    let search = async {
        let mut searches = ctx.split_searches.clone().lock_owned().await;
        searches.retain(|group, _| node_ctx.engine.shards().get(*group).is_some());
        let run = move || {
            let search = searches.entry(shard.group).or_default();
            match guarded(|| search.advance(&shard, partitioner, &request)) {
                Ok(Ok(offer)) => return offer,
                Ok(Err(StorageError::TooManyPins { .. })) => {}
                Ok(Err(error)) => drop(storage_failure(&node_ctx, &shard, &error)),
                Err(panicked) => shard.set_damaged(&panicked.to_string()),
            }
            None
        };
        spawn_blocking(run).await.ok()?
    };
    timeout(RPC_TIMEOUT / 2, search).await.ok()?
}
