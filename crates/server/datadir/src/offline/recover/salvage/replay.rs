//! Applies log entries to rows of which some are unknown.
//!
//! An entry that reads an unknown key may have had another effect when it was first applied. Unless
//! it writes blindly, all keys that it can write become unknown too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_raft::{Entry, EntryKind};
use quorate_state_machine::salvage::{WriteSet, implied_rows, state_keys};
use quorate_state_machine::{
    ApplyError, Ownership, RowTransaction, SessionLimits, StateMachine, owned_value,
};
use quorate_storage::{Result, RowKey, RowKind};

use super::rows::{Row, RowIter, Rows};
use super::spans::{Span, point, span_of};
use super::values::Values;

/// The kinds that the state machine holds in memory, and so reads unnoticed.
const LOADED_KINDS: [RowKind; 5] =
    [RowKind::Session, RowKind::Meta, RowKind::Intent, RowKind::Decision, RowKind::Recording];

/// Builds the state machine of the known rows.
pub(super) fn load(rows: &Rows, ownership: &Ownership) -> Result<StateMachine, ApplyError> {
    let loaded = LOADED_KINDS.into_iter().flat_map(|kind| rows.of_kind(kind));
    StateMachine::load_shard(ownership.clone(), SessionLimits::LEVEL_1, loaded)
}

/// Applies consecutive entries. Returns the position of the first one after which even known keys
/// may differ from those of an intact replica.
pub(super) fn replay(
    rows: &mut Rows,
    values: &mut Values,
    ownership: &Ownership,
    entries: &[Entry],
) -> Result<Option<usize>, ApplyError> {
    let mut lacks_state = [RowKind::Session, RowKind::Intent, RowKind::Decision]
        .into_iter()
        .any(|kind| rows.unknown.has_kind(kind));
    for key in state_keys() {
        lacks_state |= rows.get(&key)?.is_none();
    }
    let mut machine = load(rows, ownership)?;
    let mut first_uncertain = None;
    for (position, entry) in entries.iter().enumerate() {
        let mut transaction = Transaction::new(rows, values);
        let has_failed = match machine.apply_entry(entry, &mut transaction) {
            Ok(_) => false,
            Err(ApplyError::Damaged(_)) => true,
            Err(error) => return Err(error),
        };
        let Transaction { undo, missed, missed_keys, .. } = transaction;
        let mut is_uncertain = lacks_state && entry.kind == EntryKind::Command;
        rows.is_exact &= !(has_failed || is_uncertain) && missed.is_empty();
        if has_failed {
            for (key, before) in undo {
                match before {
                    Some(row) => rows.written.insert(key, row),
                    None => rows.written.remove(&key),
                };
            }
            machine = load(rows, ownership)?;
        }
        // Even a blind write is rejected if its lease has ended.
        let lacks_input = missed.contains(&RowKind::Lease) || missed.contains(&RowKind::Value);
        if has_failed || lacks_input || missed.contains(&RowKind::User) {
            let WriteSet { is_blind, takes_revision, keys, decision } = WriteSet::of(entry);
            is_uncertain |= takes_revision || has_failed && keys.is_none();
            if has_failed || lacks_input || !is_blind {
                let keyspace = rows.keyspace;
                for range in keys.iter().flatten() {
                    rows.erase(span_of(RowKind::User, keyspace, &range.start, &range.end));
                }
                if let Some(decision) = decision {
                    rows.erase(point(&decision));
                }
                // Whatever was written in place of an unknown row is made up.
                for key in &missed_keys {
                    if rows.written.contains_key(key.as_bytes()) {
                        rows.erase(point(key));
                    }
                }
            }
        }
        first_uncertain = first_uncertain.or(is_uncertain.then_some(position));
    }
    Ok(first_uncertain)
}

/// The rows while one entry is applied. An unknown row reads as absent, and is noted.
struct Transaction<'a> {
    rows: &'a mut Rows,
    values: &'a mut Values,
    /// What [`Rows::written`] had before the entry.
    undo: BTreeMap<Vec<u8>, Option<Option<Row>>>,
    /// The kinds of which it has read unknown rows.
    missed: BTreeSet<RowKind>,
    /// The unknown user rows that it has looked up.
    missed_keys: Vec<RowKey>,
}

impl<'a> Transaction<'a> {
    fn new(rows: &'a mut Rows, values: &'a mut Values) -> Self {
        let (undo, missed, missed_keys) = Default::default();
        Self { rows, values, undo, missed, missed_keys }
    }

    fn write(&mut self, key: &RowKey, record: Option<Bytes>) {
        if key.kind() == RowKind::Value {
            self.values.replayed.extend(record.map(|value| (key.clone(), value)));
            return;
        }
        let row = record.map(|record| (key.clone(), record));
        let before = self.rows.written.insert(key.as_bytes().to_vec(), row);
        self.undo.entry(key.as_bytes().to_vec()).or_insert(before);
    }

    /// Returns the user row that the key of a value or attachment row names after its number.
    fn user_row(&self, key: &RowKey) -> Result<Option<Row>> {
        let user_key = key.key().get(size_of::<u64>()..).unwrap_or_default();
        let user_key = RowKey::new(RowKind::User, key.keyspace(), user_key);
        Ok(self.rows.get(&user_key)?.flatten().map(|record| (user_key, record)))
    }

    fn value(&self, key: &RowKey) -> Result<Option<Bytes>> {
        let owned = self.user_row(key)?.and_then(|(owner, record)| owned_value(&owner, &record));
        self.values.find(key, owned.filter(|it| it.0 == *key).map(|it| it.1))
    }

    /// Returns the attachments that agree with the known user rows.
    fn attachments(&self, span: &Span, reverse: bool) -> Result<RowIter<'_>> {
        if !self.rows.holes.overlaps(span) {
            return Ok(Box::new(self.rows.range(span, reverse).filter_map(move |row| {
                let Ok((key, _)) = &row else { return Some(row) };
                let implies = |(user_key, record): Row| {
                    implied_rows(&user_key, &record).iter().any(|it| it.0 == *key)
                };
                match self.user_row(key).map(|user_row| user_row.is_some_and(implies)) {
                    Ok(agrees) => agrees.then_some(row),
                    Err(error) => Some(Err(error)),
                }
            })));
        }
        let mut keys = Vec::new();
        for row in self.rows.of_kind(RowKind::User) {
            let (key, record) = row?;
            let implied = implied_rows(&key, &record).into_iter().map(|it| it.0);
            keys.extend(implied.filter(|key| span.contains(&key.as_bytes().to_vec())));
        }
        keys.sort_by(|a, b| if reverse { b.cmp(a) } else { a.cmp(b) });
        Ok(Box::new(keys.into_iter().map(|key| Ok((key, Bytes::new())))))
    }
}

impl RowTransaction for Transaction<'_> {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>> {
        let row = match key.kind() {
            // Only a row that exists is looked up, so the entry fails without it.
            RowKind::Value => self.value(key)?.map(Some),
            _ => self.rows.get(key)?,
        };
        if row.is_none() {
            self.missed.insert(key.kind());
            self.missed_keys.extend((key.kind() == RowKind::User).then(|| key.clone()));
        }
        Ok(row.flatten())
    }

    fn scan(
        &mut self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&RowKey, Bytes) -> ControlFlow<()>,
    ) -> Result<()> {
        let span = span_of(kind, keyspace, start, end);
        let rows = if kind == RowKind::Attachment {
            if self.rows.unknown.has_kind(RowKind::User) {
                self.missed.insert(kind);
            }
            self.attachments(&span, reverse)?
        } else {
            if self.rows.unknown.overlaps(&span) {
                self.missed.insert(kind);
            }
            self.rows.range(&span, reverse)
        };
        for row in rows {
            let (key, record) = row?;
            if visit(&key, record).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<()> {
        self.write(key, Some(row.into()));
        Ok(())
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<()> {
        self.put(key, row.to_vec())
    }

    fn delete(&mut self, key: &RowKey) -> Result<()> {
        self.write(key, None);
        Ok(())
    }

    fn delete_known(&mut self, key: &RowKey, _: Bytes) {
        self.write(key, None);
    }

    /// Only the values that have an owner are kept in the end.
    fn delete_value(&mut self, _: &RowKey, _: usize, _: u128) {}
}
