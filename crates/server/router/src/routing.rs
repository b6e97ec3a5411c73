//! Locating the leader of a local replica, and waiting for a leader or for a newer map.

use std::time::Duration;

use futures::future::BoxFuture;
use quorate_multiraft::{Leadership, ReplicaHandle};
use quorate_proto::v1::{Failure, MapKeyspace, MapShard, Reason, RouteHint};
use quorate_raft::{GroupId, NodeId};
use quorate_state_machine::Map;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::RequestContext;
pub use crate::forward::LEADER_TIMEOUT;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;

/// What is added to [`LEADER_TIMEOUT`] while syncs are slow, because Raft then stretches its
/// election timeouts up to this.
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
pub fn leader_of(shard: &ReplicaHandle, leadership: Leadership) -> LeaderLocation {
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
pub(crate) fn election_allowance(node_ctx: &NodeContext) -> Duration {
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
pub fn no_leader(shard: &ReplicaHandle, why: &str) -> Failure {
    let message = format!("shard {} is unavailable: {why}", shard.group.0);
    let failure = Failure { shard: shard.group.0, ..Failure::of(Reason::NoLeader, message) };
    retry_after(failure, 100)
}

/// The failure of a call that reached no leader, and so had no effect.
#[must_use]
pub fn not_led(GroupId(shard): GroupId) -> Failure {
    let message = format!("shard {shard} is unavailable: it has no known leader");
    Failure { shard, ..Failure::of(Reason::NoLeader, message) }
}

/// The failure for a shard whose keys have other owners by now.
pub(crate) fn replaced(GroupId(shard): GroupId) -> Failure {
    let message = format!("shard {shard} is being split or merged; retry later");
    Failure { shard, ..Failure::of(Reason::WrongShard, message) }
}

/// Waits until the map replaces a sealed shard with its children, or drops its keyspace.
///
/// # Errors
/// NO_LEADER after [`LEADER_TIMEOUT`] or at the deadline.
pub async fn wait_for_children(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: GroupId,
) -> Result<(), Failure> {
    let (mut maps, leader_deadline) =
        (node_ctx.map.watch(), context.deadline.min(Instant::now() + LEADER_TIMEOUT));
    let is_gone = |map: &Map| {
        let keyspace = map.shard(shard).and_then(|it| map.proto().keyspace(it.keyspace));
        keyspace.is_none_or(MapKeyspace::is_dropping)
    };
    let has_ended = maps.wait_for(|map| map.as_deref().is_some_and(is_gone));
    if timeout_at(leader_deadline, has_ended).await.is_ok() {
        return Ok(());
    }
    let message = format!(
        "shard {shard} is being split or merged, and its successor does not serve yet",
        shard = shard.0
    );
    Err(retry_after(Failure { shard: shard.0, ..Failure::of(Reason::NoLeader, message) }, 100))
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
pub(crate) fn route_changed(node_ctx: &NodeContext, shard: GroupId) -> BoxFuture<'static, ()> {
    let mut maps = node_ctx.map.watch();
    let leadership = node_ctx.engine.shards().get(shard).map(|it| it.watch_leadership());
    Box::pin(async move {
        let elected = async move { leadership?.changed().await.ok() };
        tokio::select! {
            _ = maps.changed() => {}
            Some(()) = elected => {}
        }
    })
}

/// The pause of a retry loop that [`Retry`](crate::peers::Retry) does not fit, such as a stream's.
/// It lasts for `delay`, or until the map or the shard's leader changes. Earlier changes do not
/// count, so the loop cannot spin.
pub async fn wait_for_route(node_ctx: &NodeContext, shard: GroupId, delay: Duration) {
    let _ = timeout(delay, route_changed(node_ctx, shard)).await;
}
