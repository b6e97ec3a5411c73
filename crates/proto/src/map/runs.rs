//! History marks, which tell a rollback of all data directories from a restart.
//!
//! The nodes cannot tell the two apart, but a client that stores a mark with its position can. See
//! docs/internals/history.md.

use crate::v1::{ClusterMap, MapRun};

/// The number of runs that a map remembers.
const RUNS_MAX: usize = 256;

/// The random bits of a run's first mark, below those of the clock.
const RANDOM_BITS: u32 = 20;

impl ClusterMap {
    /// Returns the runs, oldest first.
    #[must_use]
    pub fn runs(&self) -> &[MapRun] {
        self.policy.as_ref().map_or(&[], |policy| &policy.runs)
    }

    /// Returns the history mark of this map, or 0 if it has no run.
    #[must_use]
    pub fn history_mark(&self) -> u64 {
        self.runs().last().map_or(0, |run| {
            run.first_mark.saturating_add(self.epoch.saturating_sub(run.first_epoch))
        })
    }

    /// Returns whether `mark` is 0, or belongs to this map or one of its predecessors.
    #[must_use]
    pub fn descends_from(&self, mark: u64) -> bool {
        if mark == 0 {
            return true;
        }
        let mut end = self.epoch.saturating_add(1);
        for run in self.runs().iter().rev() {
            if let Some(offset) = mark.checked_sub(run.first_mark) {
                return offset < end.saturating_sub(run.first_epoch);
            }
            end = run.first_epoch;
        }
        false
    }

    /// Returns whether neither this map nor any successor descends from `mark`.
    #[must_use]
    pub fn rules_out(&self, mark: u64) -> bool {
        mark < self.history_mark() && !self.descends_from(mark)
    }

    /// Makes this map the first of a new run.
    #[doc(hidden)]
    pub fn start_run(&mut self, clock_ms: u64, random: u32) {
        // The clock puts the run above those that a rollback has discarded.
        let (clock, last) = (clock_ms.min(1 << 43) << RANDOM_BITS, self.history_mark());
        let first_mark = match clock > last {
            true => clock + u64::from(random) % (1 << RANDOM_BITS),
            false => last.saturating_add(u64::from(random) + 1),
        };
        let runs = &mut self.policy.get_or_insert_default().runs;
        runs.push(MapRun { first_epoch: self.epoch, first_mark });
        runs.drain(..runs.len().saturating_sub(RUNS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(map: &ClusterMap, changes: u64) -> ClusterMap {
        ClusterMap { epoch: map.epoch + changes, ..map.clone() }
    }

    fn restarted(map: &ClusterMap, clock_ms: u64, random: u32) -> ClusterMap {
        let mut next = changed(map, 1);
        next.start_run(clock_ms, random);
        next
    }

    #[test]
    fn a_rollback_discards_exactly_the_marks_after_the_copy() {
        let first = restarted(&ClusterMap::default(), 10, 1);
        let copy = changed(&first, 3);
        // The copy was taken while the cluster ran, or while it was stopped.
        for lost in [changed(&copy, 1), restarted(&copy, 20, 2)].map(|it| it.history_mark()) {
            assert!(!copy.descends_from(lost) && !copy.rules_out(lost));
            for changes in [0, 1, 1_000] {
                let map = changed(&restarted(&copy, 30, 3), changes);
                assert!(map.rules_out(lost));
                for kept in [0, first.history_mark(), copy.history_mark(), map.history_mark()] {
                    assert!(map.descends_from(kept) && !map.rules_out(kept));
                }
            }
        }
    }

    #[test]
    fn marks_grow_and_differ_although_the_clock_goes_back() {
        let copy = restarted(&ClusterMap::default(), 10, 1);
        let (lost, map) = (restarted(&copy, 5, 9_000), restarted(&copy, 5, 0));
        assert!(map.history_mark() > copy.history_mark());
        assert!(map.descends_from(copy.history_mark()) && !map.descends_from(lost.history_mark()));
    }

    #[test]
    fn the_oldest_run_is_forgotten() {
        let first = restarted(&ClusterMap::default(), 1, 0);
        let full = (2..=RUNS_MAX as u64).fold(first.clone(), |map, ms| restarted(&map, ms, 0));
        assert!(full.descends_from(first.history_mark()));
        assert!(restarted(&full, 1_000, 0).rules_out(first.history_mark()));
    }
}
