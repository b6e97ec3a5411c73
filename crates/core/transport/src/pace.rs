//! The pace of periodic work per peer. It slows as the cluster grows, so that the sum over a node's
//! peers stays about the same.

use std::time::Duration;

/// The most peers that are served at the full pace.
const FULL_PACE_PEERS: u64 = 16;
const FULL_INTERVAL_MS: u64 = 1_000;
/// Bounds the time for which a process that vanished with its host keeps its successor out.
const SLOWEST_INTERVAL_MS: u64 = 5_000;

/// The interval between announcements on an idle link. A greater value is slower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pace(Duration);

impl Pace {
    /// The pace of a small cluster, and of versions that know no other.
    pub const FULL: Self = Self(Duration::from_millis(FULL_INTERVAL_MS));

    pub fn of_peers(peers: usize) -> Self {
        Self::from_millis(peers as u64 * FULL_INTERVAL_MS / FULL_PACE_PEERS)
    }

    pub fn from_millis(interval_ms: u64) -> Self {
        Self(Duration::from_millis(interval_ms.clamp(FULL_INTERVAL_MS, SLOWEST_INTERVAL_MS)))
    }

    pub fn interval(self) -> Duration {
        self.0
    }

    /// Scales a time that is meant for the full pace.
    pub fn stretch(self, time: Duration) -> Duration {
        time.mul_f64(self.0.div_duration_f64(Self::FULL.0))
    }

    /// Lengthens a limit on silence, so that it keeps its margin over the interval.
    pub fn extend(self, silence: Duration) -> Duration {
        silence + self.0 - Self::FULL.0
    }
}
