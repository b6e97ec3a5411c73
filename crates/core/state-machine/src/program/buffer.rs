//! A program's view of the rows: its own writes over the stored state, with a limit on reads.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::limits::{TXN_ROWS_MAX, TXN_VISITED_BYTES_MAX};
use quorate_proto::raft::v1::{ProgramRefusal, RefusalCause, TxnWrite};
use quorate_proto::v1::TxnRange;

use super::source::{RowSource, entries};
use crate::record::Record;

/// Why an evaluation ended early.
pub(super) enum Halt<E> {
    Refused(ProgramRefusal),
    Failed(E),
}

impl<E> Halt<E> {
    pub fn limit(cause: RefusalCause, limit: usize) -> Self {
        Self::Refused(ProgramRefusal::of(cause, limit))
    }
}

/// The buffered state of a key.
pub(super) struct Change {
    /// `None` if the key was absent before the program.
    pub stored_create_revision: Option<u64>,
    /// Whether the program has deleted the stored key, and then written it.
    pub is_recreated: bool,
    /// `None` if the key is deleted.
    pub record: Option<Record>,
}

/// The work done so far. It bounds the time that one entry can hold up apply.
#[derive(Default)]
struct Visited {
    rows: usize,
    bytes: usize,
}

impl Visited {
    fn add(&mut self, key: &[u8], record: Option<&Record>) -> Result<(), ProgramRefusal> {
        self.rows += 1;
        self.bytes += key.len() + record.map_or(0, |record| record.value.len());
        self.check()
    }

    fn check(&self) -> Result<(), ProgramRefusal> {
        if self.rows > TXN_ROWS_MAX {
            Err(ProgramRefusal::of(RefusalCause::RowsVisited, TXN_ROWS_MAX))
        } else if self.bytes > TXN_VISITED_BYTES_MAX {
            Err(ProgramRefusal::of(RefusalCause::ReadBytes, TXN_VISITED_BYTES_MAX))
        } else {
            Ok(())
        }
    }
}

pub(super) struct WriteBuffer<'s, S> {
    source: &'s mut S,
    changes: BTreeMap<Bytes, Change>,
    visited: Visited,
}

impl<'s, S: RowSource> WriteBuffer<'s, S> {
    pub fn new(source: &'s mut S) -> Self {
        Self { source, changes: BTreeMap::new(), visited: Visited::default() }
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<Record>, Halt<S::Error>> {
        let record = match self.changes.get(key) {
            Some(change) => change.record.clone(),
            None => self.source.get(key).map_err(Halt::Failed)?,
        };
        self.visited.add(key, record.as_ref()).map_err(Halt::Refused)?;
        Ok(record)
    }

    pub fn scan(
        &mut self,
        TxnRange { start, end }: &TxnRange,
        reverse: bool,
        with_values: bool,
        visit: &mut dyn FnMut(Bytes, Record) -> ControlFlow<()>,
    ) -> Result<(), Halt<S::Error>> {
        let mut emit = |key: Bytes, record: Option<Record>| {
            if self.visited.add(&key, record.as_ref()).is_err() {
                return ControlFlow::Break(());
            }
            record.map_or(ControlFlow::Continue(()), |record| visit(key, record))
        };
        let mut changes = entries(&self.changes, start, end, reverse)
            .map(|(key, change)| (key.clone(), change.record.clone()))
            .peekable();
        let mut merge = |key: Bytes, stored: Record| {
            let precedes = |other: &Bytes| if reverse { *other > key } else { *other < key };
            while let Some((earlier, record)) = changes.next_if(|(other, _)| precedes(other)) {
                emit(earlier, record)?;
            }
            let changed = changes.next_if(|(other, _)| *other == key);
            emit(key, changed.map_or(Some(stored), |(_, record)| record))
        };
        let mut flow = ControlFlow::Continue(());
        let scanned = self.source.scan(start, end, reverse, with_values, &mut |key, stored| {
            flow = merge(key, stored);
            flow
        });
        scanned.map_err(Halt::Failed)?;
        if flow.is_continue() {
            let _ = changes.try_for_each(|(key, record)| emit(key, record));
        }
        self.visited.check().map_err(Halt::Refused)
    }

    /// Returns the change of a key for the caller to set, given the key's current create revision.
    pub fn change(&mut self, key: Bytes, create_revision: Option<u64>) -> &mut Change {
        let first =
            Change { stored_create_revision: create_revision, is_recreated: false, record: None };
        self.changes.entry(key).or_insert(first)
    }

    pub fn into_writes(self) -> Vec<TxnWrite> {
        let has_effect = |it: &Change| it.stored_create_revision.is_some() || it.record.is_some();
        (self.changes.into_iter())
            .filter(|(_, change)| has_effect(change))
            .map(|(key, Change { record, is_recreated, .. })| TxnWrite {
                key,
                recreates: is_recreated && record.is_some(),
                expires_at_ms: record.as_ref().and_then(|record| record.expiry).unwrap_or(0),
                lease_id: record.as_ref().and_then(|record| record.lease).unwrap_or(0),
                value: record.map(|record| record.value),
            })
            .collect()
    }
}
