//! The waits that establish each read level at a local replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_multiraft::{Leadership, ReadGrant, ReadIndexRequest, ReplicaHandle};
use quorate_proto::v1::{Failure, KeyspaceMode, Reason, Receipt, SessionToken};
use quorate_raft::{GroupId, Index};
use quorate_state_machine::wrong_mode;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::consistency::{self, Consistency};
use super::scope::ReadScope;
use super::snapshot;
use crate::context::{RequestContext, read_timeout};
use crate::metrics::ShedReason;
use crate::node_context::{NodeContext, duration};
use crate::outcome::retry_after;
use crate::peers;
use crate::routing::{self, LeaderLocation, no_leader, wait_for_change};

/// The error detail for a replica that has left its group.
const LEFT_GROUP: &str = "this node's replica has left the group";

/// How long a follower tries to catch up before it forwards a read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The staleness at which a watch exchanges its replica for another.
const WATCHED_AGE_MAX: Duration = Duration::from_secs(3);

/// Whether the local replica can serve a read.
pub enum ReadRoute {
    /// It has applied everything that the level requires.
    Local(Receipt),
    /// It is behind, cut off, joining or leaving, so the read must be forwarded.
    Forward,
    /// The shard was split or merged, so the read must be routed again with the new map.
    Reroute,
}

/// Waits until the local replica can serve a read at `level`, regardless of intents.
///
/// # Errors
/// NO_LEADER, READ_TIMEOUT, TOKEN_AHEAD or TOO_STALE.
pub fn ready<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    shard: &'a ReplicaHandle,
    level: &'a Consistency,
) -> BoxFuture<'a, Result<ReadRoute, Failure>> {
    Box::pin(async move { ready_for(node_ctx, context, shard, level, &ReadScope::Unchecked).await })
}

/// Like [`ready`], and then waits for the transactions that may write within `scope`.
pub(crate) async fn ready_for(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    shard: &ReplicaHandle,
    level: &Consistency,
    scope: &ReadScope<'_>,
) -> Result<ReadRoute, Failure> {
    let leadership = shard.leadership();
    if !matches!(level, Consistency::Stale)
        && peers::skips_replica(node_ctx, context, shard, leadership)
    {
        return Ok(ReadRoute::Forward);
    }
    if leadership.is_learner && is_reader(node_ctx, shard) {
        return Ok(Box::pin(ready_at_reader(node_ctx, context, shard, level, scope)).await);
    }
    // A non-voter can be arbitrarily far behind, and a voter can be demoted while the read waits.
    if leadership.is_non_voter {
        return Ok(ReadRoute::Forward);
    }
    match establish_level(node_ctx, context, shard, level, scope).await {
        Err(_) if shard.leadership().is_non_voter => Ok(ReadRoute::Forward),
        ready => ready,
    }
}

/// Whether the map lists the local replica as a read replica that has finished its initial copy.
fn is_reader(node_ctx: &NodeContext, shard: &ReplicaHandle) -> bool {
    let (Some(map), id) = (node_ctx.map.get(), shard.replica.id.0) else { return false };
    let mut replicas = map.shard(shard.group).into_iter().flat_map(|owner| &owner.replicas);
    replicas.any(|replica| replica.replica_id == id && replica.reader)
        && map.proto().move_of(shard.group.0).is_none_or(|it| it.add_replica_id != id)
}

/// Nothing waits for a read replica, so it may lag indefinitely. It leaves time to ask a voter.
async fn ready_at_reader(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    shard: &ReplicaHandle,
    level: &Consistency,
    scope: &ReadScope<'_>,
) -> ReadRoute {
    let deadline = catch_up_deadline(context);
    let route = timeout_at(deadline, establish_level(node_ctx, context, shard, level, scope)).await;
    let Ok(Ok(route)) = route else { return ReadRoute::Forward };
    if matches!(route, ReadRoute::Local(_)) {
        node_ctx.metrics.calls.reader_reads.inc();
    }
    route
}

fn catch_up_deadline(context: &RequestContext) -> Instant {
    Instant::now() + CATCH_UP_TIMEOUT.min(context.remaining() / 2)
}

async fn establish_level(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    shard: &ReplicaHandle,
    level: &Consistency,
    scope: &ReadScope<'_>,
) -> Result<ReadRoute, Failure> {
    shard.stats.reads.fetch_add(1, Ordering::Relaxed);
    if shard.applied_index.applied() < shard.min_read_index() {
        wait_applied(context.deadline, shard, shard.min_read_index()).await?;
    }
    let is_sealed = || shard.seal().is_some();
    let (mut age, mut log_time) = (None, 0);
    // Checked for each shard, because a read can wait through a recovery and be rerouted.
    if let Consistency::Session(token) = level
        && let Some(map) = node_ctx.map.get()
        && consistency::covers_lost_writes(&map, token, shard.group)
    {
        let message = "the session has seen writes that the recovery of this shard may have lost; \
                       start again without its token";
        return Err(Failure { shard: shard.group.0, ..Failure::of(Reason::TokenForeign, message) });
    }
    let is_reached = match level {
        Consistency::Stale => {
            age = local_staleness(shard);
            true
        }
        _ if is_sealed() => true,
        Consistency::Linearizable => wait_for_read_index(node_ctx, context, shard, false).await?,
        Consistency::Lease => wait_for_read_index(node_ctx, context, shard, true).await?,
        Consistency::Snapshot(at) => {
            log_time = at.0;
            Box::pin(snapshot::wait_for_cut(node_ctx, context, shard, *scope, *at)).await?
        }
        Consistency::Bounded(bound) => {
            age = Box::pin(wait_until_fresh(node_ctx, context, shard, *bound)).await?;
            age.is_some()
        }
        Consistency::Session(token) if names_newer_shard(node_ctx, token, shard) => {
            wait_for_read_index(node_ctx, context, shard, false).await?
        }
        Consistency::Session(token) => {
            let wanted = Index(token.index_of(shard.group.0));
            let is_applied = Box::pin(wait_for_token(node_ctx, context, shard, wanted)).await?;
            age = local_staleness(shard);
            is_applied
        }
    };
    if !is_reached {
        return Ok(ReadRoute::Forward);
    }
    let is_restoring =
        || shard.mode() == KeyspaceMode::Restoring && !matches!(scope, ReadScope::Unchecked);
    if is_restoring() && !is_sealed() {
        // At a weaker level, this replica may not know yet that the restore has ended.
        if !Box::pin(wait_for_read_index(node_ctx, context, shard, false)).await? {
            return Ok(ReadRoute::Forward);
        }
        if is_restoring() && !is_sealed() {
            return Err(wrong_mode(KeyspaceMode::Restoring));
        }
    }
    if shard.has_intents() && !matches!(level, Consistency::Snapshot(_)) {
        if matches!(level, Consistency::Stale) {
            // The transaction may have committed at any time since its Prepare.
            age = age.filter(|_| scope.conflicts(&shard.watermark()).is_empty());
        } else if !Box::pin(scope.wait_for_intents(node_ctx, context, shard, level)).await? {
            return Ok(ReadRoute::Forward);
        }
    }
    if is_sealed() {
        if !matches!(level, Consistency::Stale) || is_restoring() {
            Box::pin(routing::wait_for_children(node_ctx, context, shard.group)).await?;
            return Ok(ReadRoute::Reroute);
        }
        age = None;
    }
    // Taken before the row is read: the row may be newer than the receipt says, never older. The
    // token is taken after it.
    let index = shard.clamp_to_seal(shard.reader.applied());
    // Taken after the index, so that no entry up to it is from a later term. The receipt then
    // proves that whatever this term's leader appended up to the index is committed.
    let term = shard.leadership().term;
    let receipt = node_ctx.receipt(shard, level.delivered(), term, index);
    Ok(ReadRoute::Local(Receipt { age_bound: age.map(duration), log_time, ..receipt }))
}

/// Whether the token may name a child of this shard, which only the leader can rule out. A token
/// that names a parent is always satisfied, because a child starts with all its parents' writes.
fn names_newer_shard(node_ctx: &NodeContext, token: &SessionToken, shard: &ReplicaHandle) -> bool {
    let Some(map) = node_ctx.map.get() else { return false };
    let is_unknown = |id| map.shard(GroupId(id)).is_none();
    let mut younger = token.parts.iter().filter(|part| part.shard > shard.group.0).peekable();
    // The map may have changed since the read was routed by it.
    younger.peek().is_some() && is_unknown(shard.group.0)
        || token.map_epoch > map.epoch() && younger.any(|part| is_unknown(part.shard))
}

/// Waits until this replica has applied every write acknowledged so far. A follower that lags
/// returns `false` while there is still time to ask the leader, which has just responded.
async fn wait_for_read_index(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    by_lease: bool,
) -> Result<bool, Failure> {
    let started = Instant::now();
    let index = read_index(node_ctx, context, shard, by_lease).await?;
    let mut now = Instant::now();
    context.record_stage_at("leader confirmed", now);
    if shard.applied_index.applied() < index {
        let may_forward = context.hops == 0
            && shard.leadership().leader.is_some_and(|leader| leader != node_ctx.node);
        let until = if may_forward { catch_up_deadline(context) } else { context.deadline };
        match wait_applied(until, shard, index).await {
            Err(_) if may_forward => return Ok(false),
            applied => applied?,
        }
        now = Instant::now();
    }
    context.record_stage_at("applied", now);
    node_ctx.admission.reads.observe(0, started, now);
    Ok(true)
}

/// Waits until a replica has applied all that its leader has committed by now.
///
/// # Errors
/// A quorum has not confirmed the leader in time, or the replica is too far behind.
pub fn catch_up<'a>(
    node_ctx: &'a NodeContext,
    shard: &'a ReplicaHandle,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let context = RequestContext::internal();
        wait_applied(context.deadline, shard, read_index(node_ctx, &context, shard, false).await?)
            .await
    })
}

/// Returns whether a replica is recent enough to serve watches, or becomes so by `deadline`.
pub fn is_current<'a>(
    node_ctx: &'a NodeContext,
    shard: &'a ReplicaHandle,
    deadline: Instant,
) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        if peers::is_impaired(node_ctx, shard, shard.leadership()) {
            return false;
        }
        let age_max = WATCHED_AGE_MAX.max(node_ctx.config.election_max * 2);
        if let Some((_, index)) = shard.age().filter(|(age, _)| *age <= age_max)
            && timeout_at(deadline, shard.applied_index.wait(index)).await.is_ok()
        {
            return true;
        }
        // A sole voter is always current, but publishes no age while it is idle.
        shard.leadership().is_leader && shard.members().voters().count() == 1
    })
}

/// An upper bound on the staleness of the applied state, if known.
fn local_staleness(shard: &ReplicaHandle) -> Option<Duration> {
    shard.age().filter(|(_, index)| shard.applied_index.applied() >= *index).map(|(age, _)| age)
}

/// Waits until the replica's staleness is within the bound, and returns it. As in a receipt,
/// staleness is measured from the start of the read. Returns `None` if it should be forwarded.
async fn wait_until_fresh(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    bound: Duration,
) -> Result<Option<Duration>, Failure> {
    if let Some((age, index)) = shard.age().filter(|(age, _)| *age <= bound) {
        // The missing entries are committed and should be applied soon.
        let until = Instant::now() + bound.saturating_sub(age).min(context.remaining() / 2);
        let _ = timeout_at(until, shard.applied_index.wait(index)).await;
    }
    if let Some(age) = local_staleness(shard).filter(|age| *age <= bound) {
        return Ok(Some(age));
    }
    let applied =
        wait_for_read_index(node_ctx, context, shard, false).await.map_err(|failure| {
            let known = shard.age().map_or("of unknown age".to_owned(), |(age, _)| {
                format!("up to {} ms old", age.as_millis())
            });
            let message = format!(
                "this node's replica of shard {} is {known}, more than max_staleness allows, and \
             cannot catch up now: {}",
                shard.group.0, failure.message
            );
            Failure { shard: shard.group.0, ..Failure::of(Reason::TooStale, message) }
        })?;
    // Every write acknowledged before the read began is now applied.
    Ok(applied.then_some(Duration::ZERO))
}

/// The index that a linearizable read of this shard has to see (Raft thesis §6.4).
async fn read_index(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    by_lease: bool,
) -> Result<Index, Failure> {
    let mut deadline = None;
    loop {
        let now = shard.leadership();
        if now.is_outside_group() {
            return Err(no_leader(shard, LEFT_GROUP));
        }
        let place = routing::leader_of(shard, now);
        if place != LeaderLocation::Unknown {
            let (grant, granted) = oneshot::channel();
            if !node_ctx.engine.read(ReadIndexRequest { group: shard.group, by_lease, grant }) {
                node_ctx.metrics.shed.record(ShedReason::Reads);
                let message = "the read queue is full; retry later";
                return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
            }
            match timeout_at(context.deadline, granted).await {
                Ok(Ok(ReadGrant::Ready(index))) => return Ok(index),
                Ok(Ok(ReadGrant::Dropped | ReadGrant::NoReplica) | Err(_)) => {}
                Err(_) => {
                    let failure = read_timeout("a quorum to confirm the shard's leader");
                    return Err(Failure { shard: shard.group.0, ..failure });
                }
            }
        }
        let leader_deadline = *deadline
            .get_or_insert_with(|| routing::leader_deadline(node_ctx, context, context.started));
        let until = || routing::with_allowance(node_ctx, context, leader_deadline);
        // Most reads never get here, and so need no subscription.
        let mut leadership = shard.watch_leadership();
        if *leadership.borrow_and_update() == now {
            Box::pin(wait_for_change(&mut leadership, place, until())).await;
        }
        if Instant::now() >= until() {
            return Err(no_leader(shard, "it has no known leader"));
        }
    }
}

async fn wait_applied(until: Instant, shard: &ReplicaHandle, index: Index) -> Result<(), Failure> {
    if shard.applied_index.applied() >= index {
        return Ok(());
    }
    let applied = async {
        let left =
            async { shard.watch_leadership().wait_for(Leadership::is_outside_group).await.is_ok() };
        tokio::select! {
            biased;
            () = shard.applied_index.wait(index) => Ok(()),
            _ = left => Err(no_leader(shard, LEFT_GROUP)),
        }
    };
    Box::pin(timeout_at(until, applied)).await.map_err(|_| {
        let failure = read_timeout("this replica to apply what is committed");
        Failure { shard: shard.group.0, ..failure }
    })?
}

/// Waits for the token's index. A follower returns `false` after half of the remaining time, so
/// that the read can still be forwarded.
async fn wait_for_token(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    wanted: Index,
) -> Result<bool, Failure> {
    if shard.applied_index.applied() >= wanted {
        return Ok(true);
    }
    if shard.leadership().leader == Some(shard.replica.node) {
        let committed = read_index(node_ctx, context, shard, false).await?;
        if committed < wanted {
            let message = format!(
                "the token names index {wanted} of shard {}, whose leader has committed only \
                 {committed}",
                shard.group.0
            );
            let failure =
                Failure { shard: shard.group.0, ..Failure::of(Reason::TokenAhead, message) };
            return Err(failure);
        }
        wait_applied(context.deadline, shard, wanted).await?;
        return Ok(true);
    }
    let _parked = context.park();
    let half = Instant::now() + context.remaining() / 2;
    Ok(timeout_at(half, shard.applied_index.wait(wanted)).await.is_ok())
}
