//! How each kind of row in a shard is loaded, split and merged.
//!
//! To add a kind, give it a number in [`RowKind`], implement [`RowPolicy`] in a new submodule and
//! list it in [`policy`]. Checkpoints, snapshots and digests treat all kinds alike.

mod decision;
mod expiry;
mod history;
mod intent;
mod lease;
pub(crate) mod meta;
pub(crate) mod session;
mod user;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_crdt::Ledger;
use quorate_storage::{Destination, RowKey, RowKind, ShardSpan, ShardStore, StorageError};

use crate::change::Derived;
use crate::decisions::DecisionTable;
use crate::error::{ApplyError, DecodeError};
use crate::history::HistoryState;
use crate::idempotency::IdempotencyTable;
use crate::intents::IntentTable;
use crate::mode::ModeState;
use crate::rows::MemoryRows;
use crate::sessions::{SessionLimits, SessionTable};

type Row = (RowKey, Bytes);

fn policy(kind: RowKind) -> &'static dyn RowPolicy {
    match kind {
        RowKind::User => &user::UserRows,
        RowKind::Session => &session::SessionRows,
        RowKind::Meta => &meta::MetaRows,
        RowKind::Intent => &intent::IntentRows,
        RowKind::Decision => &decision::DecisionRows,
        RowKind::Expiry => &expiry::ExpiryRows,
        RowKind::Lease => &lease::LeaseRows,
        RowKind::Attachment => &lease::AttachmentRows,
        RowKind::Change => &history::ChangeRows,
        RowKind::Deletion => &history::DeletionRows,
        RowKind::Recording => &history::RecordingRows,
        RowKind::Value => &user::ValueRows,
    }
}

/// The behaviour of one kind of row.
trait RowPolicy {
    /// Returns where a row goes in a split or merge.
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k>;

    /// Appends the broadcast rows that a child inherits to `merged`, in key order. `rows` is sorted
    /// by key and then by parent, without identical rows. By default the first parent wins.
    fn merge(&self, rows: &[ParentRow<'_>], merged: &mut Vec<Row>) -> Result<(), DecodeError> {
        merged.extend(rows.chunk_by(|a, b| a.key == b.key).map(|same| same[0].to_row()));
        Ok(())
    }

    /// Returns the source of the rows for [`RowPolicy::load`], if this kind has in-memory state.
    fn load_from(&self) -> Option<LoadFrom> {
        None
    }

    /// Adds a stored row to the in-memory state.
    fn load(&self, _: &mut ShardState, _: &RowKey, _: Bytes) -> Result<(), DecodeError> {
        Ok(())
    }
}

enum LoadFrom {
    Store,
    /// Saves a new child a scan while requests wait. Valid only if every row is broadcast.
    InheritedOrStore,
}

/// A broadcast row, and the position of the parent that has it.
struct ParentRow<'a> {
    parent: usize,
    key: &'a RowKey,
    value: &'a Bytes,
}

impl ParentRow<'_> {
    fn to_row(&self) -> Row {
        (self.key.clone(), self.value.clone())
    }
}

/// The in-memory state that a shard derives from its rows.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ShardState {
    pub sessions: SessionTable,
    pub idempotency: IdempotencyTable,
    pub seal: Option<meta::Seal>,
    pub mode: ModeState,
    pub intents: IntentTable,
    pub decisions: DecisionTable,
    pub derived: Derived,
    pub crdt: Option<Arc<Ledger>>,
}

impl ShardState {
    pub fn load(
        limits: SessionLimits,
        rows: impl IntoIterator<Item = Result<Row, StorageError>>,
    ) -> Result<Self, ApplyError> {
        let mut state = Self {
            sessions: SessionTable::new(limits),
            idempotency: IdempotencyTable::new(limits),
            seal: None,
            mode: ModeState::default(),
            intents: IntentTable::default(),
            decisions: DecisionTable::default(),
            derived: Derived::default(),
            crdt: None,
        };
        for row in rows {
            let (key, value) = row?;
            policy(key.kind()).load(&mut state, &key, value)?;
        }
        Ok(state)
    }
}

/// Returns the rows that [`ShardState::load`] needs, even while clients hold all scan pins.
pub(crate) fn rows_to_load(
    store: &ShardStore,
    inherited: Option<&[Row]>,
) -> impl Iterator<Item = Result<Row, StorageError>> {
    RowKind::ALL.iter().flat_map(move |&kind| -> Box<dyn Iterator<Item = _>> {
        match (policy(kind).load_from(), inherited) {
            (None, _) => Box::new(std::iter::empty()),
            (Some(LoadFrom::InheritedOrStore), Some(rows)) => {
                Box::new(rows.iter().filter(move |(key, _)| key.kind() == kind).cloned().map(Ok))
            }
            _ => Box::new(store.reader().pin_internal().rows(kind)),
        }
    })
}

/// Returns where a row goes in a split or merge.
#[must_use]
pub fn row_destination(key: &RowKey) -> Destination<'_> {
    policy(key.kind()).destination(key)
}

/// Merges the parents' broadcast rows into the sorted rows that each child inherits.
///
/// # Errors
/// A row that has to be reconciled is corrupt.
pub fn inherited_rows(parents: &[BTreeMap<RowKey, Bytes>]) -> Result<Vec<Row>, ApplyError> {
    let mut rows = Vec::new();
    for (parent, broadcast) in parents.iter().enumerate() {
        rows.extend(broadcast.iter().map(|(key, value)| ParentRow { parent, key, value }));
    }
    rows.sort_by_key(|row| row.key);
    rows.dedup_by_key(|row| (row.key, row.value));
    let mut merged = Vec::with_capacity(rows.len());
    for rows in rows.chunk_by(|a, b| a.key.kind() == b.key.kind()) {
        policy(rows[0].key.kind()).merge(rows, &mut merged)?;
    }
    // No later kind is broadcast.
    merged.extend(HistoryState::inherited_row(parents)?);
    Ok(merged)
}

impl MemoryRows {
    /// Returns the rows of the child that owns `span` after a split or merge of `parents`.
    ///
    /// # Errors
    /// A row that has to be reconciled is corrupt.
    pub fn child_of(parents: &[&Self], span: &ShardSpan) -> Result<Self, ApplyError> {
        let (mut owned, mut broadcast) = (Vec::new(), vec![BTreeMap::new(); parents.len()]);
        for (parent, broadcast) in parents.iter().zip(&mut broadcast) {
            for row in parent.all() {
                let (key, value) = row?;
                match row_destination(&key) {
                    Destination::OwnerOf(it) if span.contains(it) => owned.push((key, value)),
                    Destination::Broadcast => drop(broadcast.insert(key, value)),
                    Destination::OwnerOf(_) | Destination::Discard => {}
                }
            }
        }
        Ok(owned.into_iter().chain(inherited_rows(&broadcast)?).collect())
    }
}
