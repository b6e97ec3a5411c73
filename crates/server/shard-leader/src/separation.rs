//! Moves the large values that were written below cluster version 6 to rows of their own.
//!
//! Each leader searches its shard once, and proposes the keys that it finds. Each Tick is atomic,
//! so after a crash or a new election the search just starts again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::raft::v1::Tick;
use quorate_proto::v1::Failure;
use quorate_proto::version::VALUES_LEVEL;
use quorate_raft::{GroupId, Term};
use quorate_router::context::RequestContext;
use quorate_router::jobs::Job;
use quorate_router::led::LedShard;
use quorate_state_machine::{INLINE_BYTES_MAX, InlinePage, command, find_inline};
use quorate_storage::DiskLevel;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::passes::Passes;

/// The search rests for this multiple of the time that each page takes.
const PAUSE_FACTOR: u32 = 2;
/// How often a search that waits for memory or disk space checks again.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// The time that one page may take, which frees the lock of a shard without a quorum.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The sweeper's state for the separation of values.
#[derive(Clone, Default)]
pub(crate) struct Separation(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The leaderships that have finished their search.
    finished: Mutex<BTreeMap<GroupId, Term>>,
    /// Held for each page, so that the number of shards does not multiply the load.
    lock: tokio::sync::Mutex<()>,
}

impl Separation {
    /// Starts a pass if the shard may need one.
    pub fn examine(&self, group: GroupId, led: Option<&LedShard>, passes: &mut Passes) {
        let mut finished = self.0.finished.lock();
        let Some(led) = led else {
            finished.remove(&group);
            return;
        };
        if finished.get(&group) == Some(&led.term)
            || passes.is_running(Job::ValueSeparation, group)
            || led.node_ctx.map.get().is_none_or(|map| map.cluster_version() < VALUES_LEVEL)
        {
            return;
        }
        let watermark = led.shard.watermark();
        // The rows must include those of earlier leaders.
        if watermark.term < led.term.0 {
            return;
        }
        let bytes = led.shard.reader.status().counts.bytes;
        if watermark.crdt.is_some() || bytes <= INLINE_BYTES_MAX as u64 {
            finished.insert(group, led.term);
        } else {
            passes.start(Job::ValueSeparation, led, self.clone().run_pass(led.clone()));
        }
    }

    async fn run_pass(self, led: LedShard) -> Result<(), Failure> {
        let (mut start, mut moved) = (Some(Bytes::new()), 0);
        while let Some(from) = start {
            let _lock = self.0.lock.lock().await;
            while !has_room(&led) {
                led.check_led()?;
                sleep(WAIT_INTERVAL).await;
            }
            let (started, is_first) = (Instant::now(), from.is_empty());
            let context = RequestContext::internal();
            let InlinePage { keys, next } =
                led.read(&context, move |pin, keyspace| find_inline(pin, keyspace, &from)).await?;
            moved += keys.len();
            // A shard of one page is cheaper to search again than to wake.
            let is_separated = next.is_none() && !is_first;
            if is_separated || !keys.is_empty() {
                let tick = Tick { separate: keys, is_separated, ..Tick::default() };
                led.commit(command::tick(tick, 0), started + PAGE_TIMEOUT).await?;
            }
            led.check_led()?;
            sleep(started.elapsed() * PAUSE_FACTOR).await;
            start = next;
        }
        if moved > 0 {
            info!(shard = led.shard.group.0, values = moved, "values: moved out of their records");
        }
        self.0.finished.lock().insert(led.shard.group, led.term);
        Ok(())
    }
}

/// Whether a Tick would not compete with clients for memory or disk space.
fn has_room(led: &LedShard) -> bool {
    let node_ctx = &led.node_ctx;
    node_ctx.budget.used() < node_ctx.budget.limit() / 8 * 5
        && node_ctx.disk.level() == DiskLevel::Ok
}
