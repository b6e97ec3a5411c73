//! Back-pressure between an admitted write and the log of its shard.
//!
//! A write waits here, in order of arrival, for two things:
//!
//! 1. Room in its shard's *window* of proposed bytes. The window is below Raft's limit on
//!    uncommitted bytes, which rejects instead of waiting and so would break a Pipeline's order.
//!    Large writes also share a window of the node, which fits in the send queue to a peer.
//! 2. Memory in the delta. Once half of it is used, checkpoints run continuously and writes are
//!    paced: the less is left, the lower the rate. The rate thus settles at that of checkpoints.
//!
//! Shards alternate, and small writes have a queue and a pace of their own, so a flood delays
//! other writes only slightly. Admission control bounds the number and the size of the waiters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{GroupId, SMALL_BYTES, limit_for};
use quorate_storage::DeltaBudget;
use tokio::sync::{Mutex as Fifo, Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use crate::registry::Registry;

/// A shard's window. Raft accepts large entries up to 6 MiB, and the node's own commands need some.
const WINDOW_BYTES: u32 = 11 << 19;
/// The part of the window that large writes may use.
const LARGE_WINDOW_BYTES: u32 = 4 << 20;
/// The window for the large writes of all shards. More would overflow the send queues, and the
/// repeated entries would displace new ones.
pub(crate) const NODE_WINDOW_BYTES: u64 = 6 << 20;
/// What a write takes in the log and the delta beyond its own size, roughly.
const OVERHEAD_BYTES: u64 = 512;
/// In the middle of the paced range, the rate would fill the whole delta in this many seconds.
const FILL_SECONDS: f64 = 2.0;
/// The lowest rate, relative to that one. Writes stop altogether only if the delta is full.
const RATE_MIN: f64 = 1.0 / 64.0;
/// Below this relative rate it falls quadratically, so that the rest outlasts a slow checkpoint.
const RATE_STEEP: f64 = 1.0 / 4.0;
/// Unused rate is saved for this many seconds, which covers the resolution of timers.
const BURST_SECONDS: f64 = 0.01;
/// The shortest wait for the pace, which is the resolution of timers.
pub const WAIT_MIN: Duration = Duration::from_millis(1);

/// The queues of a node. Its arrays are indexed by whether a write is large.
#[derive(Debug, Default)]
pub struct Throttle {
    shards: Registry<GroupId, ShardQueue>,
    /// Held by the write that is next for the delta.
    queues: [Fifo<()>; 2],
    paces: [Mutex<Pace>; 2],
    /// The bytes of large writes that have passed and are not yet applied.
    ahead: AtomicU64,
    /// Notified when `ahead` falls.
    large_write_ended: Notify,
    /// When a write last finished waiting for capacity.
    pub last_wait: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct ShardQueue {
    window: Semaphore,
    large_window: Semaphore,
    /// The shard's part of [`Throttle::ahead`].
    ahead: AtomicU64,
    /// Held by the shard's only write that is in the node's queue.
    queues: [Fifo<()>; 2],
}

impl ShardQueue {
    fn new() -> Self {
        let [window, large_window] =
            [WINDOW_BYTES, LARGE_WINDOW_BYTES].map(|bytes| Semaphore::new(bytes as usize));
        Self { window, large_window, ahead: AtomicU64::new(0), queues: Default::default() }
    }
}

/// What a write has waited for in vain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lacking {
    /// Room in the window of its shard, or in that of the node.
    Window,
    /// Memory in the delta.
    Delta,
}

/// A write's room in the window and the delta. Hold it until the write is applied.
#[derive(Debug)]
pub struct WriteRoom<'a> {
    throttle: &'a Throttle,
    shard: Arc<ShardQueue>,
    bytes: u64,
    has_window: bool,
    has_large_window: bool,
    is_ahead: bool,
}

impl Throttle {
    /// Starts a write of `bytes`, which has no room yet.
    #[must_use]
    pub fn enter(&self, shard: GroupId, bytes: u64) -> WriteRoom<'_> {
        WriteRoom {
            throttle: self,
            shard: self.shards.get(shard, ShardQueue::new),
            bytes,
            has_window: false,
            has_large_window: false,
            is_ahead: false,
        }
    }
}

impl WriteRoom<'_> {
    fn is_large(&self) -> bool {
        self.bytes > SMALL_BYTES
    }

    fn permits(&self) -> u32 {
        (self.bytes + OVERHEAD_BYTES).min(LARGE_WINDOW_BYTES.into()) as u32
    }

    /// Takes the room of a small write, if that delays no waiter.
    pub fn try_take(&mut self, budget: &DeltaBudget) -> bool {
        if self.is_large() {
            return false;
        }
        let permits = self.shard.window.try_acquire_many(self.permits());
        self.has_window = permits.map(|it| it.forget()).is_ok();
        // Waiters use up the saved rate, so they go first whenever the pace is what holds them.
        self.has_window && self.try_delta(budget, BURST_SECONDS / 2.0).is_ok()
    }

    /// Waits for the room.
    ///
    /// # Errors
    /// What is still lacking at `until`.
    pub async fn take(&mut self, budget: &DeltaBudget, until: Instant) -> Result<(), Lacking> {
        if timeout_at(until, self.wait(budget)).await.is_ok() {
            return Ok(());
        }
        // A window is also full while the writes in it wait for the delta.
        let is_paced = budget.used() >= budget.limit() / 2;
        let has_windows = self.has_window && self.fits_node_window();
        Err(if has_windows || is_paced { Lacking::Delta } else { Lacking::Window })
    }

    async fn wait(&mut self, budget: &DeltaBudget) {
        let (throttle, shard, permits) = (self.throttle, self.shard.clone(), self.permits());
        // The semaphores are never closed.
        if self.is_large() {
            let acquired = shard.large_window.acquire_many(permits).await;
            self.has_large_window = acquired.map(|it| it.forget()).is_ok();
        }
        if !self.has_window {
            let acquired = shard.window.acquire_many(permits).await;
            self.has_window = acquired.map(|it| it.forget()).is_ok();
        }
        let class = usize::from(self.is_large());
        let _first_of_shard = shard.queues[class].lock().await;
        loop {
            let ended = throttle.large_write_ended.notified();
            if self.fits_node_window() {
                break;
            }
            ended.await;
        }
        let _first = throttle.queues[class].lock().await;
        loop {
            let (released, ended) = (budget.released(), throttle.large_write_ended.notified());
            let Err(due_in) = self.try_delta(budget, 0.0) else { return };
            tokio::select! {
                () = released => {}
                () = ended => {}
                () = sleep(due_in.unwrap_or_default()), if due_in.is_some() => {}
            }
        }
    }

    /// Each shard may have one write beyond it, so that those without a majority stop no other.
    fn fits_node_window(&self) -> bool {
        !self.is_large()
            || self.throttle.ahead.load(Ordering::Relaxed) < NODE_WINDOW_BYTES
            || self.shard.ahead.load(Ordering::Relaxed) == 0
    }

    /// Takes room in the delta, if the pace has saved `saved` seconds. Otherwise returns when the
    /// pace allows the next write, or `None` if the delta is full.
    fn try_delta(&mut self, budget: &DeltaBudget, saved: f64) -> Result<(), Option<Duration>> {
        let Throttle { paces, ahead, .. } = self.throttle;
        if !budget.has_room(self.bytes, ahead.load(Ordering::Relaxed)) {
            return Err(None);
        }
        if let Some(rate) = paced_rate(budget.used(), budget.limit(), self.bytes) {
            let mut pace = paces[usize::from(self.is_large())].lock();
            if !pace.take(self.bytes + OVERHEAD_BYTES, rate, saved, Instant::now()) {
                return Err(Some(pace.due_in(rate)));
            }
        }
        if self.is_large() {
            ahead.fetch_add(self.bytes, Ordering::Relaxed);
            self.shard.ahead.fetch_add(self.bytes, Ordering::Relaxed);
            self.is_ahead = true;
        }
        Ok(())
    }
}

impl Drop for WriteRoom<'_> {
    fn drop(&mut self) {
        if self.is_ahead {
            self.throttle.ahead.fetch_sub(self.bytes, Ordering::Relaxed);
            self.shard.ahead.fetch_sub(self.bytes, Ordering::Relaxed);
            self.throttle.large_write_ended.notify_waiters();
        }
        if self.has_window {
            self.shard.window.add_permits(self.permits() as usize);
        }
        if self.has_large_window {
            self.shard.large_window.add_permits(self.permits() as usize);
        }
    }
}

/// The bytes per second for writes of this size, or `None` while they are not paced.
fn paced_rate(used: u64, limit: u64, bytes: u64) -> Option<f64> {
    let excess = used.checked_sub(limit / 2).filter(|excess| *excess > 0)?;
    let left = limit_for(bytes, limit).saturating_sub(used);
    let ratio = left as f64 / excess as f64;
    Some(limit as f64 / FILL_SECONDS * ratio.min(ratio * ratio / RATE_STEEP).max(RATE_MIN))
}

/// A token bucket whose rate changes from call to call. It holds a debt in bytes rather than a
/// time, so that waiters speed up as soon as a checkpoint releases memory.
#[derive(Debug, Default)]
struct Pace {
    balance: f64,
    updated: Option<Instant>,
}

impl Pace {
    fn take(&mut self, bytes: u64, rate: f64, saved: f64, now: Instant) -> bool {
        let last = self.updated.replace(now);
        let seconds = last.map_or(BURST_SECONDS, |last| (now - last).as_secs_f64());
        self.balance = (self.balance + rate * seconds).min(rate * BURST_SECONDS);
        let is_due = self.balance >= rate * saved;
        if is_due {
            self.balance -= bytes as f64;
        }
        is_due
    }

    /// How long the debt lasts at this rate.
    fn due_in(&self, rate: f64) -> Duration {
        Duration::try_from_secs_f64(-self.balance / rate).unwrap_or_default().max(WAIT_MIN)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const LIMIT: u64 = 128 << 20;

    /// Checkpoints release an eighth of the budget twice a second, and writers never pause.
    #[test]
    fn writers_settle_at_the_rate_of_checkpoints_and_never_stop() {
        for bytes in [4 << 10, 128 << 10] {
            let (start, mut pace, mut used) = (Instant::now(), Pace::default(), LIMIT / 2 + 1);
            let mut written = [0; 100];
            for millis in 0..10_000 {
                let now = start + Duration::from_millis(millis);
                used -= if millis % 500 == 499 { LIMIT / 8 } else { 0 };
                while paced_rate(used, LIMIT, bytes).is_none_or(|it| pace.take(bytes, it, 0.0, now))
                {
                    used += bytes;
                    written[millis as usize / 100] += bytes;
                }
                assert!(used < limit_for(bytes, LIMIT), "full after {millis} ms");
            }
            let mean = LIMIT / 8 / 5;
            let is_even = |it: &u64| (mean / 4..mean * 4).contains(it);
            assert!(written[50..].iter().all(is_even), "{written:?}");
        }
    }

    #[test]
    fn writes_go_on_for_five_seconds_without_a_checkpoint() {
        let (start, mut pace, mut used) = (Instant::now(), Pace::default(), LIMIT / 4 * 3);
        for millis in 0..5_000 {
            let now = start + Duration::from_millis(millis);
            while paced_rate(used, LIMIT, 4_096).is_some_and(|it| pace.take(4_096, it, 0.0, now)) {
                used += 4_096;
            }
        }
        assert!((LIMIT / 16 * 15..LIMIT).contains(&used), "{used}");
    }

    #[test]
    fn a_paced_write_is_due_when_the_previous_one_is_paid_for() {
        let (now, mut pace) = (Instant::now(), Pace::default());
        assert!(pace.take(510, 1_000.0, 0.0, now) && !pace.take(1, 1_000.0, 0.0, now));
        assert_eq!(pace.due_in(1_000.0), Duration::from_millis(500));
        assert!(pace.take(1, 1_000.0, 0.0, now + Duration::from_millis(500)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_gets_the_memory_of_another_without_delay() {
        let (throttle, budget) = (Throttle::default(), DeltaBudget::new(1 << 20));
        let until = Instant::now() + Duration::from_secs(1);
        let [mut first, mut second] = [1, 2].map(|shard| throttle.enter(GroupId(shard), 1 << 20));
        assert_eq!(first.take(&budget, until).await, Ok(()));
        let mut waiting = Box::pin(second.take(&budget, until));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        drop(first);
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn shards_share_a_window_of_large_writes_but_each_may_have_one() {
        let (throttle, budget) = (Throttle::default(), DeltaBudget::new(LIMIT));
        let until = Instant::now() + Duration::from_secs(1);
        let mut held =
            Vec::from([1, 1, 1, 2, 2, 2, 3].map(|shard| throttle.enter(GroupId(shard), 1 << 20)));
        for room in &mut held {
            assert_eq!(room.take(&budget, until).await, Ok(()));
        }
        let late = throttle.enter(GroupId(3), 1 << 20).take(&budget, until).await;
        assert_eq!(late, Err(Lacking::Window));
        let (mut next, until) =
            (throttle.enter(GroupId(3), 1 << 20), until + Duration::from_secs(1));
        let mut waiting = Box::pin(next.take(&budget, until));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        held.drain(..2);
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_window_holds_up_neither_small_writes_nor_other_shards() {
        let (throttle, budget) = (Throttle::default(), DeltaBudget::new(LIMIT));
        let until = Instant::now() + Duration::from_secs(1);
        let mut held: Vec<_> = (0..3).map(|_| throttle.enter(GroupId(1), 1 << 20)).collect();
        for room in &mut held {
            assert_eq!(room.take(&budget, until).await, Ok(()));
        }
        let late = throttle.enter(GroupId(1), 1 << 20).take(&budget, until).await;
        assert_eq!(late, Err(Lacking::Window));

        let (mut next, until) =
            (throttle.enter(GroupId(1), 1 << 20), until + Duration::from_secs(1));
        let mut waiting = Box::pin(next.take(&budget, until));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        assert!(throttle.enter(GroupId(1), 100).try_take(&budget));
        assert_eq!(throttle.enter(GroupId(2), 1 << 20).take(&budget, until).await, Ok(()));
        held.clear();
        assert_eq!(waiting.await, Ok(()));
        drop(next);
        assert_eq!(throttle.ahead.load(Ordering::Relaxed), 0);
    }
}
