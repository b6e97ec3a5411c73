//! Deletes the due keys of one shard by proposing Ticks. Apply checks every key again, so nothing
//! here can delete a key that was renewed or locked meanwhile.
//!
//! Between passes, `ReplicaHandle::earliest_deadline` is a lower bound of all deadlines in the
//! shard. A pass takes that bound over, and hands back a new one when it ends. Meanwhile it
//! publishes its progress as `unswept_deadline`, from which writes learn that no key is overdue.

mod cursor;
mod pacer;
mod page;
mod schedule;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::raft::v1::Tick;
use quorate_proto::v1::Failure;
use quorate_router::jobs::Job;
use quorate_router::led::{LedShard, clock_ms};
use quorate_router::write::rejected;
use quorate_state_machine::{CommandResponse, LogTime, command};
use tokio::time::{Instant, sleep};

use crate::replica::read_shard;
use cursor::Cursor;
use pacer::{Backlog, Pace, Pacer, TICK_KEYS};
use page::{NEVER, Page, Position};
pub(crate) use schedule::KeyExpiry;

/// The pause of a pass that has caught up, so that keys with close deadlines share a Tick.
const CAUGHT_UP_PAUSE: Duration = Duration::from_millis(25);

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The deadline of the most overdue key that a pass knows, or [`NEVER`].
type OldestDue = Arc<AtomicU64>;

/// Works on a shard until it has no due key, it is not active, or this node no longer leads it.
struct ExpiryPass {
    led: LedShard,
    pacer: Arc<Pacer>,
    cursor: Cursor,
    backlog: Backlog,
    oldest_due: OldestDue,
}

impl ExpiryPass {
    fn new(led: LedShard, pacer: Arc<Pacer>) -> Self {
        let cursor = Cursor::new(led.node_ctx.waits.clone(), led.shard.group);
        let oldest_due = Arc::new(AtomicU64::new(NEVER));
        Self { led, pacer, cursor, backlog: Backlog::default(), oldest_due }
    }

    /// Retries by itself, because the cursor remembers the locked keys that it has passed.
    async fn run(mut self) {
        while self.led.is_led() && self.led.shard.is_active() {
            match self.step().await {
                Ok(Progress::Behind) => {}
                Ok(Progress::CaughtUp) => {
                    self.oldest_due.store(self.cursor.oldest_locked_ms(), Ordering::Relaxed);
                    self.backlog = Backlog::default();
                    sleep(CAUGHT_UP_PAUSE).await;
                    if self.cursor.oldest_locked_ms() == NEVER {
                        break;
                    }
                }
                Err(failure) => {
                    self.led.report(Job::KeyExpiry, &failure);
                    // Transactions must not give way to an expiry that cannot proceed.
                    self.cursor.stop_waiting();
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        self.cursor.stop_waiting();
        let bound = self.cursor.position().deadline_ms;
        self.led.shard.earliest_deadline.fetch_min(bound, Ordering::AcqRel);
    }

    /// Deletes one page of due keys.
    async fn step(&mut self) -> Result<Progress, Failure> {
        let LedShard { node_ctx, shard, .. } = &self.led;
        shard.unswept_deadline.store(0, Ordering::Release);
        // Taken before the rows are read, so that a deadline is in the page or in the next bound.
        self.cursor.rewind(Position::before(shard.earliest_deadline.swap(NEVER, Ordering::AcqRel)));
        let watermark = shard.watermark();
        self.cursor.revisit(|key| watermark.is_locked(key), Instant::now());
        self.publish_progress();
        let (start, now_ms) = (self.cursor.position().clone(), clock_ms(node_ctx));
        if start.deadline_ms > now_ms {
            return Ok(Progress::CaughtUp);
        }

        let read = move |shard: &_| Page::read(shard, &start, now_ms);
        let Page { free, locked, next } =
            read_shard(node_ctx, shard, &node_ctx.scan_threads, read).await?;
        let first_ms = free.first().map_or(NEVER, |first| first.deadline_ms);
        self.oldest_due.store(first_ms.min(self.cursor.oldest_locked_ms()), Ordering::Relaxed);
        if self.delete(&free).await? < free.len() {
            // The other keys were renewed or locked, and only the rows tell which.
            return Ok(Progress::Behind);
        }
        let progress =
            if next.deadline_ms > now_ms { Progress::CaughtUp } else { Progress::Behind };
        self.cursor.advance(next, locked, Instant::now());
        self.publish_progress();
        Ok(progress)
    }

    fn publish_progress(&self) {
        let bound = self.cursor.position().deadline_ms.min(self.cursor.oldest_locked_ms());
        self.led.shard.unswept_deadline.store(bound, Ordering::Release);
    }

    /// Returns how many of the keys were deleted. The Ticks do not wait for each other, so that a
    /// slow network does not limit the rate.
    async fn delete(&mut self, due: &[Position]) -> Result<usize, Failure> {
        let mut ticks = Vec::new();
        for keys in due.chunks(TICK_KEYS) {
            self.pace(keys.len()).await;
            // Read again, because the clocks that made the keys due may have lacked a majority.
            let clock_ms = self.led.clocks()?.fire_ms;
            let expire = keys.iter().map(|position| position.key.clone()).collect();
            let tick = command::tick(Tick { expire, ..Tick::default() }, clock_ms);
            ticks.push(self.led.propose(tick, LogTime(0)));
        }
        let mut deleted = 0;
        for tick in ticks {
            let response = tick.await?.response;
            let CommandResponse::Ticked { expired } = response else {
                return Err(rejected(response, false));
            };
            self.led.node_ctx.metrics.calls.expired_keys.inc_by(expired as u64);
            deleted += expired;
        }
        Ok(deleted)
    }

    async fn pace(&mut self, keys: usize) {
        // Expiry itself adds to the change history.
        let counts = self.led.shard.reader.status().counts;
        let index_bytes = counts.other_bytes.saturating_sub(counts.history_bytes);
        let budget = &self.led.node_ctx.budget;
        let pace = Pace::of(self.backlog.is_growing(index_bytes), budget.used(), budget.limit());
        if let Some(delay) = self.pacer.delay(keys, pace, std::time::Instant::now()) {
            sleep(delay).await;
        }
    }
}

enum Progress {
    /// More keys may be due.
    Behind,
    /// Every due key is deleted or locked.
    CaughtUp,
}
