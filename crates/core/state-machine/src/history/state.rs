//! Whether a shard records, and how far back its history reaches.
//!
//! The state is one row in keyspace 0 with the key `data`:
//!
//! | bytes | field of the value |
//! |---|---|
//! | 1 | format = 1, plus 1 with revision bounds, plus 2 with a counter |
//! | 1 | 0 stopped · 1 recording |
//! | 8 | map epoch |
//! | 8 | compaction point |
//! | 8 | time of the oldest change, or 0 |
//! | 8, 8 | in formats 2 and 4: the [`RevisionBounds`] |
//! | 8, 8, 8 | in formats 3 and 4: the [`RevisionCounter`] |

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind, StorageError};
use thiserror::Error;

use super::counter::RevisionCounter;
use crate::codec::RowReader;
use crate::error::{ApplyError, DecodeError};
use crate::log_time::LogTime;
use crate::rows::RowView;

/// The settings and the extent of a shard's change history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryState {
    /// Whether changes are recorded.
    pub recording: bool,
    /// The epoch of the map that `recording` was taken from.
    pub map_epoch: u64,
    /// The compaction point: the earliest time to read at, or to watch after.
    pub compacted: LogTime,
    /// A lower bound on the time of the oldest change row; `None` means that there are no rows.
    /// It is exact except between a split and the next trim.
    pub oldest: Option<LogTime>,
    /// Present in an etcd keyspace, whose clients address the history by revision.
    pub revisions: Option<RevisionBounds>,
    /// Present if revisions are counted. Otherwise they are log indexes.
    pub counter: Option<RevisionCounter>,
}

/// The part of the history that the etcd API can read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionBounds {
    /// The earliest revision to read at. The changes of all later ones are kept, and so are its own
    /// unless [`RevisionCounter::watchable`] is greater.
    pub compacted: u64,
    /// Clients have compacted the changes up to this time, so only holds keep them.
    pub released: LogTime,
}

/// Why the history cannot be read.
#[derive(Debug, Error)]
pub enum HistoryError {
    /// The shard does not record.
    #[error("the shard records no change history")]
    NotRecording,
    /// The requested time precedes the compaction point.
    #[error("the change history starts at {point}")]
    Compacted {
        /// The compaction point.
        point: LogTime,
    },
    /// A read failed, or a row is corrupt.
    #[error(transparent)]
    Failed(#[from] ApplyError),
}

impl From<StorageError> for HistoryError {
    fn from(error: StorageError) -> Self {
        Self::Failed(error.into())
    }
}

impl From<DecodeError> for HistoryError {
    fn from(error: DecodeError) -> Self {
        Self::Failed(error.into())
    }
}

impl HistoryState {
    /// Returns the current revision, given the index of the last applied entry.
    #[must_use]
    pub fn revision_at(&self, index: u64) -> u64 {
        self.counter.map_or(index, |counter| counter.last)
    }

    /// Returns whether two states differ at most in their counters, which every write moves.
    #[must_use]
    pub fn has_same_extent(&self, other: &Self) -> bool {
        *self == Self { counter: self.counter, ..*other }
    }

    /// Returns the revision that the entry at `index` gives to the keys that it changes.
    pub(crate) fn next_revision(&self, index: u64) -> u64 {
        self.counter.map_or(index, |counter| counter.last + 1)
    }

    /// Checks that `rows` has every change after `time`. The state must come from the same pin as
    /// the changes, or a concurrent trim would leave a gap.
    pub(crate) fn check_covers(rows: &impl RowView, time: LogTime) -> Result<(), HistoryError> {
        match Self::read(rows)? {
            Self { recording: false, .. } => Err(HistoryError::NotRecording),
            Self { compacted: point, .. } if time < point => Err(HistoryError::Compacted { point }),
            _ => Ok(()),
        }
    }

    /// Reads the state from `rows`.
    pub(crate) fn read(rows: &impl RowView) -> Result<Self, ApplyError> {
        Ok(Self::decode(rows.row(&Self::key())?)?)
    }

    /// Returns the row that a child inherits. It records only if all parents did, because it would
    /// otherwise lack the past of some of its keys.
    pub(crate) fn inherited_row(
        parents: &[BTreeMap<RowKey, Bytes>],
    ) -> Result<Option<(RowKey, Bytes)>, DecodeError> {
        let states = parents.iter().map(|rows| Self::decode(rows.get(&Self::key()).cloned()));
        let states = states.collect::<Result<Vec<_>, _>>()?;
        let merged = states.into_iter().reduce(Self::merge);
        Ok(merged.filter(|it| *it != Self::default()).map(|it| (Self::key(), it.encode().into())))
    }

    fn merge(self, other: Self) -> Self {
        Self {
            recording: self.recording && other.recording,
            map_epoch: self.map_epoch.max(other.map_epoch),
            compacted: self.compacted.max(other.compacted),
            oldest: self.oldest.into_iter().chain(other.oldest).min(),
            revisions: self.revisions.max(other.revisions),
            counter: self.counter.max(other.counter),
        }
    }

    pub(crate) fn key() -> RowKey {
        RowKey::new(RowKind::Recording, 0, b"data")
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [self.map_epoch, self.compacted.0, self.oldest.unwrap_or_default().0];
        let bounds = self.revisions.into_iter().flat_map(|it| [it.compacted, it.released.0]);
        let counter = self.counter.into_iter().flat_map(|it| [it.last, it.time.0, it.watchable]);
        let numbers = numbers.into_iter().chain(bounds).chain(counter).flat_map(u64::to_le_bytes);
        let format = 1 + u8::from(self.revisions.is_some()) + 2 * u8::from(self.counter.is_some());
        [format, u8::from(self.recording)].into_iter().chain(numbers).collect()
    }

    /// Decodes the row, which a shard lacks until its first settings.
    pub(crate) fn decode(row: Option<Bytes>) -> Result<Self, DecodeError> {
        let Some(row) = row else { return Ok(Self::default()) };
        let mut reader = RowReader::new(row, "the state of the change history");
        let [format @ 1..=4, mode @ (0 | 1)] = reader.array()? else {
            return Err(reader.damaged("it has an unknown format or mode"));
        };
        let (map_epoch, compacted) = (reader.u64()?, LogTime(reader.u64()?));
        let oldest = Some(LogTime(reader.u64()?)).filter(|time| time.0 != 0);
        let revisions = match format {
            1 | 3 => None,
            _ => {
                Some(RevisionBounds { compacted: reader.u64()?, released: LogTime(reader.u64()?) })
            }
        };
        let counter = match format {
            1 | 2 => None,
            _ => Some(RevisionCounter {
                last: reader.u64()?,
                time: LogTime(reader.u64()?),
                watchable: reader.u64()?,
            }),
        };
        reader.end().map(|()| Self {
            recording: mode == 1,
            map_epoch,
            compacted,
            oldest,
            revisions,
            counter,
        })
    }
}
