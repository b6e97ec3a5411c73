//! The rows with which the successor of a recovered or renewed shard starts.

use bytes::Bytes;
use quorate_proto::v1::MapRecovery;
use quorate_storage::RowKey;

use crate::error::ApplyError;
use crate::history::{HistoryState, RevisionBounds};
use crate::log_time::LogTime;
use crate::mode::ModeState;

/// Amends the sorted rows that a child inherits. Its change history starts at the recovery, so that
/// whoever may have read a lost change fails with COMPACTED.
///
/// # Errors
/// A row is corrupt.
pub fn amend_recovered(
    rows: &mut Vec<(RowKey, Bytes)>,
    recovery: &MapRecovery,
) -> Result<(), ApplyError> {
    let mut take = |key: RowKey| rows.extract_if(.., |row| row.0 == key).next().map(|row| row.1);
    let mut history = HistoryState::decode(take(HistoryState::key()))?;
    let kept = take(ModeState::key()).map(ModeState::decode).transpose()?.unwrap_or_default();

    history.compacted = history.compacted.max(LogTime(recovery.log_time));
    // At epoch 0, an empty shard would claim to have all of its past.
    history.map_epoch = history.map_epoch.max(1);
    if let Some(bounds) = &mut history.revisions {
        *bounds = RevisionBounds { compacted: recovery.revision, released: history.compacted };
    }
    if let Some(counter) = &mut history.counter {
        counter.raise(recovery.revision);
    }
    let current = ModeState { mode: recovery.mode(), epoch: recovery.mode_epoch, round: 0 };
    let mode = if current.is_after(&kept) { current } else { kept };

    rows.push((HistoryState::key(), history.encode().into()));
    rows.push((ModeState::key(), mode.encode().into()));
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(())
}

/// Raises the revision counter, if any, among the rows that a child inherits.
///
/// # Errors
/// A row is corrupt.
pub fn raise_revision(rows: &mut [(RowKey, Bytes)], min_revision: u64) -> Result<(), ApplyError> {
    let key = HistoryState::key();
    let Some((_, row)) = rows.iter_mut().find(|row| row.0 == key) else { return Ok(()) };
    let mut history = HistoryState::decode(Some(row.clone()))?;
    if let Some(counter) = history.counter.as_mut().filter(|it| it.last < min_revision) {
        counter.raise(min_revision);
        // After an import, etcd has made changes at this revision.
        counter.forget(min_revision);
        *row = history.encode().into();
    }
    Ok(())
}
