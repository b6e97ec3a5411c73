//! Seals the shards that a split, merge or drop retires, and detects stalled splits and merges.

use std::time::Instant;

use futures::future::join_all;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_placement::{NodeReports, keyspaces, recovery, resharding};
use quorate_proto::raft::v1::SealRequest;
use quorate_proto::v1::{ClusterMap, MapKeyspace, MapResharding};
use quorate_raft::GroupId;
use quorate_router::proposal::{LocalProposal, propose_exempt};
use quorate_state_machine::command::encode_seal;
use tokio::time::timeout;

use crate::context::{ControllerContext, RPC_TIMEOUT, STALL_TIMEOUT};

/// Requests the seals that are due. The next node reports show which took effect.
pub(crate) async fn drive(ctx: &ControllerContext, reports: &NodeReports, map: &ClusterMap) {
    let due = [
        resharding::to_seal(map, reports),
        keyspaces::to_seal(map, reports),
        recovery::to_seal(map, reports),
    ]
    .concat();
    let asked = due.into_iter().map(|shard| async move {
        crash_point(CrashPoint::SealDue);
        let (_, leader) = reports.leader(map, shard)?;
        if leader == ctx.node_id() {
            seal(ctx, shard).await;
        } else {
            ctx.call_peer(leader, SealRequest { shard }, |mut client, request| async move {
                client.seal(request).await
            })
            .await?;
        }
        Some(())
    });
    join_all(asked).await;
}

/// Proposes sealing a shard that this node leads, unless the map shows that the request is stale.
pub(crate) async fn seal(ctx: &ControllerContext, shard: u64) {
    let is_retiring = |map: &ClusterMap| {
        let keyspace = map.shard(shard).and_then(|shard| map.keyspace(shard.keyspace));
        keyspace.is_some_and(MapKeyspace::is_dropping)
            || map.shard(shard).is_some_and(|shard| shard.is_recovering())
            || map.reshardings.iter().any(|resharding| resharding.parents.contains(&shard))
    };
    if ctx.node_ctx.map.get().is_some_and(|map| is_retiring(map.proto())) {
        let seal = LocalProposal::barrier(encode_seal(shard));
        let _ =
            timeout(RPC_TIMEOUT, propose_exempt(&ctx.node_ctx.engine, GroupId(shard), seal)).await;
    }
}

/// Returns the id of each split or merge that has been blocked for too long, with the reason.
pub(crate) fn overdue(
    ctx: &ControllerContext,
    reports: &NodeReports,
    map: &ClusterMap,
) -> Vec<(u64, String)> {
    let stalled = &mut ctx.observed.lock().stalled;
    let (before, mut overdue) = (std::mem::take(stalled), Vec::new());
    for resharding in &map.reshardings {
        let Some(reason) = resharding::stall_reason(map, reports, resharding) else { continue };
        let since = before.get(&resharding.id()).copied().unwrap_or_else(Instant::now);
        stalled.insert(resharding.id(), since);
        overdue.extend((since.elapsed() >= STALL_TIMEOUT).then(|| (resharding.id(), reason)));
    }
    overdue
}

/// Returns the bytes copied by the slowest node.
pub(crate) fn copied(reports: &NodeReports, map: &ClusterMap, resharding: &MapResharding) -> u64 {
    let shard = resharding.parents[0];
    let reported =
        map.replicas_of(shard).iter().filter_map(|replica| reports.replica(shard, replica));
    reported.map(|reported| reported.copied_bytes).min().unwrap_or(0)
}

/// Records a first sample of each running copy, from which its rate is computed.
pub(crate) fn track_copies(ctx: &ControllerContext, reports: &NodeReports, map: &ClusterMap) {
    let copies = &mut ctx.observed.lock().copies;
    copies.retain(|id, _| map.resharding_of(*id).is_some());
    for resharding in map.reshardings.iter().filter(|resharding| resharding.has_begun()) {
        copies
            .entry(resharding.id())
            .or_insert_with(|| (Instant::now(), copied(reports, map, resharding)));
    }
}
