//! Keeps the change history that responses in progress still read.
//!
//! A large response of the etcd API reads its values while it is sent, from any replica. Only the
//! leader trims, so only the leader knows the holds. They are in memory and must be renewed, and a
//! new leader waits for the renewals before its first trim. They give way when a disk
//! [lacks room](crate::slow_readers).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{GroupId, Term};
use quorate_state_machine::LogTime;
use tokio::sync::RwLock;
use tokio::time::Instant;

/// How often the node that sends a response renews its hold.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// A hold lasts for at least this long after a renewal, and at most twice as long.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time for which responses delay a trim.
pub const HOLD_TIME_MAX: Duration = Duration::from_secs(600);
/// How long holds keep a change while a disk lacks room. Prompt responses still succeed then, which
/// matters most for those of the deletions that free space. It is short, because writers can
/// replace more than 100 MB in a second.
const SHORTAGE_GRACE: Duration = Duration::from_millis(200);
/// How often the shard's log time is noted, to tell the age of its changes.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The holds of the shards that this node leads.
#[derive(Default)]
pub struct ResponseHolds(Mutex<BTreeMap<(GroupId, Term), Arc<ShardHolds>>>);

impl ResponseHolds {
    /// Returns the holds of a leadership. A new one drops those for which `lasts` is false.
    pub(crate) fn of(
        &self,
        leadership: (GroupId, Term),
        lasts: impl Fn(GroupId, Term) -> bool,
    ) -> Arc<ShardHolds> {
        let mut all = self.0.lock();
        if !all.contains_key(&leadership) {
            all.retain(|(group, term), _| lasts(*group, *term));
        }
        all.entry(leadership).or_default().clone()
    }
}

/// The holds of one shard. A hold at a time keeps the changes after that time.
pub struct ShardHolds {
    state: Mutex<State>,
    /// Locked for writing while a trim is in flight. With the read lock, the applied state shows
    /// whether a new hold is too late.
    pub trimming: RwLock<()>,
}

struct State {
    /// The number of [`Hold`]s at each time.
    open: BTreeMap<LogTime, usize>,
    /// The earliest time that was renewed in each of the last two periods, and when that expires.
    /// The latest period is first.
    renewed: [(LogTime, Instant); 2],
    /// Since when holds delay a trim, and the shard's log time then.
    delay: Option<(Instant, LogTime)>,
    /// The shard's log time during the last [`SHORTAGE_GRACE`], and once before it.
    samples: VecDeque<(Instant, LogTime)>,
    /// When a disk last lacked room.
    shortage: Option<Instant>,
    /// The time up to which shortages have overruled the holds.
    overruled: LogTime,
}

impl State {
    /// Notes the log time, and returns the one that the shard had [`SHORTAGE_GRACE`] ago. Log time
    /// itself cannot tell, because it may be ahead of the clocks.
    fn before_grace(&mut self, now: Instant, applied: LogTime) -> LogTime {
        if self.samples.back().is_none_or(|(at, _)| now >= *at + SAMPLE_INTERVAL) {
            self.samples.push_back((now, applied));
        }
        let is_old = |(at, _): &&(Instant, LogTime)| now >= *at + SHORTAGE_GRACE;
        while self.samples.get(1).filter(is_old).is_some() {
            self.samples.pop_front();
        }
        self.samples.front().filter(is_old).map_or(LogTime(0), |(_, time)| *time)
    }
}

impl Default for ShardHolds {
    fn default() -> Self {
        // The earlier leader may have had a hold at any time.
        let renewed = [(LogTime(0), Instant::now() + RENEWAL_TIMEOUT); 2];
        let state = Mutex::new(State {
            open: BTreeMap::new(),
            renewed,
            delay: None,
            samples: VecDeque::new(),
            shortage: None,
            overruled: LogTime(0),
        });
        Self { state, trimming: RwLock::new(()) }
    }
}

impl ShardHolds {
    /// Holds the changes after `time` until the result is dropped.
    #[must_use]
    pub fn hold(self: Arc<Self>, time: LogTime) -> Hold {
        *self.state.lock().open.entry(time).or_default() += 1;
        Hold { holds: self, time }
    }

    /// Holds the changes after `time` until a renewal is overdue.
    pub fn renew(&self, time: LogTime) {
        let (now, renewed) = (Instant::now(), &mut self.state.lock().renewed);
        if renewed[0].1 < now + RENEWAL_TIMEOUT {
            *renewed = [(time, now + 2 * RENEWAL_TIMEOUT), renewed[0]];
        }
        renewed[0].0 = renewed[0].0.min(time);
    }

    /// Returns the time up to which a trim that is due may remove changes. It is at most `applied`,
    /// the shard's log time, so that a trim in flight spares the writes that are proposed later.
    #[must_use]
    pub fn trim_limit(&self, applied: LogTime) -> LogTime {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let before_grace = state.before_grace(now, applied);
        let renewed = state.renewed.iter().filter(|(_, end)| now < *end).map(|(time, _)| time);
        let limit = renewed.chain(state.open.keys().next()).copied().fold(applied, LogTime::min);
        // A shortage counts until the holds that it has ended have expired. Otherwise they would
        // fill the disk again.
        if state.shortage.is_some_and(|at| now < at + 3 * RENEWAL_TIMEOUT) {
            state.overruled = before_grace;
            return limit.max(before_grace);
        }
        state.delay.take_if(|(_, time)| limit >= *time);
        if limit == applied {
            return limit;
        }
        // Otherwise overlapping reads of an old revision could prevent trims for ever.
        let (since, time) = *state.delay.get_or_insert((now, applied));
        if now < since + HOLD_TIME_MAX { limit } else { time }
    }

    /// Notes that a disk lacks room, so that holds keep only the latest changes for a while.
    pub fn give_way(&self) {
        self.state.lock().shortage = Some(Instant::now());
    }

    /// Returns whether a hold at `time` has lost changes to a shortage, given the compaction point.
    /// Renewing it would only let the change history grow again.
    #[must_use]
    pub fn has_given_way(&self, time: LogTime, compacted: LogTime) -> bool {
        time < compacted.min(self.state.lock().overruled)
    }
}

/// Keeps changes while it exists.
pub struct Hold {
    holds: Arc<ShardHolds>,
    time: LogTime,
}

impl Hold {
    /// Keeps the changes until the node that sends the response renews the hold.
    pub fn pass_on(self) {
        self.holds.renew(self.time);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let open = &mut self.holds.state.lock().open;
        match open.get_mut(&self.time) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(open.remove(&self.time)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const APPLIED: LogTime = LogTime(100);

    async fn established() -> Arc<ShardHolds> {
        let holds = Arc::new(ShardHolds::default());
        assert_eq!(holds.trim_limit(APPLIED), LogTime(0), "a new leader waits for renewals");
        advance(RENEWAL_TIMEOUT).await;
        assert_eq!(holds.trim_limit(APPLIED), APPLIED);
        holds
    }

    #[tokio::test(start_paused = true)]
    async fn a_hold_lasts_until_it_is_dropped_or_its_renewal_is_overdue() {
        let holds = established().await;
        let [first, second, later] = [10, 10, 20].map(|time| holds.clone().hold(LogTime(time)));
        drop(first);
        assert_eq!(holds.trim_limit(APPLIED), LogTime(10));
        drop(second);
        later.pass_on();
        for _ in 0..10 {
            advance(RENEWAL_TIMEOUT - Duration::from_millis(1)).await;
            holds.renew(LogTime(30));
            assert_eq!(holds.trim_limit(APPLIED), LogTime(20));
            holds.renew(LogTime(20));
        }
        advance(2 * RENEWAL_TIMEOUT).await;
        assert_eq!(holds.trim_limit(APPLIED), APPLIED);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_of_an_old_revision_delay_a_trim_only_for_a_limited_time() {
        let holds = established().await;
        let _old = holds.clone().hold(LogTime(10));
        assert_eq!(holds.trim_limit(APPLIED), LogTime(10));
        advance(HOLD_TIME_MAX).await;
        let _recent = holds.clone().hold(LogTime(150));
        assert_eq!(holds.trim_limit(LogTime(200)), APPLIED);
    }

    #[tokio::test(start_paused = true)]
    async fn in_a_shortage_holds_keep_only_the_latest_changes() {
        let holds = established().await;
        let _slow = holds.clone().hold(LogTime(10));
        holds.give_way();
        for (applied, limit) in [(200, 100), (300, 100), (400, 200), (500, 300)] {
            advance(SHORTAGE_GRACE / 2).await;
            assert_eq!(holds.trim_limit(LogTime(applied)), LogTime(limit));
        }
        advance(3 * RENEWAL_TIMEOUT).await;
        assert_eq!(holds.trim_limit(LogTime(500)), LogTime(10), "the shortage has ended");
        let has_given_way = |(time, point)| holds.has_given_way(LogTime(time), LogTime(point));
        assert_eq!([(10, 10), (10, 50), (350, 360)].map(has_given_way), [false, true, false]);
    }
}
