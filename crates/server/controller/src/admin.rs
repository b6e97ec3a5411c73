//! Admin requests: forwards them to the meta leader, which applies them to the map.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use quorate_config::parse_tunable;
use quorate_placement::admin;
use quorate_placement::keyspaces::{apply_default_retention, swap};
use quorate_placement::{
    NodeReports, ReplicaChange, Schedule, compute_schedule, forecast, moves, recovery, resharding,
};
use quorate_proto::map::voters;
use quorate_proto::order::Order;
use quorate_proto::raft::v1::shape_client::ShapeClient;
use quorate_proto::raft::v1::{
    AuditRequest, OrderRequest, OrderResponse, ReshapeStage, SwapKeyspaces,
};
use quorate_proto::v1::{
    ClusterMap, Failure, MapMove, MapResharding, MoveStage, MoveStatus, Reason, SetSettingRequest,
    ShapeReport,
};
use quorate_proto::version::{
    DELETE_IN_PARTS_LEVEL, KEYSPACE_LEVEL, MAINTENANCE_LEVEL, NAME_LEVEL, RECOVERY_LEVEL,
    SETTINGS_LEVEL, SHAPE_LEVEL, TXN_LEVEL,
};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, Forwarded, LostResponse};
use quorate_router::peers::{self, Retry, Target};
use quorate_router::routing::LEADER_TIMEOUT;
use tokio::task::spawn_blocking;
use tokio::time::timeout_at;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::context::{ControllerContext, no_leader, outcome_unknown};
use crate::recovery::assess_all;
use crate::{consistency_checker, keyspaces, reports, seals, split_keys};

/// Minimum window for measuring a copy rate. Bytes arrive in chunks, so a shorter window can show a
/// multiple of the true rate.
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// Handles a client's admin request.
pub(crate) async fn handle(
    ctx: &ControllerContext,
    context: &RequestContext,
    order: &Order,
) -> Result<ShapeReport, Failure> {
    // An older leader would take an unknown request for an empty one, and report success.
    if let Some(feature @ (_, level @ NAME_LEVEL..)) = newer_feature(order)
        && ctx.node_ctx.map()?.cluster_version() < level
    {
        return Err(not_offered(feature));
    }
    let request = OrderRequest { order: Some(order.clone()), swap_keyspaces: None };
    let mut report = route(ctx, context, &request).await?;
    if order.is_read_only() {
        return Ok(report);
    }
    if let Some(name) = order.keyspace() {
        report.map_epoch = keyspaces::await_change(ctx, context, name, report.map_epoch).await?;
    } else if matches!(
        order,
        Order::AcceptTime(_)
            | Order::RecoverShards(_)
            | Order::SetSetting(_)
            | Order::MaintainNode(_)
    ) {
        reports::await_epoch(ctx, context, ctx.node_ctx.map()?.proto(), report.map_epoch).await;
    }
    Ok(report)
}

/// Replaces keyspaces, and waits briefly until the connected nodes know it.
pub(crate) async fn swap_keyspaces(
    ctx: &ControllerContext,
    context: &RequestContext,
    swap: SwapKeyspaces,
) -> Result<(), Failure> {
    let request = OrderRequest { order: None, swap_keyspaces: Some(swap) };
    let report = route(ctx, context, &request).await?;
    reports::await_epoch(ctx, context, ctx.node_ctx.map()?.proto(), report.map_epoch).await;
    Ok(())
}

/// Finds the meta leader and executes an admin request there.
async fn route(
    ctx: &ControllerContext,
    context: &RequestContext,
    request: &OrderRequest,
) -> Result<ShapeReport, Failure> {
    // The search ends early, because an attempt that meets the deadline has an unknown outcome.
    let deadline = context.deadline.min(context.started + LEADER_TIMEOUT);
    let search = RequestContext { deadline, ..context.clone() };
    // Only attempts that had no effect are repeated.
    let mut retry = Retry::idempotent();
    loop {
        ctx.node_ctx.map()?;
        let result = if ctx.is_meta_leader() {
            let executed = timeout_at(context.deadline, execute(ctx, request)).await;
            executed.unwrap_or_else(|_| Err(response_lost(request)))
        } else {
            forward(ctx, context, request).await
        };
        match result {
            Err(failure) if failure.reason() == Reason::NoLeader => {
                retry.pause(&ctx.node_ctx, &search, no_leader()).await?;
            }
            result => return result,
        }
    }
}

fn response_lost(request: &OrderRequest) -> Failure {
    let is_read_only = request.order.as_ref().is_some_and(Order::is_read_only);
    if is_read_only { no_leader() } else { outcome_unknown() }
}

/// Returns the name and level of the request's feature, if it is above [`SHAPE_LEVEL`].
fn newer_feature(order: &Order) -> Option<(&'static str, u32)> {
    match order {
        Order::RecoverShards(_) => Some(("shard recoveries", RECOVERY_LEVEL)),
        Order::SetSetting(_) => Some(("stored settings", SETTINGS_LEVEL)),
        Order::MaintainNode(_) => Some(("maintenance times", MAINTENANCE_LEVEL)),
        Order::Resize(_) => Some(("resizes", NAME_LEVEL)),
        Order::AddNode(it) if !it.name.is_empty() => Some(("node names", NAME_LEVEL)),
        Order::CreateKeyspace(it) if it.settings.iter().any(|it| it.delete_in_parts) => {
            Some(("deletions in parts", DELETE_IN_PARTS_LEVEL))
        }
        Order::AlterKeyspace(it) if it.settings.iter().any(|it| it.delete_in_parts) => {
            Some(("deletions in parts", DELETE_IN_PARTS_LEVEL))
        }
        Order::AcceptTime(_) => Some(("accepted times", TXN_LEVEL)),
        _ => order.keyspace().map(|_| ("keyspaces", KEYSPACE_LEVEL)),
    }
}

fn not_offered((feature, level): (&str, u32)) -> Failure {
    let message = format!(
        "{feature} require cluster version {level}, which is reached once every node is upgraded \
         and running without --hold-cluster-version; see `kvctl version` and `kvctl status`"
    );
    Failure::of(Reason::NotOffered, message)
}

fn leader_too_old() -> Failure {
    too_old("the leader of the meta group")
}

fn too_old(node: &str) -> Failure {
    let message = format!(
        "{node} is not known to support cluster version {SHAPE_LEVEL}, which membership and \
         placement changes require; upgrade it first"
    );
    Failure::of(Reason::ChangeRefused, message)
}

async fn forward(
    ctx: &ControllerContext,
    context: &RequestContext,
    request: &OrderRequest,
) -> Result<ShapeReport, Failure> {
    // The request may itself have been forwarded.
    let context = RequestContext { hops: 0, ..context.clone() };
    match peers::call(&ctx.node_ctx, &context, Target::Leader(GroupId::META), &PeerOrder(request))
        .await
    {
        Forwarded::Ok(response) => Ok(response.report.unwrap_or_default()),
        Forwarded::Failed(failure) => Err(failure),
        Forwarded::Lost(_) => Err(response_lost(request)),
        Forwarded::NotSent(_) => Err(no_leader()),
    }
}

struct PeerOrder<'a>(&'a OrderRequest);

#[tonic::async_trait]
impl Forward for PeerOrder<'_> {
    type Response = OrderResponse;
    const ON_LOSS: LostResponse = LostResponse::Write;
    const IS_FROM_CLIENT: bool = false;

    fn is_idempotent(&self) -> bool {
        false
    }

    fn failure(response: &OrderResponse) -> Option<&Failure> {
        response.failure.as_ref()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<OrderResponse, Status> {
        match ShapeClient::new(channel).order(head.map(|()| self.0.clone())).await {
            Err(status) if status.code() == Code::Unimplemented => {
                let feature = self.0.order.as_ref().and_then(newer_feature);
                let failure = feature.map_or_else(leader_too_old, not_offered);
                Ok(OrderResponse { failure: Some(failure), ..OrderResponse::default() })
            }
            response => Ok(response?.into_inner()),
        }
    }
}

/// Executes an admin request. Fails unless this node is the meta leader.
pub(crate) async fn execute(
    ctx: &ControllerContext,
    request: &OrderRequest,
) -> Result<ShapeReport, Failure> {
    let mut map = ctx.confirmed_map().await?.proto().clone();
    let Some(order) = &request.order else {
        let keyspaces = known_swap(request)?;
        // Swaps are frequent, and need neither reports nor a plan.
        ctx.update_map(|map| swap(map, keyspaces)).await?;
        return Ok(ShapeReport { map_epoch: ctx.node_ctx.map.epoch(), ..ShapeReport::default() });
    };
    let mut reports = reports::collect(ctx, &map).await;
    if let Order::SplitShard(split) = order {
        split_keys::collect_requested(ctx, &map, &mut reports, split).await;
    }
    check_version(ctx, &map, &reports, order)?;
    let recovers = matches!(order, Order::RecoverShards(_));
    if recovers {
        reports.assessments = assess_all(ctx, &reports).await;
    }
    let (mut sentence, mut changed) = apply(ctx, &mut map, &reports, order)?;
    if let Order::VerifyShard(it) = order {
        let checks =
            consistency_checker::verify(ctx, &map, AuditRequest { shard: it.shard, run: it.run })
                .await;
        return Ok(ShapeReport { map_epoch: map.epoch, checks, ..ShapeReport::default() });
    }
    if !order.is_read_only() {
        let raise = |map: &mut ClusterMap| {
            map.cluster_version = map.cluster_version.max(SHAPE_LEVEL);
            Ok(())
        };
        ctx.update_map(raise).await?;
        (sentence, changed) = ctx.update_map(|map| apply(ctx, map, &reports, order)).await?;
        map = ctx.node_ctx.map()?.proto().clone();
    }
    let changed = Some(changed);
    if recovers {
        let (map_epoch, recoveries) = (map.epoch, recovery::describe(&map, &reports));
        return Ok(ShapeReport {
            sentence,
            changed,
            map_epoch,
            recoveries,
            ..ShapeReport::default()
        });
    }
    // The request may have changed the limits.
    reports::apply_settings(ctx, &map, &mut reports);
    let is_dry_run = order.is_read_only() && !matches!(order, Order::ListMoves(_));
    let plan = if is_dry_run { forecast } else { compute_schedule };
    // Planning thousands of moves is slow, and this thread may also handle heartbeats.
    let guard = ctx.planning.clone().lock_owned().await;
    let planned = spawn_blocking(move || {
        let _guard = guard;
        (plan(&map, &reports), map, reports)
    });
    let (schedule, map, reports) = planned.await.map_err(|_| response_lost(request))?;
    Ok(ShapeReport { sentence, changed, ..report(ctx, &map, &reports, schedule) })
}

/// Returns the swap of a request without an order. The order of a newer node is decoded as none.
fn known_swap(request: &OrderRequest) -> Result<&SwapKeyspaces, Failure> {
    let message = "the meta group's leader does not know this request; upgrade every node first";
    request.swap_keyspaces.as_ref().ok_or_else(|| Failure::of(Reason::NotOffered, message))
}

/// Returns the description of the order's effect, and whether it changed the map.
fn apply(
    ctx: &ControllerContext,
    map: &mut ClusterMap,
    reports: &NodeReports,
    order: &Order,
) -> Result<(String, bool), Failure> {
    let (old_bytes, last_event) = (map.encoded_len(), map.last_event());
    let sentence = match order {
        Order::SetSetting(it) => admin::execute(map, reports, &validated(it)?)?,
        _ => admin::execute(map, reports, order)?,
    };
    // Every change is recorded as an event.
    let changed = map.last_event() != last_event;
    if matches!(order, Order::CreateKeyspace(_) | Order::AlterKeyspace(_)) {
        apply_default_retention(map, ctx.node_ctx.config.default_retention);
        keyspaces::check_map_size(map, old_bytes)?;
    }
    Ok((sentence, changed))
}

/// Returns the request with its value in canonical form, if a node would accept that value.
fn validated(request: &SetSettingRequest) -> Result<Order, Failure> {
    match parse_tunable(&request.name, request.value.as_deref()) {
        Ok(value) => Ok(Order::SetSetting(SetSettingRequest { value, ..request.clone() })),
        Err((field, message)) => {
            Err(Failure { field: field.to_owned(), ..Failure::of(Reason::BadRequest, message) })
        }
    }
}

/// Checks that all nodes support admin requests.
///
/// The cluster version normally waits for every node, which a lost node would block forever.
/// Removing or replacing a node therefore checks only connected nodes. The others must be upgraded
/// before they return.
fn check_version(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &NodeReports,
    order: &Order,
) -> Result<(), Failure> {
    if let Some(feature) = newer_feature(order).filter(|(_, level)| map.cluster_version < *level) {
        return Err(not_offered(feature));
    }
    if map.cluster_version >= SHAPE_LEVEL {
        return Ok(());
    }
    let marks_lost = matches!(order, Order::RemoveNode(_) | Order::ReplaceNode(_));
    let is_old = |id: &u64| match reports.by_node.get(id) {
        Some(response) => response.feature_level < SHAPE_LEVEL,
        None => !marks_lost || ctx.peer_request(*id, ()).is_some(),
    };
    map.nodes
        .iter()
        .map(|node| node.id)
        .find(is_old)
        .map_or(Ok(()), |id| Err(too_old(&format!("n{id}"))))
}

fn report(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &NodeReports,
    schedule: Schedule,
) -> ShapeReport {
    let groups: BTreeMap<_, _> = map.groups().collect();
    let planned = schedule.steps.iter().map(|step| {
        let (shard, (from_node_id, to_node_id)) = (step.shard, step.change.endpoints());
        let copies = matches!(step.change, ReplicaChange::Add(_) | ReplicaChange::Replace(..));
        MoveStatus {
            shard,
            from_node_id,
            to_node_id,
            of_leader: matches!(step.change, ReplicaChange::TransferLeader(_)),
            why: step.reason.as_str().to_owned(),
            stage: MoveStage::Planned.into(),
            bytes: if copies { reports.bytes(shard, groups[&shard]) } else { 0 },
            ..MoveStatus::default()
        }
    });
    let resharded = map.reshardings.iter().map(|it| resharding_status(ctx, map, reports, it));
    let recovered = map.all_shards().filter(|it| it.is_recovering()).map(|shard| MoveStatus {
        shard: shard.id,
        to_node_id: voters(&shard.replicas).next().map_or(0, |voter| voter.node_id),
        of_leader: true,
        why: "recovery".to_owned(),
        stage: MoveStage::Switching.into(),
        ..MoveStatus::default()
    });
    let moves = map
        .moves
        .iter()
        .map(|it| status(ctx, map, reports, it))
        .chain(recovered)
        .chain(resharded)
        .chain(planned)
        .collect();
    ShapeReport {
        map_epoch: map.epoch,
        moves,
        obstacles: schedule.obstacles,
        ..ShapeReport::default()
    }
}

fn status(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &NodeReports,
    replica_move: &MapMove,
) -> MoveStatus {
    let (shard, (from_node_id, to_node_id)) =
        (replica_move.shard, moves::endpoints(map, replica_move));
    let progress = ctx.observed.lock().moves.get(&(shard, replica_move.map_epoch)).copied();
    let stage = match progress.map(|it| it.stage).unwrap_or_default() {
        _ if replica_move.cancelled => MoveStage::Cancelling,
        ReshapeStage::Unspecified | ReshapeStage::Blocked => MoveStage::Waiting,
        ReshapeStage::Copying => MoveStage::Copying,
        ReshapeStage::Switching | ReshapeStage::Done | ReshapeStage::Undone => MoveStage::Switching,
    };
    let bytes = if to_node_id == 0 { 0 } else { reports.bytes(shard, map.replicas_of(shard)) };
    let copied_bytes = reports::copied(reports, map, replica_move).min(bytes);
    MoveStatus {
        shard,
        from_node_id,
        to_node_id,
        of_leader: false,
        why: replica_move.why.clone(),
        stage: stage.into(),
        bytes,
        copied_bytes,
        bytes_per_second: progress.map_or(0, |progress| rate(progress.first, copied_bytes)),
        children: Vec::new(),
    }
}

/// Returns bytes per second since an earlier sample, or 0 if that sample is too recent.
fn rate((since, before): (std::time::Instant, u64), copied: u64) -> u64 {
    let span = since.elapsed();
    if span < RATE_WINDOW {
        return 0;
    }
    copied.saturating_sub(before) * 1000 / span.as_millis() as u64
}

fn resharding_status(
    ctx: &ControllerContext,
    map: &ClusterMap,
    reports: &NodeReports,
    resharding: &MapResharding,
) -> MoveStatus {
    let shard = resharding.parents[0];
    let bytes = resharding.parents.iter().map(|id| reports.bytes(*id, map.replicas_of(*id))).sum();
    let (stage, copied_bytes) = if !resharding.has_begun() {
        (MoveStage::Planned, 0)
    } else if resharding::is_sealed(map, reports, resharding) {
        (MoveStage::Switching, bytes)
    } else {
        (MoveStage::Copying, seals::copied(reports, map, resharding).min(bytes))
    };
    let first = ctx.observed.lock().copies.get(&resharding.id()).copied();
    let (why, children) = (resharding::kind(resharding).to_owned(), resharding.children.clone());
    MoveStatus {
        shard,
        why,
        stage: stage.into(),
        bytes,
        copied_bytes,
        bytes_per_second: first.map_or(0, |first| rate(first, copied_bytes)),
        children,
        ..MoveStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_chunk_in_a_moment_is_no_rate() {
        let ago = |ms| std::time::Instant::now() - Duration::from_millis(ms);
        assert_eq!(rate((ago(10), 0), 256 << 10), 0);
        assert!((900..=1_000).contains(&rate((ago(20_000), 5_000), 25_000)));
    }

    #[test]
    fn the_order_of_a_newer_node_is_refused() {
        let field_99 = [0x9a, 0x06, 0];
        let request = OrderRequest::decode(&field_99[..]).unwrap();
        assert_eq!(known_swap(&request).unwrap_err().reason(), Reason::NotOffered);
    }
}
