//! Reads changes in the order of time and key, a page at a time.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use quorate_storage::RowKind;

use super::row::ChangeEvent;
use super::state::{HistoryError, HistoryState};
use crate::error::ApplyError;
use crate::log_time::LogTime;
use crate::rows::RowView;
use crate::value::RowValue;

/// A place in the order of changes, valid on every replica and through splits and merges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangePosition {
    /// All changes before this time precede the position.
    pub time: LogTime,
    /// So do those at `time` up to and including this key; `None` means all of them.
    pub key: Option<Bytes>,
}

impl ChangePosition {
    /// Returns the position after all changes up to `time`.
    #[must_use]
    pub fn after(time: LogTime) -> Self {
        Self { time, key: None }
    }
}

impl Ord for ChangePosition {
    fn cmp(&self, other: &Self) -> Ordering {
        let [this, other] = [self, other].map(|it| (it.time, it.key.is_none(), &it.key));
        this.cmp(&other)
    }
}

impl PartialOrd for ChangePosition {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Consecutive changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangePage {
    /// The changes.
    pub events: Vec<ChangeEvent>,
    /// Where the following page starts; never before the start of this one.
    pub next: ChangePosition,
    /// Whether the page ended at its size limit.
    pub more: bool,
}

/// Reads the changes after `from` and up to the time `up_to`, until their rows reach `max_bytes`.
/// `up_to` must not exceed a resolved time that was taken before `rows` was pinned.
///
/// # Errors
/// The history does not reach back to `from`, a read failed, or a row is corrupt.
pub fn read_changes(
    rows: &impl RowView,
    keyspace: u32,
    from: &ChangePosition,
    up_to: LogTime,
    max_bytes: usize,
) -> Result<ChangePage, HistoryError> {
    let completed = from.time.0.saturating_sub(u64::from(from.key.is_some()));
    HistoryState::check_covers(rows, LogTime(completed))?;
    let (mut events, last) = (Vec::<ChangeEvent>::new(), ChangePosition::after(up_to));
    if *from >= last {
        return Ok(ChangePage { events, next: from.clone(), more: false });
    }
    let after = |time: LogTime| time.0.saturating_add(1).to_be_bytes();
    let start = match &from.key {
        Some(key) => [&from.time.0.to_be_bytes()[..], key, &[0]].concat(),
        None => after(from.time).to_vec(),
    };
    let mut bytes = 0;
    for row in rows.range(RowKind::Change, keyspace, &start, &after(up_to), false) {
        let (key, row) = row?;
        let row_bytes = key.key().len() + row.len();
        let event = ChangeEvent::decode(&key, row)?;
        if let Some(previous) = events.last().filter(|_| bytes >= max_bytes) {
            let key = (previous.time == event.time).then(|| previous.key.clone());
            let next = ChangePosition { time: previous.time, key };
            return Ok(ChangePage { events, next, more: true });
        }
        bytes += row_bytes.max(event.size());
        events.push(event.load(rows, keyspace)?);
    }
    Ok(ChangePage { events, next: last, more: false })
}

/// Returns the changes with a time in `times`. The caller must check that they are not trimmed.
pub(crate) fn changes_in<V: RowView>(
    rows: &V,
    keyspace: u32,
    times: Range<u64>,
) -> impl Iterator<Item = Result<ChangeEvent<RowValue>, ApplyError>> + use<V> {
    let [start, end] = [times.start, times.end].map(u64::to_be_bytes);
    rows.range(RowKind::Change, keyspace, &start, &end, false).map(|row| {
        let (key, row) = row?;
        Ok(ChangeEvent::decode(&key, row)?)
    })
}
