//! Node reports: the state of each node's replicas, collected by the meta leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_placement::{NodeReports, ShardLimits, total_bytes};
use quorate_proto::raft::v1::{HeldReplica, SurveyRequest, SurveyResponse};
use quorate_proto::v1::{ClusterMap, DigestMark, MapMove, MapNode, MemberState};
use quorate_proto::version::{REPAIR_LEVEL, feature_level};
use quorate_raft::NodeId;
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_util::platform::{cpu_limit, process_cpu_seconds, uptime};
use tokio::time::{sleep, timeout};

use crate::context::{ControllerContext, RPC_TIMEOUT};

/// For fault tests: the milliseconds after which small shards merge, whatever their load.
const MERGE_DELAY_VARIABLE: &str = "QUORATE_TEST_MERGE_DELAY_MS";

/// Number of earlier digests reported, so that replicas under heavy writes have an index in common.
const RECENT_DIGESTS: usize = 3;

/// Interval between checks of whether a node has a new map.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a change waits for connected nodes that do not confirm the new map.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns this node's report.
pub(crate) fn local(ctx: &ControllerContext) -> SurveyResponse {
    let node_ctx = &ctx.node_ctx;
    let shards = node_ctx.engine.shards().all();
    let map = node_ctx.map.get();
    let repairs_in_place = map.as_ref().is_some_and(|map| map.cluster_version() >= REPAIR_LEVEL);
    let open = shards.values().map(|shard| {
        let (now, state) = (shard.leadership(), shard.reader.status());
        let marks = shard.reader.digest_history().into_iter().rev().take(RECENT_DIGESTS);
        let marks = [(state.applied.index, state.digest)].into_iter().chain(marks);
        let digests = marks.map(|(index, digest)| DigestMark {
            applied: index.0,
            digest: digest.to_be_bytes().to_vec().into(),
        });
        // Only a recovery needs the members, and reading them copies them.
        let listed = map.as_ref().and_then(|map| map.shard(shard.group));
        let takes_over = now.is_leader && listed.is_some_and(|it| it.is_recovering());
        let watermark = shard.watermark();
        let counter = watermark.history.counter.filter(|_| watermark.sealed);
        HeldReplica {
            shard: shard.group.0,
            replica_id: shard.replica.id.0,
            leads_in: if now.is_leader { now.term.0 } else { 0 },
            applied: state.applied.index.0,
            bytes: state.counts.bytes,
            other_bytes: state.counts.other_bytes,
            history_bytes: Some(state.counts.history_bytes),
            garbage_bytes: Some(shard.reader.garbage_bytes()),
            recording: watermark.history.recording,
            mode_epoch: watermark.mode.epoch,
            received_bytes: shard.stats.received_bytes.load(Ordering::Relaxed),
            damaged: shard.has_damage(),
            log_intact: repairs_in_place && shard.state_damage().is_some(),
            sole_member: takes_over && shard.members().replicas().eq([shard.replica]),
            digests: digests.collect(),
            sealed_at: shard.seal().map_or(0, |seal| seal.at.index.0),
            sealed_revision: counter.map_or(0, |counter| counter.last),
            copied_bytes: shard.stats.copied_bytes.load(Ordering::Relaxed),
            copied_for: shard.stats.copied_for.load(Ordering::Relaxed),
            idempotency_bytes: shard.stats.idempotency_bytes.load(Ordering::Relaxed),
            pinned: now.is_leader && node_ctx.pinned_leaders.is_pinned(shard.group, now.term),
            reads: shard.stats.reads.load(Ordering::Relaxed),
        }
    });
    let mut replicas: Vec<_> = open.collect();
    replicas.extend(node_ctx.damaged.lock().iter().map(|(group, id)| HeldReplica {
        shard: group.0,
        replica_id: id.0,
        damaged: true,
        ..HeldReplica::default()
    }));
    replicas.sort_by_key(|replica| replica.shard);
    let millis = |seconds: Option<f64>| seconds.map_or(0, |it| (it * 1_000.0) as u64);
    SurveyResponse {
        incarnation: ctx.incarnation.to_bytes().to_vec().into(),
        feature_level: feature_level(),
        map_epoch: node_ctx.map.epoch(),
        free_bytes: free_bytes(node_ctx),
        replicas,
        journals: node_ctx.journal_statuses(),
        cpu_millis: millis(process_cpu_seconds()),
        cpu_limit_millis: millis(cpu_limit()),
    }
}

/// Returns the bytes that this node can store before it reaches its disk's reserve.
pub(crate) fn free_bytes(node_ctx: &NodeContext) -> u64 {
    let reusable = node_ctx.disk.reusable_bytes();
    node_ctx.disk.space().map_or(0, |space| (space.free + reusable).saturating_sub(space.reserve()))
}

/// Records which nodes are disconnected. Every node does this, so that a new meta leader need not
/// restart the repair timer. Returns whether a node has returned after `--repair-after`.
pub(crate) fn track_disconnects(ctx: &ControllerContext, map: &ClusterMap) -> bool {
    let after = ctx.node_ctx.config.tunables(Some(map)).repair_after;
    let disconnected_since = &mut ctx.observed.lock().disconnected_since;
    let mut is_back = false;
    for MapNode { id, .. } in &map.nodes {
        if *id == ctx.node_id() || ctx.transport.peer(NodeId(*id)).is_some_and(|it| it.connected) {
            is_back |= disconnected_since.remove(id).is_some_and(|since| since.elapsed() >= after);
        } else {
            disconnected_since.entry(*id).or_insert_with(Instant::now);
        }
    }
    is_back && !after.is_zero()
}

/// Collects the reports of all nodes concurrently.
pub(crate) async fn collect(ctx: &ControllerContext, map: &ClusterMap) -> NodeReports {
    let asked = map.nodes.iter().filter(|node| may_respond(ctx, node.id));
    let asked = asked.map(|node| fetch(ctx, node, map.epoch));
    let responses: BTreeMap<_, _> = join_all(asked).await.into_iter().flatten().collect();
    let ids = map.nodes.iter().map(|node| node.id);
    let mut reports = NodeReports {
        by_node: responses,
        down: ids.filter(|id| ctx.node_ctx.members.is_down(NodeId(*id))).collect(),
        now_ms: ctx.node_ctx.clock.unix_millis(),
        ..NodeReports::default()
    };
    apply_settings(ctx, map, &mut reports);
    ctx.observed.lock().observer.measure(uptime(), map, &mut reports);
    reports
}

/// Sets the parts of the reports that follow from the settings in effect with this map.
pub(crate) fn apply_settings(ctx: &ControllerContext, map: &ClusterMap, reports: &mut NodeReports) {
    let tunables = ctx.node_ctx.config.tunables(Some(map));
    let (after, observed) = (tunables.repair_after, ctx.observed.lock());
    let repairs = !after.is_zero();
    let overdue =
        observed.disconnected_since.iter().filter(|(_, since)| repairs && since.elapsed() >= after);
    let members = &ctx.node_ctx.members;
    let (lost, deferred): (BTreeSet<u64>, _) =
        overdue.map(|(id, _)| *id).partition(|id| members.allows_repair(NodeId(*id), after));
    let is_alive = |id| members.state(NodeId(id)) == Some(MemberState::Alive);
    let merge_delay = std::env::var(MERGE_DELAY_VARIABLE).ok().and_then(|it| it.parse().ok());
    reports.lost = lost;
    reports.repair_deferred = deferred.into_iter().map(|id| (id, is_alive(id))).collect();
    reports.repair_enabled = repairs;
    reports.limits = ShardLimits {
        split_bytes: tunables.shard_split_bytes.0 as u64,
        split_load: tunables.shard_split_load.into(),
        merge_bytes: tunables.shard_merge_bytes.0 as u64,
        merge_delay: merge_delay.map(Duration::from_millis),
    };
}

/// Returns whether a node is worth waiting for. One that has just returned may still be down in
/// gossip, but is not silent.
fn may_respond(ctx: &ControllerContext, node: u64) -> bool {
    node == ctx.node_id()
        || ctx.transport.peer(NodeId(node)).is_some_and(|peer| {
            let is_silent = peer.silent_for.is_none_or(|silence| silence >= RPC_TIMEOUT);
            peer.connected && !(is_silent && ctx.node_ctx.members.is_down(peer.node))
        })
}

/// Returns a node's id and report, if it responds.
pub(crate) async fn fetch(
    ctx: &ControllerContext,
    node: &MapNode,
    map_epoch: u64,
) -> Option<(u64, SurveyResponse)> {
    if node.id == ctx.node_id() {
        return Some((node.id, local(ctx)));
    }
    let request = SurveyRequest { map_epoch };
    let response =
        ctx.call_peer(node.id, request, |mut client, request| async move {
            client.survey(request).await
        })
        .await?;
    (response.incarnation == node.incarnation).then_some((node.id, response))
}

/// Waits briefly until this node and the connected ones report a map of at least `epoch`.
pub(crate) async fn await_epoch(
    ctx: &ControllerContext,
    context: &RequestContext,
    map: &ClusterMap,
    epoch: u64,
) {
    let confirmations = map.nodes.iter().map(async |node| {
        // A survey also makes an outdated node fetch the map.
        while may_respond(ctx, node.id)
            && fetch(ctx, node, epoch).await.is_none_or(|(_, report)| report.map_epoch < epoch)
        {
            sleep(POLL_INTERVAL).await;
        }
    });
    // The change is complete even if a node is too slow, so leave time for the response.
    let limit = PROPAGATION_TIMEOUT.min(context.remaining() / 2);
    let _ = timeout(limit, join_all(confirmations)).await;
}

/// Returns the bytes that a move's learner has received.
pub(crate) fn copied(reports: &NodeReports, map: &ClusterMap, replica_move: &MapMove) -> u64 {
    let reported = map
        .replica(replica_move.shard, replica_move.add_replica_id)
        .and_then(|it| reports.replica(replica_move.shard, it));
    reported.map_or(0, |reported| total_bytes(reported).max(reported.received_bytes))
}
