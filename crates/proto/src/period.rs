//! The periods for which a keyspace's change history does not give the state of the time.
//!
//! A standby's history has the times of its imports, which can be any time after the writes. A
//! recovered cluster's history lacks the writes that no survivor had.

use crate::v1::{KeyspaceMode, MapKeyspace, UnknownPeriod};

/// These bound the size of the map. Beyond them, more times become unknown.
const PERIODS_MAX: usize = 8;
const CHECKPOINTS_MAX: usize = 4;

impl UnknownPeriod {
    /// Returns whether the keyspace is still a standby.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.until == 0
    }

    /// Returns whether the state at `time` is unknown.
    #[must_use]
    pub fn contains(&self, time: u64) -> bool {
        self.after < time
            && (self.is_open() || time < self.until)
            && !self.checkpoints.contains(&time)
    }
}

impl MapKeyspace {
    /// Returns whether it is a standby, or is being promoted.
    #[must_use]
    pub fn is_passive(&self) -> bool {
        matches!(self.mode(), KeyspaceMode::Standby | KeyspaceMode::Promoting)
    }

    /// Adds a period, and merges the two oldest if there are too many.
    pub fn add_unknown_period(&mut self, period: UnknownPeriod) {
        let periods = &mut self.unknown_periods;
        periods.push(period);
        periods.sort_by_key(|it| (it.is_open(), it.until));
        if periods.len() > PERIODS_MAX {
            let oldest = periods.remove(0);
            periods[0].after = periods[0].after.min(oldest.after);
        }
    }

    /// Makes a standby's times unknown from `after` on at the latest, except for a `checkpoint`
    /// other than 0.
    pub fn open_unknown_period(&mut self, after: u64, checkpoint: u64) {
        let open = self.unknown_periods.pop_if(|it| it.is_open());
        let mut period = open.unwrap_or(UnknownPeriod { after, ..UnknownPeriod::default() });
        period.after = period.after.min(after);
        if checkpoint != 0 && !period.checkpoints.contains(&checkpoint) {
            period.checkpoints.insert(0, checkpoint);
            period.checkpoints.truncate(CHECKPOINTS_MAX);
        }
        self.add_unknown_period(period);
    }

    /// Returns the period of a standby that has not ended.
    #[must_use]
    pub fn open_period(&self) -> Option<&UnknownPeriod> {
        self.unknown_periods.last().filter(|it| it.is_open())
    }

    /// Ends the open period, unless the keyspace is still passive.
    pub fn close_unknown_period(&mut self, now: u64) {
        if !self.is_passive()
            && let Some(open) = self.unknown_periods.pop_if(|it| it.is_open())
        {
            self.add_unknown_period(UnknownPeriod { until: now, ..open });
        }
    }
}
