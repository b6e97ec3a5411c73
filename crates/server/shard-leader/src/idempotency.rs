//! Frees the expired idempotency keys of a shard whose writes have stopped.
//!
//! Every log entry removes a few expired keys, so this only proposes empty Ticks. Without them, a
//! large table would keep its memory, and be reported as full, for as long as the shard is idle.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_proto::raft::v1::Tick;
use quorate_proto::v1::Failure;
use quorate_router::jobs::Job;
use quorate_router::led::{LedShard, clock_ms};
use quorate_state_machine::command;
use tokio::time::{Instant, sleep};

use crate::passes::Passes;

/// A smaller table is not worth waking its shard.
const BYTES_MIN: u64 = 1 << 20;
/// How long an expired key is left to the next write.
const GRACE_MS: u64 = 2_000;
/// The Ticks of one round, which share a sync.
const TICKS: usize = 16;
const ROUND_PAUSE: Duration = Duration::from_millis(50);
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a pass if the shard needs one.
pub(crate) fn examine(led: &LedShard, passes: &mut Passes) {
    let job = Job::IdempotencyExpiry;
    if overdue_bytes(led).is_some() && !passes.is_running(job, led.shard.group) {
        passes.start(job, led, run_pass(led.clone()));
    }
}

/// Returns the size of the table, if it is large and its oldest key has expired.
fn overdue_bytes(led: &LedShard) -> Option<u64> {
    let stats = &led.shard.stats;
    let bytes = stats.idempotency_bytes.load(Ordering::Relaxed);
    let due_ms = stats.idempotency_expiry_ms.load(Ordering::Relaxed) + GRACE_MS;
    (bytes >= BYTES_MIN && due_ms <= clock_ms(&led.node_ctx)).then_some(bytes)
}

async fn run_pass(led: LedShard) -> Result<(), Failure> {
    let mut before = u64::MAX;
    // Ticks free nothing while the log time is behind this node's clock.
    while let Some(bytes) = overdue_bytes(&led).filter(|bytes| *bytes < before) {
        led.check_led()?;
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let mut ticks = Vec::with_capacity(TICKS);
        for _ in 0..TICKS {
            ticks.push(led.commit(command::tick(Tick::default(), 0), deadline));
        }
        try_join_all(ticks).await?;
        sleep(ROUND_PAUSE).await;
        before = bytes;
    }
    Ok(())
}
