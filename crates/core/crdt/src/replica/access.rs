//! Reads and local updates, which combine pinned rows with a prefix of the journal.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::v1::CounterValue;

use super::state::{Phase, Replica, State};
use super::version::{Position, Version};
use crate::{
    Cell, Changes, Delta, Dot, Heads, Ledger, Origin, Overlay, Refusal, Rows, Schema, Seen, Update,
    View,
};

/// The settled state of a shard at one applied index.
#[derive(Debug)]
pub struct Pinned<R> {
    /// The keyspace and its type.
    pub schema: Schema,
    /// The applied index.
    pub index: u64,
    /// The ledger at that index.
    pub ledger: Arc<Ledger>,
    /// The rows at that index.
    pub rows: R,
}

/// Why a read or update failed. Nothing was changed.
#[derive(Clone, Debug, PartialEq)]
pub enum Error<E> {
    /// The replica has observed a newer index. Pin the rows again and retry.
    Stale,
    /// The replica is not an open writer.
    NotOpen,
    /// A context names an update that the replica lacks.
    UnseenContext,
    /// The state of the key does not allow the update.
    Refused(Refusal),
    /// The rows could not be read.
    Rows(E),
}

/// A result, and the state that it reflects.
#[derive(Clone, Debug, PartialEq)]
pub struct Observed<T> {
    /// The result.
    pub value: T,
    /// What another replica needs in order to be at least as new.
    pub seen: Seen,
    /// The number of unsettled updates in the journal.
    pub unsettled: u64,
}

/// A local update. It must not be revealed until its position is synced.
#[derive(Clone, Debug, PartialEq)]
pub struct Staged {
    /// The update.
    pub update: Arc<Update>,
    /// Its position in the journal.
    pub position: Position,
    /// After an increment, the value of the counter.
    pub counter: Option<CounterValue>,
}

/// A prefix of the journal. Its unsettled records stay in the index until this is dropped.
struct Snapshot<'a> {
    replica: &'a Replica,
    settled: Position,
    through: Position,
    seen: Seen,
    unsettled: u64,
}

impl Snapshot<'_> {
    fn view<'a, 'r: 'a, R: Rows>(&'a self, pinned: &'r mut Pinned<R>) -> View<'a, &'r mut R> {
        View {
            schema: pinned.schema,
            ledger: &pinned.ledger,
            rows: &mut pinned.rows,
            overlay: self,
        }
    }
}

impl Overlay for Snapshot<'_> {
    fn next_cell(&self, from: &[u8]) -> Option<Vec<u8>> {
        self.replica.state.lock().cells.next_key(from)
    }

    fn fold(&self, cell_key: &[u8], ledger: &Ledger, cell: &mut Cell) {
        let state = self.replica.state.lock();
        state.cells.fold(cell_key, &state.journal, &ledger.frontier, self.through, cell);
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        let readers = &mut self.replica.state.lock().readers;
        if let Some(at) = readers.iter().position(|settled| *settled == self.settled) {
            readers.swap_remove(at);
        }
    }
}

impl Replica {
    /// Runs `query` on the updates that are visible now. Concurrent changes do not affect it.
    ///
    /// # Errors
    /// Fails if the pin is stale, the writer is not open, or `query` fails.
    pub fn read<R: Rows, T>(
        &self,
        pinned: &mut Pinned<R>,
        query: impl FnOnce(&mut View<'_, &mut R>) -> Result<T, R::Error>,
    ) -> Result<Observed<T>, Error<R::Error>> {
        let mut snapshot = self.snapshot(pinned, &[], |state| &state.durable)?;
        let value = query(&mut snapshot.view(pinned)).map_err(Error::Rows)?;
        let seen = std::mem::take(&mut snapshot.seen);
        Ok(Observed { value, seen, unsettled: snapshot.unsettled })
    }

    /// Stages a client's update. Its limits and escrow rights take staged updates into account.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn write<R: Rows>(
        &self,
        pinned: &mut Pinned<R>,
        changes: &Changes,
        now_ms: u64,
    ) -> Result<Observed<Staged>, Error<R::Error>> {
        let _writing = self.writing.lock();
        let snapshot = self.snapshot(pinned, &changes.context_dots(), |state| &state.staged)?;
        let mut view = snapshot.view(pinned);
        let prepared = view.prepare(changes, self.identity.writer, now_ms).map_err(Error::Rows)?;
        let deltas = prepared.map_err(Error::Refused)?;
        let counter = view.schema.is_counter().then(|| view.cell(changes.key(), b""));
        let counter = counter.transpose().map_err(Error::Rows)?;

        let mut staged = self.stage(&snapshot.seen, changes.key(), deltas, now_ms)?;
        let dot = staged.update.dot;
        if let Some((mut cell, delta)) = counter.zip(staged.update.delta(b"")) {
            cell.fold(dot, delta);
            staged.counter = Some(cell.counter());
        }
        let seen = Seen { dots: vec![dot], ordered_index: snapshot.seen.ordered_index };
        Ok(Observed { value: staged, seen, unsettled: snapshot.unsettled + 1 })
    }

    /// Stages a transfer of escrow rights to the writer `to`, unless there are none to give.
    ///
    /// # Errors
    /// Fails if the pin is stale, the writer is not open, or the rows cannot be read.
    pub fn transfer<R: Rows>(
        &self,
        pinned: &mut Pinned<R>,
        key: &Bytes,
        to: u64,
        wanted: u64,
        now_ms: u64,
    ) -> Result<Option<Staged>, Error<R::Error>> {
        let _writing = self.writing.lock();
        let snapshot = self.snapshot(pinned, &[], |state| &state.staged)?;
        let delta = snapshot.view(pinned).prepare_transfer(key, self.identity.writer, to, wanted);
        let delta = delta.map_err(Error::Rows)?;
        delta.map(|delta| self.stage(&snapshot.seen, key, vec![delta], now_ms)).transpose()
    }

    fn snapshot<R: Rows>(
        &self,
        pinned: &Pinned<R>,
        context: &[Dot],
        version: impl FnOnce(&State) -> &Version,
    ) -> Result<Snapshot<'_>, Error<R::Error>> {
        let mut state = self.state.lock();
        state.observe(self.identity.writer, pinned.index, &pinned.ledger);
        if state.phase() != Phase::Open {
            return Err(Error::NotOpen);
        }
        // Older rows may lack records that have left the index, or that others depend on.
        if pinned.index < state.index {
            return Err(Error::Stale);
        }
        let version = version(&state);
        if !version.frontier.contains_all(context) {
            return Err(Error::UnseenContext);
        }
        let seen =
            Seen { dots: version.heads.dots().to_vec(), ordered_index: state.ledger.ordered_index };
        let (settled, through) = (state.settled, version.position);
        state.readers.push(settled);
        Ok(Snapshot { replica: self, settled, through, seen, unsettled: state.unsettled() })
    }

    /// Gives the next dot to deltas that were prepared from the state `seen`.
    fn stage<E>(
        &self,
        seen: &Seen,
        key: &Bytes,
        deltas: Vec<Delta>,
        now_ms: u64,
    ) -> Result<Staged, Error<E>> {
        // While the rows were read, the writer may have reported its heads for a handover or seal.
        let mut state = self.state.lock();
        if state.phase() != Phase::Open {
            return Err(Error::NotOpen);
        }
        if state.ledger.frozen.contains_key(key) || state.ledger.ordered_index > seen.ordered_index
        {
            return Err(Error::Stale);
        }
        let origin = self.origin(&mut state, now_ms);
        let dot = origin.dot(state.staged.frontier.sequence(origin) + 1);
        let update = Arc::new(Update::new(dot, &Heads(seen.dots.clone()), key.clone(), deltas));
        state.stage(Arc::clone(&update), now_ms);
        Ok(Staged { update, position: state.staged.position, counter: None })
    }

    /// Returns the origin of local updates. A writer that was restored from a copy may learn of a
    /// later generation than its own. It then starts another, because older ones get retired.
    fn origin(&self, state: &mut State, now_ms: u64) -> Origin {
        let identity = &self.identity;
        let latest = state.staged.frontier.generation(identity.writer);
        state.origin.take_if(|origin| origin.generation < latest);
        let new_origin = || Origin::new(identity.writer, latest, now_ms, identity.nonce);
        *state.origin.get_or_insert_with(new_origin)
    }
}
