//! Whether a keyspace and its shards keep a change history, and the errors if they do not.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_multiraft::{Leadership, ReplicaHandle};
use quorate_proto::keyspace::{DEFAULT_KEYSPACE, is_default};
use quorate_proto::v1::{ClusterMap, Failure, KeyspaceMode, MapKeyspace, Reason};
use quorate_proto::version::HISTORY_LEVEL;
use quorate_raft::{GroupId, Index};
use quorate_state_machine::{LogTime, Watermark, wrong_mode};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::context::RequestContext;
use crate::demands::{DEMAND_RETENTION, Demand, DemandGuard, stamp_age};
use crate::intents::wait_deadline;
use crate::keyspace::with_current_map;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::routing::{LEADER_TIMEOUT, no_leader};
use crate::time;

/// The retention of a keyspace that records only for its holds. Without one, moving a hold would
/// end the watches and snapshot reads that are just behind it.
const HELD_RETENTION: Duration = Duration::from_secs(10);

/// How long a reader waits for the meta group if the keyspace records already.
const RENEWAL_WAIT: Duration = Duration::from_millis(500);

/// The age from which the reader of a cut may outlast [`DEMAND_RETENTION`].
const OLD_CUT_AGE: Duration = Duration::from_secs(60);

/// Returns how long a keyspace keeps the changes that no hold covers.
///
/// # Errors
/// It records nothing: WRONG_MODE while it is restored, and otherwise NOT_RECORDING.
pub fn retention_of(keyspace: &MapKeyspace) -> Result<Duration, Failure> {
    if keyspace.mode() == KeyspaceMode::Restoring {
        return Err(wrong_mode(keyspace.mode()));
    }
    if !keyspace.records_changes() {
        return Err(not_recording(&keyspace.name));
    }
    let implied = if keyspace.records_on_demand() { DEMAND_RETENTION } else { HELD_RETENTION };
    Ok(keyspace.settings().history_retention().unwrap_or(implied))
}

/// Makes a keyspace record if it sets no retention. Returns `None` if demands do not apply to it.
///
/// # Errors
/// NO_LEADER if the meta group does not start the recording in time.
pub fn demand_recording<'a>(
    node_ctx: &'a NodeContext,
    context: &'a RequestContext,
    keyspace: u32,
) -> BoxFuture<'a, Result<Option<DemandGuard>, Failure>> {
    Box::pin(async move {
        let (started, mut maps) = (Instant::now(), node_ctx.map.watch());
        let will_get_default = !node_ctx.config.default_retention.is_zero();
        loop {
            let map = node_ctx.map()?;
            let found = map.proto().keyspace(keyspace).filter(|it| map.proto().accepts_demand(it));
            let Some(found) = found.filter(|_| !will_get_default) else { return Ok(None) };
            let guard = node_ctx.demands.add(keyspace, Demand::Recording);
            // An older demand could end before it is renewed.
            if stamp_age(found.recording_demand, time::now(node_ctx)) < DEMAND_RETENTION {
                return Ok(Some(guard));
            }
            node_ctx.demands.awaited.notify_one();
            let until = match found.records_changes() {
                true => started + RENEWAL_WAIT.min(context.remaining() / 2),
                false => wait_deadline(context).min(started + LEADER_TIMEOUT),
            };
            match timeout_at(until, maps.changed()).await {
                Ok(Ok(())) => {}
                _ if found.records_changes() => return Ok(Some(guard)),
                _ => {
                    let message = format!(
                        "keyspace {} has no --retention, and the meta group, which must start its \
                     change history, has not responded; retry later",
                        found.name
                    );
                    return Err(retry_after(Failure::of(Reason::NoLeader, message), 100));
                }
            }
        }
    })
}

/// Keeps a keyspace recording if it does so on demand.
pub fn extend_recording(node_ctx: &NodeContext, keyspace: u32) -> Option<DemandGuard> {
    let is_demanded = node_ctx.map.get()?.proto().keyspace(keyspace)?.records_on_demand();
    is_demanded.then(|| node_ctx.demands.add(keyspace, Demand::Recording))
}

/// Keeps a cut readable if its keyspace records on demand.
pub(crate) fn keep_cut(node_ctx: &NodeContext, keyspace: u32, at: LogTime) {
    if extend_recording(node_ctx, keyspace).is_some()
        && stamp_age(at.0, time::now(node_ctx)) >= OLD_CUT_AGE
    {
        node_ctx.demands.add(keyspace, Demand::Keeping);
    }
}

/// Returns how long changes are kept beyond the retention, and so how far a watch's position in an
/// idle shard may trail the clock. After a merge, that position must be above the compaction point
/// of the other parent too.
#[must_use]
pub fn resume_margin(retention: Duration) -> Duration {
    (retention / 10).max(Duration::from_secs(2))
}

/// Checks that a keyspace records its changes. A failure is confirmed with the meta group.
///
/// # Errors
/// NOT_OFFERED, BAD_KEYSPACE, those of [`retention_of`], or NO_LEADER if that cannot be confirmed.
pub fn check_retention<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    keyspace: u32,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let context = RequestContext { started: Instant::now(), ..context.clone() };
        with_current_map(node_ctx, &context, |map| has_retention(node_ctx, map.proto(), keyspace))
            .await
    })
}

fn has_retention(node_ctx: &NodeContext, map: &ClusterMap, keyspace: u32) -> Result<(), Failure> {
    if map.cluster_version < HISTORY_LEVEL {
        let message = format!(
            "snapshots and watches require cluster version {HISTORY_LEVEL}, which is reached once \
             every node is upgraded and running; see `kvctl version`"
        );
        return Err(Failure::of(Reason::NotOffered, message));
    }
    let Some(keyspace) = map.keyspace(keyspace).filter(|it| !it.is_dropping()) else {
        return Err(Failure::of(Reason::BadKeyspace, "the keyspace was dropped"));
    };
    let is_unset = keyspace.settings().retention.is_none() && !keyspace.records_changes();
    if is_unset && !node_ctx.config.default_retention.is_zero() {
        let message = "the meta group's leader has not yet given the keyspace the default \
                       retention; retry later, and check that all nodes have --default-retention";
        return Err(Failure::of(Reason::NoLeader, message));
    }
    retention_of(keyspace).map(drop)
}

/// Waits until a local replica records its changes, or is sealed.
///
/// # Errors
/// Those of [`check_retention`], or NO_LEADER if recording does not start in time.
pub fn wait_for_recording<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    shard: &'a ReplicaHandle,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let is_ready = |now: &Watermark| now.history.recording || now.sealed;
        if is_ready(&shard.watermark()) {
            return Ok(());
        }
        let until = wait_deadline(context).min(Instant::now() + LEADER_TIMEOUT);
        let mut maps = node_ctx.map.watch();
        loop {
            check_retention(node_ctx, context, shard.span.keyspace()).await?;
            tokio::select! {
                reached = wait_until(shard, until, is_ready) => {
                    let late = || no_leader(shard, "it has not yet started to record its changes");
                    return reached.map(drop).ok_or_else(late);
                }
                Ok(()) = maps.changed() => {}
            }
        }
    })
}

/// Waits for a watermark that `is_reached`, until the deadline or the replica's removal.
pub(crate) async fn wait_until(
    shard: &ReplicaHandle,
    until: Instant,
    is_reached: impl Fn(&Watermark) -> bool,
) -> Option<Watermark> {
    let mut leadership = shard.watch_leadership();
    loop {
        let next = Index(shard.applied_index.applied().0 + 1);
        let watermark = shard.watermark();
        if is_reached(&watermark) {
            return Some(watermark);
        }
        tokio::select! {
            () = shard.applied_index.wait(next) => {}
            _ = leadership.wait_for(Leadership::is_outside_group) => return None,
            () = sleep_until(until) => return None,
        }
    }
}

/// The failure for a keyspace without a retention.
#[must_use]
pub fn not_recording(keyspace: &str) -> Failure {
    let name = if is_default(keyspace) { DEFAULT_KEYSPACE } else { keyspace };
    let message = format!(
        "the keyspace \"{name}\" keeps no change history, which this watch or snapshot needs; \
         turn it on with `kvctl keyspace alter {name} --retention 10m`"
    );
    Failure::of(Reason::NotRecording, message)
}

/// The failure for a time before a shard's compaction `point`.
#[must_use]
pub fn compacted(GroupId(shard): GroupId, wanted: LogTime, point: LogTime) -> Failure {
    let message = format!(
        "time {wanted} is compacted: the change history of shard {shard} starts at {point}; use a \
         later time, or keep more history with --retention and --retention-bytes of `kvctl \
         keyspace alter`"
    );
    Failure { shard, log_time: point.0, ..Failure::of(Reason::Compacted, message) }
}
