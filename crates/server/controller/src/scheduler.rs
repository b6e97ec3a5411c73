//! The scheduler, which starts, drives and completes replica moves on the meta leader.
//!
//! A request to a shard leader may be delayed indefinitely or come from a deposed scheduler. It
//! must not complete a move that has since been cancelled, because that move's learner is deleted.
//! Each round therefore collects the shard leaders' terms, **then** reads the map linearizably, and
//! sends both term and epoch. A leader ignores a request with another term, or with an older epoch
//! than it has seen.
//!
//! The leader that confirms a cancellation has seen a newer epoch than the delayed request carries.
//! That request thus has either this leader's term, where the epoch check rejects it, or an earlier
//! term, in which nothing can commit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_multiraft::{ChangeReplicas, ChangeReplicasStatus};
use quorate_placement::{
    NodeReports, Observer, groups_at_zone_risk, keyspaces, moves, recovery, resharding,
};
use quorate_proto::raft::v1::{self as wire, ReshapeRequest, ReshapeStage};
use quorate_proto::v1::{ClusterMap, Failure, MapMove, MapNode, MapNodeState, Reason};
use quorate_proto::version::SHAPE_LEVEL;
use quorate_raft::{GroupId, NodeId, Replica, ReplicaId, Term};
use quorate_util::platform::uptime;
use tokio::time::timeout;
use tracing::warn;

use crate::context::{ControllerContext, MoveProgress, RPC_TIMEOUT, STALL_TIMEOUT};
use crate::keyspaces::ready_shards;
use crate::{consistency_checker, reports, seals, split_keys};

/// Interval between rounds when idle.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between rounds while a rebalance, decommission, renewal or recovery waits for a node.
const WAIT_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between rounds during a move, split, merge, creation or drop.
const MOVE_INTERVAL: Duration = Duration::from_millis(50);

/// Interval of the periodic balance check.
const BALANCE_INTERVAL: Duration = Duration::from_secs(300);

/// Interval of that check while a group would not survive the loss of a zone. A balancing round
/// skips a group without a healthy majority, as in a new cluster whose shards are still starting.
const ZONE_RISK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the scheduler until the node exits.
pub async fn run(ctx: Arc<ControllerContext>) {
    let mut maps = ctx.node_ctx.map.watch();
    let (mut balanced, mut zones_checked) = (Instant::now(), Instant::now());
    let mut known_zones = Vec::new();
    loop {
        let (map, mut pause) = (maps.borrow_and_update().clone(), POLL_INTERVAL);
        if let Some(map) = map.as_ref().map(|map| map.proto()) {
            let is_back = reports::track_disconnects(&ctx, map);
            let started = Instant::now();
            if ctx.is_meta_leader() && map.cluster_version >= SHAPE_LEVEL {
                // Neither the initial map nor a changed `--locality` requests a rebalance.
                let zones: Vec<_> =
                    map.nodes.iter().map(|it| it.labels.get("zone").cloned()).collect();
                let is_due = zones != known_zones || zones_checked.elapsed() >= ZONE_RISK_INTERVAL;
                if is_due {
                    zones_checked = started;
                }
                let spreads = is_due && !groups_at_zone_risk(map).is_empty();
                let balances = is_back || spreads || balanced.elapsed() >= BALANCE_INTERVAL;
                if balances {
                    balanced = started;
                }
                match round(&ctx, map, balances).await {
                    Ok(()) => known_zones = zones,
                    Err(failure) if failure.reason() == Reason::ChangeRefused => {
                        warn!(why = failure.message, "map: change not proposed");
                    }
                    // The next round observes the outcome.
                    Err(_) => {}
                }
            } else {
                let mut observed = ctx.observed.lock();
                observed.moves.clear();
                observed.stalled.clear();
                observed.started.clear();
                observed.observer = Observer::default();
                ctx.node_ctx.sharding_problems.lock().clear();
            }
            if is_changing(map) {
                // With many shards, rounds must not occupy a whole core.
                pause = MOVE_INTERVAL.max(started.elapsed());
            } else if waits(map) {
                pause = WAIT_INTERVAL;
            }
        }
        let _ = timeout(pause, maps.changed()).await;
    }
}

fn is_changing(map: &ClusterMap) -> bool {
    !map.moves.is_empty() || !map.reshardings.is_empty() || keyspaces::are_changing(map)
}

fn recovers(map: &ClusterMap) -> bool {
    map.all_shards().any(|shard| shard.recovery.is_some())
}

fn waits(map: &ClusterMap) -> bool {
    // Balancing waits for the end of a maintenance, which can take days.
    let is_paused = map.nodes.iter().any(MapNode::is_in_maintenance);
    map.policy.as_ref().is_some_and(|policy| policy.balancing && !is_paused)
        || map.nodes.iter().any(|node| node.state() == MapNodeState::Leaving)
        || resharding::awaiting_raise(map).next().is_some()
        || recovers(map)
}

async fn round(ctx: &ControllerContext, known: &ClusterMap, balances: bool) -> Result<(), Failure> {
    let mut reports = reports::collect(ctx, known).await;
    let is_uneven = ctx.observed.lock().observer.assess(uptime(), known, &mut reports);
    // A node that leaders avoid looks idle, and must not be given more load for that.
    let faults = ctx.node_ctx.members.faults();
    let is_uneven = is_uneven && faults.active.is_empty() && faults.recent.is_empty();
    split_keys::collect_due(ctx, known, &mut reports).await;
    let problems = ctx.observed.lock().observer.problems(uptime(), known, &reports);
    *ctx.node_ctx.sharding_problems.lock() = problems;
    if reports.repair_enabled {
        consistency_checker::stop_diverged(ctx, known, &reports).await;
    }
    let (mut stages, mut stalled) = (Vec::new(), Vec::new());
    if is_changing(known) || recovers(known) {
        let map = ctx.confirmed_map().await?;
        let map = map.proto();
        seals::drive(ctx, &reports, map).await;
        seals::track_copies(ctx, &reports, map);
        let driven =
            join_all(map.moves.iter().map(|replica_move| drive(ctx, &reports, map, replica_move)))
                .await;
        stages.extend(
            map.moves.iter().cloned().zip(driven.into_iter().map(Option::unwrap_or_default)),
        );
        stalled = track_progress(ctx, &reports, map, &stages);
    }
    let ready = ready_shards(ctx, &reports, known);
    let overdue = seals::overdue(ctx, &reports, known);
    ctx.update_map(|map| {
        moves::cancel(map, |replica_move, _| {
            stalled.contains(&(replica_move.shard, replica_move.map_epoch))
        });
        for (replica_move, stage) in &stages {
            if matches!(stage, ReshapeStage::Done | ReshapeStage::Undone) {
                moves::end(map, replica_move, *stage == ReshapeStage::Done);
            }
        }
        keyspaces::activate(map, &ready);
        keyspaces::advance(map, &reports);
        if balances || is_uneven {
            moves::rebalance(map);
        }
        overdue.iter().for_each(|(id, reason)| resharding::end(map, *id, reason));
        recovery::advance(map, &reports);
        resharding::advance(map, &reports);
        moves::advance(map, &reports);
        Ok(())
    })
    .await
}

/// Asks a group's leader to take the next step of its move.
async fn drive(
    ctx: &ControllerContext,
    reports: &NodeReports,
    map: &ClusterMap,
    replica_move: &MapMove,
) -> Option<ReshapeStage> {
    let (term, leader) = reports.leader(map, replica_move.shard)?;
    let new = map.replica(replica_move.shard, replica_move.add_replica_id);
    if !replica_move.cancelled
        && new.is_some_and(|new| !reports.is_healthy(replica_move.shard, new))
    {
        return None;
    }
    let request = ReshapeRequest {
        group: replica_move.shard,
        term,
        map_epoch: map.epoch,
        add: new.map(|new| wire::Replica { id: new.replica_id, node: new.node_id }),
        remove: replica_move.remove_replica_id,
        cancelled: replica_move.cancelled,
        reader: new.is_some_and(|new| new.reader),
    };
    if leader == ctx.node_id() {
        return Some(reshape(ctx, request).await);
    }
    let response = ctx.call_peer(leader, request, |mut client, request| async move {
        client.reshape(request).await
    });
    Some(response.await?.stage())
}

/// Takes the next step of a move in a group that this node leads.
pub(crate) async fn reshape(ctx: &ControllerContext, request: ReshapeRequest) -> ReshapeStage {
    let change = ChangeReplicas {
        term: Term(request.term),
        map_epoch: request.map_epoch,
        add: request.add.map(|new| Replica { id: ReplicaId(new.id), node: NodeId(new.node) }),
        reader: request.reader,
        remove: (request.remove != 0).then_some(ReplicaId(request.remove)),
        cancelled: request.cancelled,
    };
    match timeout(RPC_TIMEOUT, ctx.node_ctx.engine.change_replicas(GroupId(request.group), change))
        .await
    {
        Ok(ChangeReplicasStatus::Stale) | Err(_) => ReshapeStage::Unspecified,
        Ok(ChangeReplicasStatus::Copying) => ReshapeStage::Copying,
        Ok(ChangeReplicasStatus::Switching) => ReshapeStage::Switching,
        Ok(ChangeReplicasStatus::Blocked) => ReshapeStage::Blocked,
        Ok(ChangeReplicasStatus::Done) => ReshapeStage::Done,
        Ok(ChangeReplicasStatus::RolledBack) => ReshapeStage::Undone,
    }
}

/// Records the progress of moves. Returns the shard and epoch of each stalled move.
fn track_progress(
    ctx: &ControllerContext,
    reports: &NodeReports,
    map: &ClusterMap,
    stages: &[(MapMove, ReshapeStage)],
) -> Vec<(u64, u64)> {
    let (now, observed) = (Instant::now(), &mut ctx.observed.lock().moves);
    let before = std::mem::take(observed);
    for (replica_move, stage) in stages {
        let (id, stage) = ((replica_move.shard, replica_move.map_epoch), *stage);
        let first = (now, reports::copied(reports, map, replica_move));
        let known =
            before.get(&id).copied().unwrap_or(MoveProgress { stage, first, last_unblocked: now });
        let has_room = |node| reports.by_node.get(&node).is_some_and(|it| it.free_bytes > 0);
        let new = map.replica(replica_move.shard, replica_move.add_replica_id);
        let can_progress = stage != ReshapeStage::Blocked
            && new.is_none_or(|new| {
                reports.is_healthy(replica_move.shard, new) && has_room(new.node_id)
            });
        let last_unblocked = if can_progress { now } else { known.last_unblocked };
        observed.insert(id, MoveProgress { stage, last_unblocked, ..known });
    }
    observed
        .iter()
        .filter(|(_, it)| now - it.last_unblocked >= STALL_TIMEOUT)
        .map(|(id, _)| *id)
        .collect()
}
