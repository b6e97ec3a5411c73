//! Decides when a watch responds without events, and which time its shards must close.

use std::time::Duration;

use quorate_proto::limits::WATCH_HEARTBEAT;
use quorate_router::cut::resume_margin;
use quorate_state_machine::LogTime;
use tokio::time::Instant;

pub(crate) struct Schedule {
    pub retention: Duration,
    /// The time that all shards must resolve.
    pub awaited: u64,
    interval_ms: Option<u64>,
    until: u64,
    /// The multiple of the interval that was last due.
    boundary_ms: u64,
    /// A response is due once the progress reaches this time.
    goal: Option<u64>,
    heartbeat_at: Option<Instant>,
    is_heartbeat_due: bool,
}

impl Schedule {
    pub fn new(retention: Duration, interval: Option<Duration>, until: u64) -> Self {
        Self {
            retention,
            awaited: 0,
            interval_ms: interval.map(millis),
            until,
            boundary_ms: 0,
            goal: None,
            heartbeat_at: None,
            is_heartbeat_due: false,
        }
    }

    /// Handles everything that is due, and returns when to call this again.
    pub fn tick(&mut self, now: Instant, clock_ms: u64) -> Instant {
        self.is_heartbeat_due |= self.heartbeat_at.take_if(|at| *at <= now).is_some();
        let heartbeat = heartbeat(self.retention);
        let mut wait = *self.heartbeat_at.get_or_insert(now + heartbeat) - now;
        // A merge could otherwise put the position of an idle shard below the compaction point.
        let oldest_ms = clock_ms.saturating_sub(millis(position_age_max(self.retention)));
        self.await_time(LogTime::from_millis(oldest_ms).0);
        if let Some(interval_ms) = self.interval_ms {
            // Aligned, so that watches share the entries that close a time.
            let past_ms = clock_ms % interval_ms;
            if self.boundary_ms != clock_ms - past_ms {
                self.boundary_ms = clock_ms - past_ms;
                self.report_at(LogTime::from_millis(self.boundary_ms).0);
            }
            wait = wait.min(Duration::from_millis(interval_ms - past_ms));
        }
        match LogTime(self.until).millis().saturating_sub(clock_ms) {
            0 => self.await_time(self.until),
            left_ms => wait = wait.min(Duration::from_millis(left_ms)),
        }
        now + wait
    }

    pub fn await_time(&mut self, time: u64) {
        self.awaited = self.awaited.max(time.min(self.until));
    }

    /// Schedules a response for when the progress reaches `time`.
    pub fn report_at(&mut self, time: u64) {
        self.await_time(time);
        self.goal = Some(self.goal.map_or(time, |goal| goal.min(time)));
    }

    /// Returns whether a response is due, which the caller must then send.
    pub fn take_due(&mut self, progress: u64) -> bool {
        let is_reached = self.goal.take_if(|goal| *goal <= progress).is_some();
        std::mem::take(&mut self.is_heartbeat_due) || is_reached
    }
}

fn heartbeat(retention: Duration) -> Duration {
    (WATCH_HEARTBEAT / 2).min(resume_margin(retention) / 5)
}

/// The age at which a position is advanced. The rest of the margin covers a heartbeat each to
/// notice the age, to close the time and to send the token.
pub(crate) fn position_age_max(retention: Duration) -> Duration {
    resume_margin(retention) - 3 * heartbeat(retention)
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn time(ms: u64) -> u64 {
        LogTime::from_millis(ms).0
    }

    #[test]
    fn heartbeats_close_only_old_positions() {
        let (mut schedule, now) = (Schedule::new(600 * SECOND, None, u64::MAX), Instant::now());
        let next = schedule.tick(now, 1_000_000);
        assert_eq!((next - now, schedule.take_due(0)), (5 * SECOND, false));
        schedule.tick(next, 1_005_000);
        assert_eq!([schedule.take_due(0), schedule.take_due(0)], [true, false]);
        assert_eq!(schedule.awaited, time(960_000));
    }

    #[test]
    fn a_sent_position_stays_within_the_history_for_the_whole_retention() {
        for retention in [1, 24, 600, 86_400].map(Duration::from_secs) {
            let (mut schedule, now) = (Schedule::new(retention, None, u64::MAX), Instant::now());
            let clock_ms = 1_000_000_000;
            // The next heartbeat carries this position, and the client leaves before the one after.
            let left_ms = clock_ms + 2 * millis(schedule.tick(now, clock_ms) - now);
            let trimmed_ms = left_ms - millis(resume_margin(retention));
            assert!(schedule.awaited > time(trimmed_ms), "{retention:?}");
        }
    }

    #[test]
    fn progress_is_aligned_and_the_end_is_closed_only_when_it_comes() {
        let mut schedule = Schedule::new(600 * SECOND, Some(SECOND), time(8_500));
        let now = Instant::now();
        assert_eq!(schedule.tick(now, 7_750) - now, SECOND / 4);
        assert_eq!(
            [6_999, 7_000, 7_001].map(|ms| schedule.take_due(time(ms))),
            [false, true, false]
        );
        assert_eq!((schedule.tick(now, 8_000) - now, schedule.awaited), (SECOND / 2, time(8_000)));
        schedule.tick(now, 9_000);
        assert_eq!(schedule.awaited, time(8_500));
    }
}
