//! Decides which keys a revert writes.

use std::time::{Duration, UNIX_EPOCH};

use futures::TryStreamExt as _;
use quorate_archive::Row;

use super::rows::Pairs;
use crate::error::Result;
use crate::observer::Observer;
use crate::spool::Spool;

/// A write sets a time to live, so it reproduces a deadline only approximately.
const DEADLINE_TOLERANCE_MS: u64 = 2_000;

/// The number of keys between reports of progress.
const REPORT_KEYS: u64 = 256;

/// The two states of a key. That of an absent key is marked as deleted, and has revision 0.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The state at the start cut.
    pub current: Row,
    /// The state to return to.
    pub target: Row,
}

/// What a revert does with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Brings back a deleted key.
    Create,
    /// Replaces the value or the deadline.
    Update,
    /// Deletes a key that did not exist, or would have expired.
    Delete,
}

impl Difference {
    /// Returns what removes the difference.
    #[must_use]
    pub fn action(&self) -> Action {
        match (self.current.deleted, self.target.deleted) {
            (true, _) => Action::Create,
            (_, true) => Action::Delete,
            _ => Action::Update,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        (self.current.key.len() + self.current.value.len() + self.target.value.len()) as u64
    }
}

/// The numbers of keys that differ.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Those to create.
    pub create: u64,
    /// Those to update.
    pub update: u64,
    /// Those to delete.
    pub delete: u64,
    /// Those that are skipped, because they have a lease at either cut.
    pub leased: u64,
    /// Those that stay absent, because their deadlines have passed.
    pub expired: u64,
    /// The size of the keys to write, with both of their values.
    pub(super) bytes: u64,
}

impl Counts {
    /// Returns the number of keys to write.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.create + self.update + self.delete
    }
}

/// All differences between two states.
pub struct Differences {
    /// Their numbers.
    pub counts: Counts,
    spool: Spool,
}

impl Differences {
    pub(super) async fn collect(mut pairs: Pairs<'_>, observer: &dyn Observer) -> Result<Self> {
        let mut differences = Differences { counts: Counts::default(), spool: Spool::new() };
        let (mut keys, mut bytes) = (0, 0);
        while let Some(pair) = pairs.try_next().await? {
            let Some(key) = pair.iter().flatten().next().map(|row| row.key.clone()) else { break };
            let absent = || Row { key: key.clone(), deleted: true, ..Row::default() };
            let [current, target] = pair.map(|row| row.unwrap_or_else(absent));
            let difference = Difference { current, target };
            (keys, bytes) = (keys + 1, bytes + difference.bytes());
            if keys % REPORT_KEYS == 0 {
                observer.advance(REPORT_KEYS, std::mem::take(&mut bytes));
            }
            differences.consider(difference)?;
        }
        Ok(differences)
    }

    fn consider(&mut self, mut difference: Difference) -> Result<()> {
        let Difference { current, target } = &mut difference;
        if (current.deleted, &current.value, current.lease_id)
            == (target.deleted, &target.value, target.lease_id)
            && current.expires_at_ms.abs_diff(target.expires_at_ms) <= DEADLINE_TOLERANCE_MS
        {
            return Ok(());
        }
        if current.lease_id != 0 || target.lease_id != 0 {
            self.counts.leased += 1;
            return Ok(());
        }
        if time_to_live(target) == Some(Duration::ZERO) {
            if current.deleted {
                self.counts.expired += 1;
                return Ok(());
            }
            *target = Row { key: current.key.clone(), deleted: true, ..Row::default() };
        }
        match difference.action() {
            Action::Create => self.counts.create += 1,
            Action::Update => self.counts.update += 1,
            Action::Delete => self.counts.delete += 1,
        }
        self.counts.bytes += difference.bytes();
        self.spool.push(&difference.current)?;
        self.spool.push(&difference.target).map(drop)
    }

    /// Iterates over the keys to write, in order.
    pub fn read(&mut self) -> impl Iterator<Item = Result<Difference>> {
        let mut offset = 0;
        (0..self.counts.writes()).map(move |_| {
            let current = self.spool.read(&mut offset)?;
            Ok(Difference { current, target: self.spool.read(&mut offset)? })
        })
    }
}

/// Returns the time until the row's deadline, if it has one.
pub(super) fn time_to_live(row: &Row) -> Option<Duration> {
    let deadline = (row.expires_at_ms != 0).then(|| Duration::from_millis(row.expires_at_ms))?;
    Some(deadline.saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default()))
}
