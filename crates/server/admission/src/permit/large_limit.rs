//! Limits the large writes that clients have in flight through this node, while they run late.
//!
//! The limit on bytes in flight is sized for memory, and may take seconds to commit. Under
//! overload, each write would then be forwarded and proposed with too little time left, and time
//! out. This limit is what the node has recently completed in [`DELAY`] (Little's law), so the
//! excess waits or is refused before it causes work.

use std::time::Duration;

use tokio::time::Instant;

use crate::throttle::NODE_WINDOW_BYTES;

/// The time that the writes in flight should take, beyond that for [`BYTES_MIN`].
const DELAY: Duration = Duration::from_millis(250);
const BYTES_MIN: u64 = 1 << 20;
/// With this much in flight, about half of it waits for the window of a leader.
pub(super) const BACKLOG_BYTES: u64 = 2 * NODE_WINDOW_BYTES;
/// How long the limit applies after a write has run late or was refused.
const HOLD: Duration = Duration::from_secs(5);
/// The limit is lifted this often. On a slow disk, it could itself keep the writes late.
const EPISODE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct LargeLimit {
    /// The bytes completed, decaying with the time constant [`DELAY`].
    completed: f64,
    updated: Option<Instant>,
    late: Option<Overload>,
}

/// The writes that have run late.
#[derive(Clone, Copy, Debug)]
struct Overload {
    first: Instant,
    last: Instant,
    /// The longest that one of them could wait.
    patience: Duration,
}

impl LargeLimit {
    /// Refuses a write that would spend over a quarter of its patience behind the `queued` bytes.
    /// The margin leaves it time to commit even if the rate falls while it waits.
    pub fn refuses(&mut self, queued: u64, patience: Duration) -> bool {
        let is_refused = DELAY.mul_f64(queued as f64 / self.bytes_max() as f64) > patience / 4;
        if is_refused {
            self.record(0, Instant::now(), Duration::ZERO);
        }
        is_refused
    }

    /// Whether a write can wait much longer than any that has run late. The overload may not be
    /// one for its caller.
    pub fn exempts(&self, patience: Duration) -> bool {
        self.late.is_some_and(|late| patience > 2 * late.patience)
    }

    /// The bytes from which further writes must wait, as of the last update.
    pub fn bytes_max(&self) -> u64 {
        self.late.map_or(u64::MAX, |_| BYTES_MIN + self.completed as u64)
    }

    pub fn advance(&mut self, now: Instant) {
        let elapsed = self.updated.replace(now).map_or(Duration::ZERO, |last| now - last);
        self.completed *= (-elapsed.div_duration_f64(DELAY)).exp();
        self.late.take_if(|it| now - it.last >= HOLD || now - it.first >= EPISODE_MAX);
    }

    /// Notes that no large write is in flight. Unless some have only just run late, the overload
    /// has then ended, and a burst that follows must not prolong the limit with its own refusals.
    pub fn record_idle(&mut self, now: Instant) {
        self.late.take_if(|it| now - it.last >= DELAY);
    }

    /// Notes that a write has ended while others wait. If it has used half of its patience, those
    /// will run late, and waiting until they have would waste the work on them.
    pub fn record_backlog(&mut self, since: Instant, patience: Duration) {
        let now = Instant::now();
        if now >= since + patience / 2 {
            self.late.get_or_insert(Overload { first: now, last: now, patience });
        }
    }

    /// Records the end of a write that arrived at `since`. One that did not complete has no bytes.
    pub fn record(&mut self, bytes: u64, since: Instant, patience: Duration) {
        let now = Instant::now();
        self.advance(now);
        self.completed += bytes as f64;
        if now >= since + patience {
            let late = self.late.get_or_insert(Overload { first: now, last: now, patience });
            (late.last, late.patience) = (now, late.patience.max(patience));
        }
    }
}
