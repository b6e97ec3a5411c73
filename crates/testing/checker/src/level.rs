//! Read levels.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A requested or delivered consistency level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Reflects every write acknowledged before the read began. Writes have this level.
    #[default]
    Linearizable,
    /// Linearizable as long as clock drift stays within the configured bound.
    Lease,
    /// Reflects at least what the session has seen.
    Session,
    /// No older than the staleness bound.
    Bounded,
    /// Whatever one replica holds.
    Stale,
}

impl Level {
    /// Whether reads at this level must be linearizable.
    #[must_use]
    pub fn is_strong(self) -> bool {
        matches!(self, Level::Linearizable | Level::Lease)
    }

    /// Whether this level is at least as strong as `asked`.
    #[must_use]
    pub fn satisfies(self, asked: Level) -> bool {
        let strength = |level| match level {
            Level::Linearizable => 3,
            Level::Lease => 2,
            Level::Session | Level::Bounded => 1,
            Level::Stale => 0,
        };
        self == asked || strength(self) > strength(asked)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Level::Linearizable => "linearizable",
            Level::Lease => "lease",
            Level::Session => "session",
            Level::Bounded => "bounded",
            Level::Stale => "stale",
        })
    }
}
