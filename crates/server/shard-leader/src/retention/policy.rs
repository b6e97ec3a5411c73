//! Decides when a shard's change history is trimmed, how far, and with how many Ticks.

use std::time::Duration;

use quorate_proto::limits::TTL_MAX;
use quorate_state_machine::LogTime;

/// Changes are kept for an extra tenth of the retention, up to this long. They then share Ticks,
/// and a shard that has become idle is rarely woken.
const GRACE_MAX: Duration = Duration::from_secs(60);

/// Changes that etcd clients have compacted are kept to this age, so that a compaction at the
/// current revision does not end the watches that are just behind it.
const RELEASED_AGE: Duration = Duration::from_secs(10);

/// A history over its size limit is trimmed to this fraction below it.
const HEADROOM_DIVISOR: u64 = 16;

/// The most trimming Ticks that a shard has in flight.
const WINDOW_MAX: u64 = 64;

/// What one Tick can free even of the smallest changes.
const TICK_BYTES_MIN: u64 = 256 << 10;

/// A change history that is not empty.
pub(super) struct Retained {
    /// A lower bound on the time of its oldest change.
    pub oldest: LogTime,
    /// The compaction point, or `None` if the shard no longer records.
    pub readable_after: Option<LogTime>,
    /// The resolved time. No watcher can have seen the changes after it.
    pub resolved: LogTime,
    pub bytes: u64,
}

/// How much history a shard may keep.
pub(super) struct Limits {
    pub age: Duration,
    /// etcd clients have compacted the changes up to this time.
    pub released: LogTime,
    /// The time of the oldest hold. Later changes are kept at any age.
    pub held_after: Option<LogTime>,
    /// Whether they are also kept beyond `bytes`.
    pub hold_exceeds_bytes: bool,
    pub bytes: u64,
}

/// Removes the changes up to a time, and later ones until enough bytes are freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trim {
    pub up_to: LogTime,
    pub free_bytes: u64,
    /// The changes after this time stay, even if fewer bytes are freed.
    pub keep_after: Option<LogTime>,
}

impl Trim {
    /// Divides the bytes to free among `ticks`. Each Tick rounds its share up to whole entries, so
    /// small shares would together remove far more.
    pub fn shares(self, ticks: u64) -> impl Iterator<Item = u64> {
        let share = self.free_bytes.div_ceil(ticks).max(TICK_BYTES_MIN);
        (0..ticks).map(move |tick| self.free_bytes.saturating_sub(tick * share).min(share))
    }
}

impl Limits {
    /// Keeps every change that can be read.
    pub const NONE: Self = Self {
        age: TTL_MAX,
        released: LogTime(0),
        held_after: None,
        hold_exceeds_bytes: false,
        bytes: u64::MAX,
    };

    /// Lowers the size limit, and applies it to held changes too. A limit that they were allowed to
    /// exceed is replaced, so that they lose no more than necessary.
    pub fn shrink_to(&mut self, bytes: u64) {
        let is_exempt = std::mem::take(&mut self.hold_exceeds_bytes) && self.held_after.is_some();
        self.bytes = if is_exempt { bytes } else { self.bytes.min(bytes) };
    }

    /// Returns the trim that is due, if any.
    pub fn trim(&self, retained: &Retained, now_ms: u64) -> Option<Trim> {
        let Retained { oldest, readable_after, resolved, bytes } = *retained;
        let ago =
            |age: Duration| LogTime::from_millis(now_ms.saturating_sub(age.as_millis() as u64));
        let cutoff = |age: Duration| {
            let time = ago(age).max(self.released.min(ago(RELEASED_AGE)));
            self.held_after.map_or(time, |held| held.min(time))
        };
        let target = self.bytes - self.bytes / HEADROOM_DIVISOR;
        let keep_after = self.held_after.filter(|_| self.hold_exceeds_bytes);
        let can_free = keep_after.is_none_or(|held| oldest <= held);
        let free_bytes = if bytes > self.bytes && can_free { bytes - target } else { 0 };
        let is_unreadable = readable_after.is_none_or(|point| oldest <= point);
        let is_old = oldest <= cutoff(self.age + (self.age / 10).min(GRACE_MAX));
        let is_due = is_unreadable || oldest <= resolved && (is_old || free_bytes > 0);
        is_due.then(|| Trim { up_to: cutoff(self.age), free_bytes, keep_after })
    }
}

/// The number of Ticks in each round of a pass. A Tick removes a limited number of changes, and
/// clients can add more than that during one commit.
#[derive(Default)]
pub(super) struct Window {
    /// The size of the history at the last round, and that round's Ticks.
    last: Option<(u64, u64)>,
}

impl Window {
    /// Takes the current size of the history, and doubles the window unless it has shrunk.
    pub fn ticks(&mut self, bytes: u64) -> u64 {
        let ticks = match self.last {
            None => 1,
            Some((before, ticks)) if bytes < before => ticks,
            Some((_, ticks)) => (ticks * 2).min(WINDOW_MAX),
        };
        self.last = Some((bytes, ticks));
        ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        age: Duration::from_secs(10),
        released: LogTime(0),
        held_after: None,
        hold_exceeds_bytes: false,
        bytes: 1_600,
    };

    fn at(seconds: u64) -> LogTime {
        LogTime::from_millis(seconds * 1_000)
    }

    fn retained(bytes: u64) -> Retained {
        Retained { oldest: at(100), readable_after: Some(at(50)), resolved: at(105), bytes }
    }

    #[test]
    fn only_a_large_excess_is_divided_among_ticks() {
        let shares = |free_bytes| {
            Vec::from_iter(Trim { up_to: LogTime(0), free_bytes, keep_after: None }.shares(4))
        };
        assert_eq!(shares(9_000), [9_000, 0, 0, 0]);
        assert_eq!(shares(4 << 20), [1 << 20; 4]);
    }

    #[test]
    fn changes_are_kept_for_the_retention_and_a_grace_period() {
        assert_eq!(LIMITS.trim(&retained(1_600), 110_999), None);
        let trim = Trim { up_to: at(101), free_bytes: 0, keep_after: None };
        assert_eq!(LIMITS.trim(&retained(1_600), 111_000), Some(trim));
    }

    #[test]
    fn the_size_limit_overrides_the_retention() {
        let freed = |limits: Limits| limits.trim(&retained(1_601), 105_000).unwrap().free_bytes;
        assert_eq!([LIMITS, Limits { bytes: 0, ..LIMITS }].map(freed), [101, 1_601]);
    }

    #[test]
    fn a_hold_extends_the_retention_but_not_the_size_limit() {
        let trim = |held, bytes| {
            let limits = Limits { held_after: Some(at(held)), ..LIMITS };
            limits.trim(&retained(bytes), 500_000).map(|it| (it.up_to, it.free_bytes))
        };
        assert_eq!(trim(99, 1_600), None);
        assert_eq!(trim(99, 1_601), Some((at(99), 101)));
        assert_eq!(trim(100, 1_600), Some((at(100), 0)));
        assert_eq!(trim(499, 1_600), Some((at(490), 0)));
    }

    #[test]
    fn the_default_size_limit_removes_only_changes_before_the_hold() {
        let trim = |held| {
            let limits = Limits { held_after: Some(at(held)), hold_exceeds_bytes: true, ..LIMITS };
            limits.trim(&retained(1_601), 105_000).map(|it| (it.free_bytes, it.keep_after))
        };
        assert_eq!([99, 102].map(trim), [None, Some((101, Some(at(102))))]);
    }

    #[test]
    fn a_full_disk_takes_no_more_than_it_needs() {
        let held = Limits { held_after: Some(at(99)), hold_exceeds_bytes: true, ..LIMITS };
        for mut limits in [held, Limits::NONE] {
            assert_eq!(limits.trim(&retained(20_000), 500_000), None);
            limits.shrink_to(16_000);
            assert_eq!(limits.trim(&retained(20_000), 500_000).unwrap().free_bytes, 5_000);
        }
    }

    #[test]
    fn a_compaction_shortens_the_retention_but_not_a_hold() {
        let limits = |held_after| Limits {
            age: Duration::from_secs(3_600),
            released: at(104),
            held_after,
            ..LIMITS
        };
        let up_to = |held, now_ms| limits(held).trim(&retained(1_600), now_ms).map(|it| it.up_to);
        assert_eq!(up_to(None, 109_999), None);
        assert_eq!(up_to(None, 112_000), Some(at(102)));
        assert_eq!(up_to(None, 500_000), Some(at(104)));
        assert_eq!(up_to(Some(at(99)), 500_000), None);
    }

    #[test]
    fn an_intent_stops_the_trimming_of_readable_changes_only() {
        let held =
            |readable_after| Retained { resolved: at(99), readable_after, ..retained(9_999) };
        let is_due = |point| LIMITS.trim(&held(point), 500_000).is_some();
        assert_eq!([Some(at(50)), Some(at(100)), None].map(is_due), [false, true, true]);
    }

    #[test]
    fn the_window_grows_until_trimming_outpaces_the_writers() {
        let (mut window, mut bytes) = (Window::default(), 100);
        let rounds = [(); 7].map(|()| {
            let ticks = window.ticks(bytes);
            bytes = bytes + 10 - ticks;
            ticks
        });
        assert_eq!(rounds, [1, 2, 4, 8, 16, 16, 16]);
    }
}
