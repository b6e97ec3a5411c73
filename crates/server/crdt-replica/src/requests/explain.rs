//! Predicts which nodes an operation needs, and whether it would succeed now.

use std::time::Duration;

use bytes::Bytes;
use quorate_crdt::calm::Operation;
use quorate_crdt::{Changes, Schema, Seen};
use quorate_proto::method::Method;
use quorate_proto::v1::explain_request::Operation as Explained;
use quorate_proto::v1::{
    AckLevel, Coordination, Copies, CrdtType, ExplainRequest, ExplainResponse, Failure,
    MapKeyspace, ReadLevel, Reason,
};
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::forward::Forwarded;
use quorate_router::keyspace;
use quorate_router::node_context::NodeContext;
use quorate_router::peers;
use quorate_router::routing::{LeaderLocation, leader_of};
use quorate_router::validate::{check_key, invalid};
use tokio::time::{Instant, timeout_at};

use super::escrow::{obtainable, subtracted};
use super::list::shards_of;
use super::local::Local;
use super::mode;
use super::ordered::seal_is_exempt;
use super::route::{is_cut_off, route, try_elsewhere};
use super::target::{Target, node_names, not_crdt, replica_count};
use crate::service::CrdtReplicaService;

/// How long to wait for the writer or leader that would serve the operation.
const WRITER_TIMEOUT: Duration = Duration::from_secs(2);

/// Explains an operation. For a CRDT key, the writer that would serve it responds if it can,
/// because it knows the key's seal and escrow rights.
///
/// # Errors
/// The operation is invalid.
pub async fn explain(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: ExplainRequest,
) -> Result<ExplainResponse, Failure> {
    let from_map = explain_from_map(service, context, &request).await?;
    let key = key_of(operation_of(&request)?);
    let is_crdt = from_map.crdt_type() != CrdtType::Unspecified;
    if !is_crdt && key.is_some() && from_map.coordination() != Coordination::None {
        let node_ctx = &service.ctx()?.node_ctx;
        return Ok(Box::pin(ask_leader(node_ctx, context, &request, from_map)).await);
    }
    let Some(key) = key.filter(|_| is_crdt && from_map.unreachable != from_map.nodes) else {
        return Ok(from_map);
    };
    let target = Target::of_key(service, context, &request.keyspace, key).await?;
    let (required, deadline) = (Seen::default(), Instant::now() + WRITER_TIMEOUT);
    let is_logged = needs_log(from_map.coordination(), operation_of(&request)?);
    let at_writer = async {
        // The operation would be forwarded too.
        if is_logged
            && is_cut_off(&target)
            && let Some(result) = try_elsewhere(&target, &request).await
        {
            return result;
        }
        route(&target, &request, &required, |local| serve(local, &request, key)).await
    };
    match timeout_at(deadline.min(target.deadline()), at_writer).await {
        Ok(result) if result.is_ok() || target.is_forwarded() => result,
        _ => Ok(ruled_out(from_map, "no writer has responded")),
    }
}

/// Takes the verdict from the node that the operation would go to, because the leader's links
/// decide whether there is a quorum.
async fn ask_leader(
    node_ctx: &NodeContext,
    context: &RequestContext,
    request: &ExplainRequest,
    own: ExplainResponse,
) -> ExplainResponse {
    let Some(node) = next_hop(node_ctx, context, GroupId(own.shard)) else { return own };
    let deadline = Instant::now() + WRITER_TIMEOUT.min(context.remaining() / 2);
    match timeout_at(deadline, peers::call(node_ctx, context, peers::Target::Node(node), request))
        .await
    {
        Ok(Forwarded::Ok(ExplainResponse { available, reason, unreachable, node_id, .. })) => {
            let response = ExplainResponse { available, reason, ..own };
            if available || unreachable.iter().all(|it| response.unreachable.contains(it)) {
                return response;
            }
            ruled_out(response, &format!("n{node_id} cannot reach {}", node_names(unreachable)))
        }
        // The rejection of an explanation says nothing about the operation.
        Ok(Forwarded::Failed(_)) => own,
        _ => ruled_out(own, &format!("n{} does not respond", node.0)),
    }
}

/// Returns the connected node to which this one would forward a write.
fn next_hop(node_ctx: &NodeContext, context: &RequestContext, shard: GroupId) -> Option<NodeId> {
    let node = match leader_at_voter(node_ctx, shard) {
        _ if context.caller.is_some() => peers::next_hop(node_ctx, shard)?,
        Some(LeaderLocation::Remote(leader)) => leader,
        _ => return None,
    };
    (node_ctx.is_connected)(node).then_some(node)
}

/// Whether a client's read or write of a plain key would reach the leader by way of another voter.
fn is_forwarded_round_a_cut(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: GroupId,
) -> bool {
    let replica = node_ctx.engine.shards().get(shard).filter(|_| context.hops == 0);
    replica.is_some_and(|it| peers::is_cut_off(node_ctx, &it, it.leadership()))
}

/// Locates the leader if this node has a voter, which forwards to no other node.
fn leader_at_voter(node_ctx: &NodeContext, shard: GroupId) -> Option<LeaderLocation> {
    let replica = node_ctx.engine.shards().get(shard)?;
    let leadership = replica.leadership();
    (!leadership.is_non_voter).then(|| leader_of(&replica, leadership))
}

/// Rules out an operation that needs the leader, if this node has no contact with one.
fn with_leader(response: ExplainResponse, target: &Target<'_>) -> ExplainResponse {
    let obstacle = match leader_at_voter(target.node_ctx(), target.shard) {
        Some(LeaderLocation::Unknown) => "hears from no leader".to_owned(),
        Some(LeaderLocation::Remote(NodeId(leader))) if !target.can_reach(leader) => {
            format!("cannot reach the leader, n{leader}")
        }
        _ => return response,
    };
    ruled_out(response, &format!("n{} {obstacle}", target.node_ctx().node.0))
}

/// Explains an operation without looking at stored data. A listing is described by its first
/// unavailable shard, or else by its last one.
///
/// # Errors
/// The operation is invalid.
pub async fn explain_from_map(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: &ExplainRequest,
) -> Result<ExplainResponse, Failure> {
    let (ctx, explained) = (service.ctx()?, operation_of(request)?);
    let key = key_of(explained);
    key.map_or(Ok(()), |key| check_key("key", key))?;
    let (map, keyspace, shards) =
        keyspace::query(&ctx.node_ctx, context, &request.keyspace, |map, keyspace| {
            let shards = match explained {
                Explained::ListKeys(list) => shards_of(map.proto(), keyspace, list)?,
                _ => vec![keyspace::owner(map.proto(), keyspace.id, key.map_or(&[], |it| it))?.id],
            };
            Ok((map.clone(), keyspace.clone(), shards))
        })
        .await?;
    let schema = Schema { keyspace: keyspace.id, crdt_type: keyspace.crdt_type() };
    let mut response = ExplainResponse {
        coordination: Coordination::None.into(),
        reason: "no shard holds keys in this range".to_owned(),
        available: true,
        node_id: ctx.node_ctx.node.0,
        ..ExplainResponse::default()
    };
    for shard in shards {
        let target = Target { ctx, context, map: map.clone(), schema, shard: GroupId(shard) };
        response = match keyspace.is_crdt() {
            true => describe_crdt(&target, explained, false)?,
            false => describe_plain(&target, &keyspace, request)?,
        };
        response = with_mode(response, &target, explained);
        if !response.available {
            break;
        }
    }
    Ok(ExplainResponse { shard: key.map_or(0, |_| response.shard), ..response })
}

async fn serve(
    local: Local<'_>,
    request: &ExplainRequest,
    key: &Bytes,
) -> Result<ExplainResponse, Failure> {
    let (target, explained) = (local.target, operation_of(request)?);
    let is_sealed = local.is_sealed(key).await?;
    let is_frozen = local.writer.replica.ledger().frozen.contains_key(key);
    let is_bounded = target.schema.crdt_type == CrdtType::Bounded;
    let mut response = with_mode(describe_crdt(target, explained, is_sealed)?, target, explained);
    let is_exempt = match explained {
        Explained::Update(update) => Changes::parse(target.schema, update)?.only_removes(),
        Explained::Seal(_) => is_sealed || seal_is_exempt(&local, key).await?,
        _ => true,
    };
    let obstacle = match explained {
        Explained::Update(_) if is_sealed => Some("only an erase ends a seal"),
        Explained::Update(_) if is_frozen => Some("the key is being sealed"),
        _ if target.check_quota(is_exempt).is_err() => Some("the keyspace is over its quota"),
        Explained::Update(update) if is_bounded && subtracted(update) > 0 => {
            let (counter, amount) = (local.counter(key).await?, i128::from(subtracted(update)));
            if counter.rights(local.writer.id) < amount && response.nodes.len() > 1 {
                response.needed = response.needed.max(2);
            }
            (obtainable(&local, &counter) < amount).then_some(match counter.value() < amount {
                true => "at this replica, the value would fall below 0",
                false => "the reachable replicas have too few rights",
            })
        }
        Explained::Erase(_) if is_bounded && !is_sealed => Some("the key must be sealed first"),
        Explained::AwaitThreshold(_) if response.coordination() != Coordination::None => {
            Some("the key must be sealed first")
        }
        _ => None,
    };
    Ok(obstacle.into_iter().fold(response, ruled_out))
}

/// Rules the operation out if the keyspace's mode excludes it.
fn with_mode(
    response: ExplainResponse,
    target: &Target<'_>,
    explained: &Explained,
) -> ExplainResponse {
    let is_write =
        matches!(explained, Explained::Update(_) | Explained::Seal(_) | Explained::Erase(_));
    match target.map.proto().keyspace(target.schema.keyspace).map(MapKeyspace::mode) {
        Some(mode) if !mode::allows(mode, is_write) => {
            ruled_out(response, &format!("the keyspace's mode is {}", mode.name()))
        }
        _ => response,
    }
}

fn ruled_out(response: ExplainResponse, obstacle: &str) -> ExplainResponse {
    let reason = format!("{}; {obstacle}", response.reason);
    ExplainResponse { available: false, reason, ..response }
}

fn operation_of(request: &ExplainRequest) -> Result<&Explained, Failure> {
    let missing = || invalid(Reason::BadRequest, "operation", "there is no operation to explain");
    request.operation.as_ref().ok_or_else(missing)
}

fn key_of(explained: &Explained) -> Option<&Bytes> {
    match explained {
        Explained::Update(request) => Some(&request.key),
        Explained::Read(request) => Some(&request.key),
        Explained::AwaitThreshold(request) => Some(&request.key),
        Explained::Seal(request) => Some(&request.key),
        Explained::Erase(request) => Some(&request.key),
        Explained::ListKeys(_) => None,
    }
}

/// Validates an operation, and returns its row in the CALM table and the replicas that it asks for.
fn validate(schema: Schema, explained: &Explained) -> Result<(Operation, Option<Copies>), Failure> {
    Ok(match explained {
        Explained::Update(request) => {
            Changes::parse(schema, request)?;
            (Operation::update(request), request.copies)
        }
        Explained::Read(request) => {
            quorate_crdt::check_read(schema.crdt_type, request)?;
            (Operation::read(request.reads.as_ref(), request.exact), request.reads)
        }
        Explained::ListKeys(request) => {
            quorate_crdt::check_list(request)?;
            (Operation::read(request.reads.as_ref(), request.exact), request.reads)
        }
        Explained::AwaitThreshold(request) => {
            let threshold = request.threshold.clone().unwrap_or_default();
            quorate_crdt::check_threshold(schema.crdt_type, &threshold)?;
            (Operation::threshold(&threshold), None)
        }
        Explained::Seal(_) => (Operation::Seal, None),
        Explained::Erase(_) => (Operation::Erase, None),
    })
}

fn describe_crdt(
    target: &Target<'_>,
    explained: &Explained,
    is_sealed: bool,
) -> Result<ExplainResponse, Failure> {
    let (operation, copies) = validate(target.schema, explained)?;
    let class = target.classify(operation, is_sealed);
    let replicas = replica_nodes(target);
    let mut writers = Local::find(target, Method::Explain)
        .map_or_else(|| replicas.clone(), |local| local.writer_nodes());
    // A replaced writer matters only until it has handed over its updates, and only to this path.
    if class.coordination != Coordination::AllWriters {
        writers.retain(|node| replicas.contains(node));
    }
    let field = if matches!(explained, Explained::Update(_)) { "copies" } else { "reads" };
    let requested = replica_count(field, copies, writers.len())?;
    let response = ExplainResponse {
        reason: class.reason.to_owned(),
        finality: class.finality.text().to_owned(),
        ..predict(target, class.coordination, writers, requested)
    };
    let is_logged = needs_log(class.coordination, explained);
    Ok(if is_logged { with_leader(response, target) } else { response })
}

fn needs_log(coordination: Coordination, explained: &Explained) -> bool {
    coordination == Coordination::Majority
        || matches!(explained, Explained::Seal(_) | Explained::Erase(_))
}

fn describe_plain(
    target: &Target<'_>,
    keyspace: &MapKeyspace,
    request: &ExplainRequest,
) -> Result<ExplainResponse, Failure> {
    let settings = keyspace.settings();
    let ((coordination, reason), finality) = match operation_of(request)? {
        Explained::Update(_) => {
            let unknown = |_| invalid(Reason::BadRequest, "ack", "the ack level is unknown");
            let ack = AckLevel::try_from(request.ack).map_err(unknown)?;
            (plain_write(if settings.ack() == AckLevel::All { AckLevel::All } else { ack }), "")
        }
        Explained::Read(_) | Explained::ListKeys(_) => {
            let level = match ReadLevel::try_from(request.level) {
                Ok(ReadLevel::Unspecified) => settings.default_read(),
                Ok(ReadLevel::Eventual) | Err(_) => {
                    return Err(invalid(Reason::BadLevel, "level", "no read has this level"));
                }
                Ok(level) => level,
            };
            (plain_read(level), "a later write can change the result")
        }
        _ => return Err(not_crdt(keyspace)),
    };
    let nodes = match coordination {
        Coordination::None => replica_nodes(target),
        _ => target.voters().collect(),
    };
    let (reason, finality) = (reason.to_owned(), finality.to_owned());
    let response = ExplainResponse { reason, finality, ..predict(target, coordination, nodes, 1) };
    let can_record =
        keyspace.records_changes() || target.node_ctx().map()?.proto().accepts_demand(keyspace);
    if request.level() == ReadLevel::Snapshot && !can_record {
        return Ok(ruled_out(response, "the keyspace has no retention"));
    }
    let calls_leader = coordination != Coordination::None
        && !is_forwarded_round_a_cut(target.node_ctx(), target.context, target.shard);
    Ok(if calls_leader { with_leader(response, target) } else { response })
}

fn plain_write(ack: AckLevel) -> (Coordination, &'static str) {
    match ack {
        AckLevel::All => (Coordination::AllWriters, "the write waits for every voter's disk"),
        AckLevel::Leader => (
            Coordination::Majority,
            "the leader may respond alone, but only while a majority keeps up with it",
        ),
        _ => (Coordination::Majority, "writes do not commute, so the Raft log orders them"),
    }
}

fn plain_read(level: ReadLevel) -> (Coordination, &'static str) {
    match level {
        ReadLevel::Stale => (Coordination::None, "a stale read returns what any replica has"),
        ReadLevel::Session => {
            (Coordination::None, "any replica that has the writes of the session token responds")
        }
        ReadLevel::Bounded | ReadLevel::Lease => (
            Coordination::Majority,
            "one replica responds, but only if a majority has recently confirmed the leader",
        ),
        ReadLevel::Snapshot => (
            Coordination::Majority,
            "the log of each shard must have passed the cut; then any replica responds",
        ),
        _ => (Coordination::Majority, "the leader must confirm that no newer write exists"),
    }
}

fn replica_nodes(target: &Target<'_>) -> Vec<u64> {
    let replicas = target.map.proto().replicas_of(target.shard.0).iter();
    replicas.filter(|replica| !replica.is_lost()).map(|replica| replica.node_id).collect()
}

/// Compares what a path needs with the nodes that this one can reach.
fn predict(
    target: &Target<'_>,
    coordination: Coordination,
    writers: Vec<u64>,
    requested: usize,
) -> ExplainResponse {
    let (needed, mut nodes) = match coordination {
        Coordination::Unspecified | Coordination::None => (1, writers),
        Coordination::Requested | Coordination::Escrow => (requested, writers),
        Coordination::Majority => (target.voters().count() / 2 + 1, target.voters().collect()),
        Coordination::AllWriters => (writers.len(), writers),
    };
    nodes.sort_unstable();
    let unreachable: Vec<u64> = nodes.iter().copied().filter(|it| !target.can_reach(*it)).collect();
    let lacks_leader = coordination == Coordination::AllWriters && !target.reaches_majority();
    ExplainResponse {
        coordination: coordination.into(),
        shard: target.shard.0,
        needed: needed as u32,
        available: nodes.len() - unreachable.len() >= needed && !lacks_leader,
        nodes,
        unreachable,
        node_id: target.node_ctx().node.0,
        crdt_type: target.schema.crdt_type.into(),
        ..ExplainResponse::default()
    }
}
