//! Routing: locating a shard's leader, waiting for one, and choosing replicas to forward to.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_multiraft::{Leadership, Shard};
use quorate_proto::v1::{Failure, MapKeyspace, MapShard, Outcome, Reason, RouteHint};
use quorate_raft::{GroupId, NodeId};
use quorate_state_machine::Map;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::RequestContext;
use crate::detour;
use crate::forward::{ConnectionClass, Forward, Forwarded, LostResponse, is_not_serving};
use crate::node_context::NodeContext;
use crate::outcome::retry_after;

/// How long a request waits for a leader: twice the longest election timeout. After that, the
/// client is better off trying another node.
pub const LEADER_TIMEOUT: Duration = Duration::from_millis(2_400);
/// What is added to that while syncs are slow, because Raft then stretches its election timeouts up
/// to this.
const SLOW_ELECTION: Duration = Duration::from_millis(7_200);
/// The delay between attempts to reach a leader. A change of leadership cuts it short.
pub const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Where the leader of a shard is, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    /// On this node.
    Local,
    /// On this node, but not accepting writes: it has just been elected, or it cannot apply entries
    /// and is transferring the leadership.
    LocalNotReady,
    /// On another node.
    Remote(NodeId),
    /// No leader is known.
    Unknown,
}

/// Locates the leader of a shard that has a local replica.
#[must_use]
pub fn leader_of(shard: &Shard, leadership: Leadership) -> LeaderLocation {
    match leadership.leader {
        Some(node) if node != shard.replica.node => LeaderLocation::Remote(node),
        Some(_) if leadership.is_leader && shard.is_serving() => LeaderLocation::Local,
        Some(_) => LeaderLocation::LocalNotReady,
        None => LeaderLocation::Unknown,
    }
}

/// Checks the fields that the caller set in its routing hint. A hint with a newer map epoch also
/// triggers a map refresh.
///
/// # Errors
/// WRONG_SHARD if the cluster, the keyspace, the shard or its epoch does not match.
pub fn check_hint(
    node_ctx: &NodeContext,
    hint: Option<&RouteHint>,
    owner: &MapShard,
) -> Result<(), Failure> {
    let Some(hint) = hint else { return Ok(()) };
    let wrong = |message: String| {
        let failure = Failure {
            shard: owner.id,
            shard_epoch: owner.epoch,
            ..Failure::of(Reason::WrongShard, message)
        };
        Err(failure)
    };
    if !hint.cluster_id.is_empty() && hint.cluster_id != node_ctx.cluster_id {
        return wrong(format!(
            "the request is for cluster {}, this is cluster {}",
            hex::encode(&hint.cluster_id),
            hex::encode(&node_ctx.cluster_id)
        ));
    }
    node_ctx.map.observe_epoch(hint.map_epoch);
    if hint.keyspace_id != 0 && hint.keyspace_id != owner.keyspace {
        return wrong(format!("the keyspace has id {}, not {}", owner.keyspace, hint.keyspace_id));
    }
    if hint.shard != 0 && hint.shard != owner.id {
        return wrong(format!("the key is in shard {}, not in {}", owner.id, hint.shard));
    }
    if hint.shard != 0 && hint.shard_epoch != 0 && hint.shard_epoch != owner.epoch {
        return wrong(format!(
            "shard {} is in epoch {}, not in {}; fetch the cluster map again",
            owner.id, owner.epoch, hint.shard_epoch
        ));
    }
    Ok(())
}

/// When a request that could have proceeded at `since` stops looking for a leader.
///
/// Waiting for capacity does not count. That may have been another write's wait, if it was
/// ahead in the same Pipeline, so the time counts from the node's last one.
pub(crate) fn leader_deadline(
    node_ctx: &NodeContext,
    context: &RequestContext,
    since: Instant,
) -> Instant {
    let throttled = node_ctx.admission.throttle.last_wait.lock().unwrap_or(since);
    context.deadline.min(since.max(throttled) + LEADER_TIMEOUT)
}

/// How much longer than usual a request waits for a leader. Under overload, the syncs of all voters
/// are slow, so an election takes longer and another node would serve no sooner.
#[must_use]
pub fn election_allowance(node_ctx: &NodeContext) -> Duration {
    if node_ctx.engine.log_progress().syncs.was_slow() { SLOW_ELECTION } else { Duration::ZERO }
}

/// Adds the [`election_allowance`] to a [`leader_deadline`], as far as it leaves time to commit.
pub(crate) fn with_allowance(
    node_ctx: &NodeContext,
    context: &RequestContext,
    deadline: Instant,
) -> Instant {
    deadline.max(context.queue_deadline().min(deadline + election_allowance(node_ctx)))
}

/// The failure of a request that found no leader in time. Its write will not be applied.
pub fn no_leader(shard: &Shard, why: &str) -> Failure {
    let message = format!("shard {} is unavailable: {why}", shard.group.0);
    let failure = Failure { shard: shard.group.0, ..Failure::of(Reason::NoLeader, message) };
    retry_after(failure, 100)
}

/// Waits until the map replaces a sealed shard with its children, or drops its keyspace.
///
/// # Errors
/// NO_LEADER after [`LEADER_TIMEOUT`] or at the deadline.
pub async fn wait_for_children(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: u64,
) -> Result<(), Failure> {
    let (mut maps, leader_deadline) =
        (node_ctx.map.watch(), context.deadline.min(Instant::now() + LEADER_TIMEOUT));
    let is_gone = |map: &Map| {
        let keyspace = map.shard(GroupId(shard)).and_then(|it| map.proto().keyspace(it.keyspace));
        keyspace.is_none_or(MapKeyspace::is_dropping)
    };
    let has_ended = maps.wait_for(|map| map.as_deref().is_some_and(is_gone));
    if timeout_at(leader_deadline, has_ended).await.is_ok() {
        return Ok(());
    }
    let message =
        format!("shard {shard} is being split or merged, and its successor does not serve yet");
    Err(retry_after(Failure { shard, ..Failure::of(Reason::NoLeader, message) }, 100))
}

/// Waits until the leadership changes, the next attempt is due, or `leader_deadline` is reached.
pub async fn wait_for_change(
    leadership: &mut watch::Receiver<Leadership>,
    location: LeaderLocation,
    leader_deadline: Instant,
) {
    let until = match location {
        // There is no leader to retry.
        LeaderLocation::Unknown => leader_deadline,
        LeaderLocation::Local | LeaderLocation::LocalNotReady | LeaderLocation::Remote(_) => {
            leader_deadline.min(Instant::now() + RETRY_DELAY)
        }
    };
    // The caller checks again in either case.
    let _ = timeout_at(until, leadership.changed()).await;
}

/// Waits for a newer map, or until the local replica of a shard sees its leadership change.
pub fn route_changed(node_ctx: &NodeContext, shard: u64) -> BoxFuture<'static, ()> {
    let mut maps = node_ctx.map.watch();
    let leadership = node_ctx.engine.shards().get(GroupId(shard)).map(|it| it.watch_leadership());
    Box::pin(async move {
        let elected = async move { leadership?.changed().await.ok() };
        tokio::select! {
            _ = maps.changed() => {}
            Some(()) = elected => {}
        }
    })
}

/// The pause of a retry loop that [`Retry`](crate::leader::Retry) does not fit, such as a stream's.
/// It lasts for `delay`, or until the [route changes](route_changed). Earlier changes do not count,
/// so the loop cannot spin.
pub async fn wait_for_route(node_ctx: &NodeContext, shard: u64, delay: Duration) {
    let _ = timeout(delay, route_changed(node_ctx, shard)).await;
}

/// The other nodes with a replica of the shard, in the order in which to try them: the known
/// leader, voters in map order (preferred leader first), learners, nodes with a slow disk, and
/// nodes that may not respond. Within each class, loaded nodes come last. A node behind a cut link
/// is left out if there is another.
#[must_use]
pub fn other_replicas(node_ctx: &NodeContext, owner: &MapShard) -> Vec<NodeId> {
    let shard = node_ctx.engine.shards().get(GroupId(owner.id));
    let known = &node_ctx.forwarder.leaders;
    // A removed replica never hears of later elections.
    let observed = shard.map(|shard| shard.leadership()).filter(|it| !it.is_outside_group());
    let leader = observed.and_then(|it| it.leader).or_else(|| known.leader(owner.id));
    let mut nodes: Vec<NodeId> =
        owner.replicas.iter().filter(|r| !r.is_lost()).map(|r| NodeId(r.node_id)).collect();
    nodes.retain(|node| *node != node_ctx.node);
    if !nodes.iter().all(|node| detour::is_out_of_reach(node_ctx, *node)) {
        nodes.retain(|node| !detour::is_out_of_reach(node_ctx, *node));
    }
    // Cached, because the hints may change during the sort.
    nodes.sort_by_cached_key(|&node| {
        let (is_suspect, members) = (detour::is_suspect(node_ctx, node), &node_ctx.members);
        let (is_slow, is_loaded) = (members.is_disk_slow(node), members.is_loaded(node));
        (is_suspect, Some(node) != leader, is_slow, !owner.has_voter_on(node.0), is_loaded)
    });
    nodes
}

/// Forwards a request to the shard's other replicas until one is reached. An idempotent request
/// divides its time among them, and moves on when a response is lost or a read times out.
///
/// # Errors
/// The failure from the node that was reached, or NO_LEADER if none was. If the last node tried is
/// not serving, or a read finds its address invalid, that failure is returned.
pub async fn forward_to_replicas<R: Forward>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    owner: &MapShard,
    request: &R,
    leader_deadline: Instant,
) -> Result<R::Response, Failure> {
    // Boxed to keep the futures of local requests small.
    Box::pin(try_replicas(node_ctx, context, owner, request, leader_deadline)).await
}

async fn try_replicas<R: Forward>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    owner: &MapShard,
    request: &R,
    leader_deadline: Instant,
) -> Result<R::Response, Failure> {
    let mut last = None;
    let may_repeat = request.is_idempotent();
    let (mut lost, mut applied) = (None, None);
    let nodes = other_replicas(node_ctx, owner);
    for (at, node) in nodes.iter().enumerate() {
        let left = leader_deadline.min(context.deadline).saturating_duration_since(Instant::now());
        let share = left / (nodes.len() - at) as u32;
        // The last node gets all the remaining time.
        let attempt = match may_repeat && at + 1 < nodes.len() {
            true => RequestContext { deadline: Instant::now() + share, ..context.clone() },
            false => context.clone(),
        };
        match forward_to(node_ctx, &attempt, *node, request).await {
            Forwarded::Ok(response) => return Ok(response),
            // The write lacks copies, and this attempt had only a share of the time to wait.
            Forwarded::Failed(failure) if failure.outcome() == Outcome::Applied && may_repeat => {
                applied = Some(failure);
            }
            // An earlier attempt may still be applied, whatever happened to this one.
            Forwarded::Failed(failure)
                if R::ON_LOSS == LostResponse::Write && !failure.is_cached() =>
            {
                return Err(applied.or(lost).unwrap_or(failure));
            }
            // That replica may lag and had only a share of the time, or has a damaged block.
            Forwarded::Failed(failure)
                if matches!(failure.reason(), Reason::ReadTimeout | Reason::ReplicaDamaged)
                    && may_repeat =>
            {
                lost = Some(failure);
            }
            Forwarded::Failed(failure) => return Err(failure),
            Forwarded::Lost(failure) if !may_repeat => return Err(failure),
            Forwarded::Lost(failure) => lost = Some(failure),
            Forwarded::NotSent(failure) => last = Some(failure),
        }
        if Instant::now() >= leader_deadline {
            break;
        }
    }
    let is_specific = |last: &mut Failure| {
        is_not_serving(last)
            || R::ON_LOSS == LostResponse::Read && last.reason() == Reason::Internal
    };
    if let Some(failure) = applied.or(lost).or(last.take_if(is_specific)) {
        return Err(failure);
    }
    let why = last.map_or("no other node holds a replica".to_owned(), |last| last.message);
    let message = format!("no replica of shard {} can be reached: {why}", owner.id);
    let failure = Failure { shard: owner.id, ..Failure::of(Reason::NoLeader, message) };
    Err(retry_after(failure, 100))
}

/// Forwards a client's request to a node in the map, and counts it.
pub fn forward_to<R: Forward>(
    node_ctx: &NodeContext,
    context: &RequestContext,
    node: NodeId,
    request: &R,
) -> impl Future<Output = Forwarded<R::Response>> + Send {
    node_ctx.metrics.calls.forwarded.inc();
    send_to(node_ctx, context, node, request)
}

/// Sends a request once to a node in the map.
pub async fn send_to<R: Forward>(
    node_ctx: &NodeContext,
    context: &RequestContext,
    node: NodeId,
    request: &R,
) -> Forwarded<R::Response> {
    let map = node_ctx.map.get();
    let Some(address) = map.as_ref().and_then(|map| map.node(node)).filter(|node| !node.is_gone())
    else {
        let message = format!("the cluster map has no node {node}");
        return Forwarded::NotSent(Failure::of(Reason::NoLeader, message));
    };
    let _stream = match request.connection() {
        class @ (ConnectionClass::Waiting | ConnectionClass::Coordinated) => {
            let count = node_ctx.config.max_calls_per_connection as usize;
            match Box::pin(node_ctx.forwarder.stream(context, (node, class), count)).await {
                Ok(stream) => Some(stream),
                Err(failure) => return Forwarded::Failed(failure),
            }
        }
        _ => None,
    };
    let forwarded = node_ctx.forwarder.forward(context, node, &address.peer_address, request).await;
    if let Forwarded::Failed(failure) = &forwarded {
        node_ctx.map.observe_epoch(failure.map_epoch);
    }
    forwarded
}
