//! The clock rules of a leader: how far it raises log time, and which time it uses for TTLs.
//!
//! One shard's log time is no proof of the time for another. If a wrong clock could spread through
//! tokens and commits, it would expire the sessions of every shard and then stop their ageing. A
//! leader therefore follows another log time only up to its [`ceiling`].

use std::time::Duration;

use quorate_multiraft::Shard;
pub use quorate_multiraft::clock::offsets::ExpiryClocks;
use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::LogTime;
use tokio::time::{Instant, sleep, sleep_until};

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;

/// The distance of the ceiling from the median clock.
const CEILING_ROOM_MS: u64 = 2_000;
/// The longest wait for the ceiling to rise, or for the voters to report their clocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How often a write with a TTL checks whether the voters have reported their clocks.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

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
    shard: &Shard,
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
    let _parked = node_ctx.admission.writes.park();
    sleep_until(now + missing).await;
    after
}

/// The clocks that set and fire the deadlines of a shard's keys. Returns `None` unless this node
/// knows the clocks of a majority of its voters.
#[must_use]
pub fn expiry_clocks(node_ctx: &NodeContext, shard: &Shard) -> Option<ExpiryClocks> {
    let voters: Vec<_> = shard.members().voters().map(|voter| voter.node).collect();
    node_ctx.clocks.for_expiry(node_ctx.clock.moment(), node_ctx.node, &voters)
}

/// The time from which a TTL counts, in Unix milliseconds. A new leader may have to wait for its
/// first heartbeats.
///
/// # Errors
/// NO_QUORUM if too few clocks are known.
pub(crate) async fn ttl_clock(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &Shard,
) -> Result<u64, Failure> {
    let until = Instant::now() + WAIT_MAX.min(context.remaining() / 2);
    loop {
        if let Some(clocks) = expiry_clocks(node_ctx, shard) {
            // In a command, 0 means that there is no clock.
            return Ok(clocks.set_ms.max(1));
        }
        if Instant::now() >= until {
            let shard = shard.group.0;
            let message = format!(
                "a TTL needs the clocks of a majority of the voters of shard {shard}, and too few \
                 have reported theirs; retry later"
            );
            let failure = Failure { shard, ..Failure::of(Reason::NoQuorum, message) };
            return Err(retry_after(failure, 100));
        }
        sleep(REPORT_INTERVAL).await;
    }
}
