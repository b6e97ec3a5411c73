//! Updates gauges and checks for clock skew once a second.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_crdt_replica::CrdtReplicaService;
use quorate_gossip::Fault;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::clock::offsets::ClockOffsets;
use quorate_placement::{Faults, Tolerance, count_misplaced_shards, groups_at_zone_risk};
use quorate_proto::map::voters;
use quorate_proto::v1::ClusterMap;
use quorate_router::node_context::NodeContext;
use quorate_transport::{PeerService, Transport};

use crate::metrics::{Metrics, NodeMetrics};
use crate::peers::{ClockEvent, ClockWatch};

/// Interval of the updates.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node exits.
pub async fn run(
    node_ctx: Arc<NodeContext>,
    metrics: Arc<Metrics>,
    transport: Transport,
    service: PeerService,
    crdt_replica: CrdtReplicaService,
) {
    let mut interval = tokio::time::interval(POLL_INTERVAL);
    let mut watch = ClockWatch::default();
    let mut assessed_epoch = 0;
    metrics.set_identity(node_ctx.node.0);
    loop {
        interval.tick().await;
        groups(&node_ctx, &metrics.node).await;
        peers(&node_ctx, &metrics, &transport);
        keyspaces(&node_ctx, &metrics);
        maintenance(&node_ctx, &metrics);
        crdt_replica.update_gauges();
        node_ctx.map.get().iter().for_each(|map| placement(&metrics, map.proto()));
        if let Some(map) = node_ctx.map.get().filter(|map| map.epoch() != assessed_epoch) {
            assessed_epoch = map.epoch();
            tolerance(&metrics.node, map.proto());
        }
        metrics.set_sharding_problems(&node_ctx.sharding_problems.lock());
        metrics.node.cluster_version_held.set(node_ctx.held_cluster_version().is_some().into());
        let unproven = &metrics.node.peer_calls_unproven;
        unproven.inc_by(service.auth_failures().saturating_sub(unproven.get()));
        clock_offsets(&metrics, &node_ctx.clocks);
        let ahead_ms = node_ctx.clocks.recent_ms(node_ctx.clock.moment());
        watch.check(node_ctx.node, ahead_ms).iter().for_each(ClockEvent::log);
        let queue = metrics.queue("engine");
        queue.bytes.set(node_ctx.engine.queued_bytes() as i64);
    }
}

async fn groups(node_ctx: &NodeContext, metrics: &NodeMetrics) {
    let shards = node_ctx.engine.shards().all();
    let (mut leaders, mut leaderless, mut sessions) = (0, 0, 0);
    let mut damaged = node_ctx.damaged.lock().len() as i64;
    for shard in shards.values() {
        let leadership = shard.leadership();
        leaders += i64::from(leadership.is_leader);
        leaderless += i64::from(leadership.leader.is_none());
        sessions += shard.sessions() as i64;
        damaged += i64::from(shard.has_damage());
    }
    metrics.groups.set(shards.len() as i64);
    metrics.leaders.set(leaders);
    metrics.groups_without_leader.set(leaderless);
    metrics.sessions.set(sessions);
    let tables = shards.values().map(|it| it.stats.idempotency_bytes.load(Ordering::Relaxed));
    metrics.idempotency_table_bytes.set(tables.max().unwrap_or(0) as i64);
    metrics
        .idempotency_used_percent
        .set(quorate_router::idempotency::used_percent(node_ctx) as i64);
    metrics.replicas_damaged.set(damaged);
    let (mut apply_lag, mut replication_lag) = (0, 0);
    let map = node_ctx.map.get();
    let is_maintained = |group: u64, replica: u64| {
        let Some(map) = map.as_ref().map(|map| map.proto()) else { return false };
        map.replica(group, replica).is_some_and(|it| map.is_in_maintenance(it.node_id))
    };
    for (group, status) in node_ctx.engine.status().await {
        let Some(shard) = shards.get(&group) else { continue };
        apply_lag = apply_lag.max(status.commit.0.saturating_sub(shard.applied_index.applied().0));
        // A follower that is stopped for maintenance is expected to fall behind.
        let others = status.progress.iter();
        let others = others.filter(|it| it.active || !is_maintained(group.0, it.replica.0));
        // A follower that has not responded matches index 0, but a log can begin at any index.
        let matched = others.map(|other| match other.matched.0 {
            0 => status.base.index.0,
            matched => matched,
        });
        let behind = matched.map(|matched| status.last.index.0.saturating_sub(matched));
        replication_lag = replication_lag.max(behind.max().unwrap_or(0));
    }
    metrics.apply_lag_entries.set(apply_lag as i64);
    metrics.replication_lag_entries.set(replication_lag as i64);
}

fn keyspaces(node_ctx: &NodeContext, metrics: &Metrics) {
    let Some(map) = node_ctx.map.get() else { return };
    let shards = node_ctx.engine.shards().all();
    let led = shards.values().filter(|shard| shard.leadership().is_leader);
    let bytes = led.map(|shard| (shard.group.0, shard.reader.status().counts.bytes)).collect();
    metrics.keyspaces.update(map.proto(), &bytes);
}

/// Alerts must resume on time even if the meta group cannot end a maintenance, so this also reads
/// the clock.
fn maintenance(node_ctx: &NodeContext, metrics: &Metrics) {
    let Some(map) = node_ctx.map.get() else { return };
    let now_ms = node_ctx.clock.unix_millis();
    for node in map.proto().nodes.iter().filter(|node| !node.is_gone()) {
        metrics.set_maintenance(node.id, node.maintenance_until_ms > now_ms);
    }
}

fn placement(metrics: &Metrics, map: &ClusterMap) {
    metrics.node.moves.set(map.moves.len() as i64);
    let thin = map.all_shards().filter(|shard| {
        voters(&shard.replicas).count() < map.placement_of(shard).replicas as usize
    });
    metrics.node.shards_under_replicated.set(thin.count() as i64);
    map.nodes.iter().filter(|node| node.is_gone()).for_each(|node| metrics.forget_peer(node.id));
}

fn tolerance(metrics: &NodeMetrics, map: &ClusterMap) {
    let tolerance = Tolerance::of(map, &Faults::default());
    metrics.node_failures_tolerated.set(tolerance.node_failures as i64);
    metrics.shards_misplaced.set(count_misplaced_shards(map) as i64);
    metrics.groups_at_zone_risk.set(groups_at_zone_risk(map).len() as i64);
}

fn peers(node_ctx: &NodeContext, metrics: &Metrics, transport: &Transport) {
    let faults = node_ctx.members.faults();
    for view in transport.peers() {
        let peer = metrics.peer(view.node.0);
        peer.connected.set(i64::from(view.connected));
        let link = Fault::link(node_ctx.node.0, view.node.0);
        metrics.set_link_cut(view.node.0, faults.active.contains(&link));
        // The transport reports totals, so add the difference.
        peer.sent.inc_by(view.messages_sent.saturating_sub(peer.sent.get()));
        peer.dropped.inc_by(view.bulk_dropped.saturating_sub(peer.dropped.get()));
    }
}

pub(crate) fn clock_offsets(metrics: &Metrics, clocks: &ClockOffsets) {
    for (node, seconds) in clocks.publish(Clock.moment()) {
        metrics.set_clock_offset(node.0, seconds);
    }
}
