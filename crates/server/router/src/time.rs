//! The clock rules of a leader: how far it raises log time, and which time it uses for TTLs.
//!
//! One shard's log time is no proof of the time for another. If a wrong clock could spread through
//! tokens and commits, it would expire the sessions of every shard and then stop their ageing. A
//! leader therefore follows another log time only up to its [`ceiling`].

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorate_multiraft::ReplicaHandle;
use quorate_multiraft::clock::offsets::CEILING_ROOM_MS;
pub use quorate_multiraft::clock::offsets::ExpiryClocks;
use quorate_proto::duration::non_negative;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{Failure, GetStatusRequest, MapNode, Reason};
use quorate_raft::NodeId;
use quorate_state_machine::LogTime;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;

/// The longest wait for the ceiling to rise, or for the voters to report their clocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How often a write with a TTL checks whether the voters have reported their clocks.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
/// How many other clocks a node seeks: enough to outvote a wrong one.
const WITNESSES: usize = 2;
/// How often a node checks that it knows that many.
const WITNESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long a starting node waits for another clock, before it dates entries by its own.
const FIRST_WITNESS_WAIT: Duration = Duration::from_secs(2);

/// The median of the clocks that this node knows.
#[must_use]
pub fn now(node_ctx: &NodeContext) -> LogTime {
    LogTime::from_millis(node_ctx.clocks.median_ms(node_ctx.clock.moment()))
}

/// Like [`now`], for dates in the replicated state.
#[must_use]
pub fn system_now(node_ctx: &NodeContext) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(now(node_ctx).millis())
}

/// The latest log time to which this node's leaders advance on request.
#[must_use]
pub fn ceiling(node_ctx: &NodeContext) -> LogTime {
    let map = node_ctx.map.get();
    let accepted_ms = map.and_then(|map| Some(map.proto().policy.as_ref()?.accepted_time_ms));
    clock_ceiling(node_ctx).max(ceiling_at(accepted_ms.unwrap_or(0)))
}

/// The part of the ceiling that rises with time.
fn clock_ceiling(node_ctx: &NodeContext) -> LogTime {
    ceiling_at(node_ctx.clocks.median_ms(node_ctx.clock.moment()))
}

fn ceiling_at(clock_ms: u64) -> LogTime {
    LogTime::from_millis(clock_ms.saturating_add(CEILING_ROOM_MS))
}

/// Whether `time` is at most the ceiling. Clients send a time with every write, so the usual case
/// takes no lock and reads no clock.
pub(crate) fn is_within_ceiling(node_ctx: &NodeContext, time: LogTime) -> bool {
    time <= ceiling_at(node_ctx.clocks.cached_median_ms()) || time <= ceiling(node_ctx)
}

/// Returns the lower bound for the stamp of a client's write, once the ceiling allows it. A bound
/// that would need more than a short wait is ignored, so no write fails because of it.
pub(crate) async fn client_after(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    after: u64,
) -> LogTime {
    let after = LogTime(after);
    if is_within_ceiling(node_ctx, after) || after <= shard.watermark().log_time {
        return after;
    }
    let missing_ms = (after.millis() + 1).saturating_sub(clock_ceiling(node_ctx).millis());
    let (missing, now) = (Duration::from_millis(missing_ms), Instant::now());
    // Counted from the arrival, so that the waits of a Pipeline's writes do not add up.
    let allowed = WAIT_MAX.saturating_sub(now - context.started).min(context.remaining() / 2);
    if missing > allowed {
        node_ctx.metrics.calls.after_ignored.inc();
        return LogTime(0);
    }
    let _parked = context.park();
    sleep_until(now + missing).await;
    after
}

/// The clocks that set and fire the deadlines of a shard's keys. Returns `None` unless this node
/// knows the clocks of a majority of its voters and, if there are other nodes, of one of them.
#[must_use]
pub fn expiry_clocks(node_ctx: &NodeContext, shard: &ReplicaHandle) -> Option<ExpiryClocks> {
    let voters: Vec<_> = shard.members().voters().map(|voter| voter.node).collect();
    let now = node_ctx.clock.moment();
    if voters.len() == 1 && !has_witness(node_ctx) {
        return None;
    }
    node_ctx.clocks.for_expiry(now, node_ctx.node, &voters)
}

/// Keeps other clocks known, until it is dropped. Heartbeats do not suffice: followers exchange
/// none, and neither do nodes whose shards are not replicated.
pub async fn keep_witnesses(node_ctx: Arc<NodeContext>) {
    let _ = node_ctx.map.watch().wait_for(Option::is_some).await;
    let started = Instant::now();
    loop {
        if has_witness(&node_ctx) || started.elapsed() >= FIRST_WITNESS_WAIT {
            node_ctx.clocks.set_awaits_reports(false);
        }
        // A status grows with the cluster, and busy nodes that answer late are asked again.
        let nodes = node_ctx.map.get().map_or(0, |map| map.proto().nodes.len());
        sleep(WITNESS_INTERVAL * (nodes / 6).clamp(1, 8) as u32).await;
    }
}

/// Whether another node's clock is known, or there is no other node. Asks for more if necessary.
#[must_use]
pub fn has_witness(node_ctx: &NodeContext) -> bool {
    let now = node_ctx.clock.moment();
    let Some(map) = node_ctx.map.get() else { return false };
    let nodes = map.proto().nodes.iter();
    let mut others: Vec<_> = nodes.filter(|it| it.id != node_ctx.node.0 && !it.is_gone()).collect();
    if node_ctx.clocks.claim_probe(now, others.len().min(WITNESSES)) {
        // Each node that is asked costs a connection for good, so keep to the next few by id.
        others.sort_by_cached_key(|it| {
            (!(node_ctx.is_connected)(NodeId(it.id)), it.id.wrapping_sub(node_ctx.node.0))
        });
        others.truncate(2 * WITNESSES);
        others.shuffle(&mut rand::rng());
        others.iter().take(WITNESSES).for_each(|node| request_clock(node_ctx, node));
    }
    others.is_empty() || !node_ctx.clocks.recent_ms(now).is_empty()
}

/// Records a node's clock in the background, if it answers.
fn request_clock(node_ctx: &NodeContext, node: &MapNode) {
    let id = NodeId(node.id);
    let message = GetStatusRequest { omit_replicas: true, ..Default::default() };
    let request = node_ctx.connections.request(id, &node.peer_address, message);
    let Ok((channel, request)) = request else { return };
    let mut client = ClusterClient::new(channel);
    let (clock, clocks) = (node_ctx.clock, node_ctx.clocks.clone());
    tokio::spawn(async move {
        let asked = clock.moment();
        if let Ok(Ok(status)) = timeout(WAIT_MAX, client.get_status(request)).await {
            let (status, now) = (status.into_inner(), clock.moment());
            let uptime = status.uptime.and_then(non_negative).unwrap_or_default();
            clocks.record(id, status.clock_ms, now);
            clocks.record_uptime(id, uptime.as_millis() as u64, asked, now);
        }
    });
}

/// The time from which a TTL counts, in Unix milliseconds. A new leader may have to wait for its
/// first heartbeats.
///
/// # Errors
/// NO_QUORUM if too few clocks are known.
pub(crate) async fn ttl_clock(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
) -> Result<u64, Failure> {
    let until = Instant::now() + WAIT_MAX.min(context.remaining() / 2);
    loop {
        if let Some(clocks) = expiry_clocks(node_ctx, shard) {
            // In a command, 0 means that there is no clock.
            return Ok(clocks.ttl_from_ms.max(1));
        }
        if Instant::now() >= until {
            let shard = shard.group.0;
            let message = format!(
                "a TTL needs the clocks of a majority of the voters of shard {shard}, and of at \
                 least two nodes; too few have reported theirs, so retry later"
            );
            let failure = Failure { shard, ..Failure::of(Reason::NoQuorum, message) };
            return Err(retry_after(failure, 100));
        }
        sleep(REPORT_INTERVAL).await;
    }
}
