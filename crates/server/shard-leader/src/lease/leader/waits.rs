//! Wakes the calls that wait for a lock to change.
//!
//! Any command can change a lock's key, and locks work without change history. One monitor per
//! shard therefore rereads the awaited keys after the shard has applied something.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::v1::{AwaitedLock, Failure};
use quorate_raft::{GroupId, Index, Term};
use quorate_router::context::RequestContext;
use quorate_router::led::LedShard;
use quorate_router::read;
use quorate_state_machine::Record;
use quorate_storage::{RowKey, RowKind};
use tokio::sync::{Notify, watch};
use tokio::task::coop;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

use super::queue::Queue;

/// How often a monitor checks its leadership and drops what nobody waits for.
const PRUNE_INTERVAL: Duration = Duration::from_millis(100);

/// After a round, a monitor pauses this many times as long, which bounds its share of a core.
const PAUSE_FACTOR: u32 = 10;

/// A round over this many locks is too short for a pause, which would delay each handover.
const UNPACED_LOCKS_MAX: usize = 8;

/// From this length, a wait gives up some precision to save work.
pub(crate) const LONG_WAIT: Duration = Duration::from_millis(500);

/// Long waits end at multiples of this, so that their responses share wake-ups and packets.
const WAIT_STEP: Duration = Duration::from_millis(40);

/// The waiters of a lock that are listed.
const LISTED_MAX: usize = 16;

/// What the waiters of one lock share.
#[derive(Default)]
pub(super) struct LockState {
    /// The key's revision when it was last read; 0 = the lock was free.
    pub revision: u64,
    pub queue: Queue,
    /// Whether the monitor has stopped.
    pub is_closed: bool,
}

#[derive(Default)]
struct ShardWaits {
    locks: BTreeMap<Bytes, watch::Sender<LockState>>,
    reread: Arc<Notify>,
}

/// The awaited locks of each leadership. Every entry has a running monitor.
#[derive(Clone, Default)]
pub(crate) struct LockWaits(Arc<Mutex<BTreeMap<(GroupId, Term), ShardWaits>>>);

impl LockWaits {
    pub(super) fn subscribe(&self, led: &LedShard, key: &[u8]) -> Subscription {
        let mut shards = self.0.lock();
        let waits = shards.entry(led.id()).or_insert_with(|| {
            let waits = ShardWaits::default();
            tokio::spawn(self.clone().monitor(led.clone(), waits.reread.clone()));
            waits
        });
        let state = waits.locks.entry(Bytes::copy_from_slice(key)).or_default().clone();
        Subscription { changes: state.subscribe(), state, reread: waits.reread.clone() }
    }

    /// Lists the locks that have a queue.
    pub fn awaited(&self) -> Vec<(GroupId, AwaitedLock)> {
        let mut awaited = Vec::new();
        for ((group, _), waits) in self.0.lock().iter() {
            for (key, state) in &waits.locks {
                let queue = &state.borrow().queue;
                let lock = AwaitedLock {
                    keyspace: String::new(),
                    key: key.clone(),
                    waiters: queue.leases().len() as u32,
                    lease_ids: queue.leases().take(LISTED_MAX).collect(),
                };
                awaited.extend((!queue.is_empty()).then_some((*group, lock)));
            }
        }
        awaited
    }

    async fn monitor(self, led: LedShard, reread: Arc<Notify>) {
        let (applied, mut next) = (&led.shard.applied_index, Index(0));
        let mut prunes = interval(PRUNE_INTERVAL);
        prunes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = prunes.tick() => if self.prune(&led) { continue } else { return },
                () = reread.notified() => {}
                () = applied.wait(next) => {}
            }
            next = Index(applied.applied().0 + 1);
            let started = Instant::now();
            if self.read_all(&led).await > UNPACED_LOCKS_MAX {
                sleep(PRUNE_INTERVAL.min(started.elapsed() * PAUSE_FACTOR)).await;
            } else {
                coop::consume_budget().await;
            }
        }
    }

    /// Returns whether the monitor is still needed.
    fn prune(&self, led: &LedShard) -> bool {
        let (is_closed, now, mut shards) = (!led.is_led(), Instant::now(), self.0.lock());
        let Some(waits) = shards.get_mut(&led.id()) else { return false };
        waits.locks.retain(|_, lock| {
            lock.send_if_modified(|state| {
                state.is_closed = is_closed;
                if is_closed {
                    state.queue.wake_all();
                } else if state.queue.prune(now) && state.revision == 0 {
                    state.queue.wake_first(now);
                }
                is_closed
            });
            !is_closed && (lock.receiver_count() > 0 || !lock.borrow().queue.is_empty())
        });
        let is_needed = !waits.locks.is_empty();
        if !is_needed {
            shards.remove(&led.id());
        }
        is_needed
    }

    /// Returns the number of locks. Ignores a failed read, because each waiter reads the key itself
    /// when its wait ends.
    async fn read_all(&self, led: &LedShard) -> usize {
        let locks = self.0.lock().get(&led.id()).map(|it| it.locks.clone()).unwrap_or_default();
        let context = RequestContext::internal();
        for (key, lock) in &locks {
            if let Ok(record) = applied_record(led, &context, key).await {
                publish(lock, record.map_or(0, |record| record.revision));
            }
        }
        locks.len()
    }
}

/// Returns when a wait that starts now ends, which is never early.
pub(super) fn end_of_wait(wait: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let (origin, end) = (*ORIGIN, Instant::now() + wait);
    if wait < LONG_WAIT {
        return end;
    }
    let into_step = (end - origin).as_nanos() % WAIT_STEP.as_nanos();
    end + WAIT_STEP - Duration::from_nanos(into_step as u64)
}

/// Reads a lock's key without confirming the leadership.
pub(super) async fn applied_record(
    led: &LedShard,
    context: &RequestContext,
    key: &[u8],
) -> Result<Option<Record>, Failure> {
    let key = RowKey::new(RowKind::User, led.keyspace(), key);
    read::record(&led.node_ctx, context, &led.shard, key).await
}

fn publish(lock: &watch::Sender<LockState>, revision: u64) -> bool {
    lock.send_if_modified(|state| {
        let has_changed = std::mem::replace(&mut state.revision, revision) != revision;
        if has_changed {
            state.queue.wake_first(Instant::now());
        }
        has_changed
    })
}

/// One call's interest in a lock.
pub(super) struct Subscription {
    pub state: watch::Sender<LockState>,
    changes: watch::Receiver<LockState>,
    reread: Arc<Notify>,
}

impl Subscription {
    /// Publishes the revision that the call has seen. It may be older or newer than the monitor's,
    /// so the monitor reads again if they differ.
    pub fn report(&self, revision: u64) {
        if publish(&self.state, revision) {
            self.reread.notify_one();
        }
    }

    /// Waits for a revision other than `known`, for the end of the leadership, or at most `until`.
    pub async fn wait(&mut self, until: Instant, known: u64) {
        let changed = self.changes.wait_for(|it| it.is_closed || it.revision != known);
        let _ = timeout_at(until, changed).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_waits_end_together_and_never_early() {
        let now = Instant::now();
        assert_eq!(end_of_wait(LONG_WAIT / 2), now + LONG_WAIT / 2);
        let mut ends = BTreeSet::new();
        for wait in (0..400).map(|millis| 4 * LONG_WAIT + Duration::from_millis(millis)) {
            let end = end_of_wait(wait);
            assert!((now + wait..=now + wait + WAIT_STEP).contains(&end));
            ends.insert(end);
        }
        assert!(ends.len() <= 11, "{}", ends.len());
    }
}
