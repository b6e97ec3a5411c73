//! Applies log commands to the ledger and the rows.

use std::collections::{BTreeMap, btree_map::Entry};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::cell::Cell;
use crate::cell_key;
use crate::command::{Applied, Command, Rejected};
use crate::frontier::Frontier;
use crate::ledger::{Ledger, Writer};
use crate::limits::{PENDING_KEYS_MAX, WRITERS_MAX};
use crate::rows::{Format, Rows, RowsMut};
use crate::update::{Effect, Update};

// All replicas must agree on these, so a change needs a new feature level.
pub(crate) const ERASE_PAGE_ROWS: usize = 2_048;
pub(crate) const ERASE_PAGE_BYTES: usize = 4 << 20;
/// More than all open writers can put into a cell concurrently, and less than storage refuses.
pub(crate) const CELL_BYTES_MAX: usize = 7 << 19;

type Outcome<R> = Result<Result<Applied, Rejected>, <R as Rows>::Error>;

impl Ledger {
    /// Applies the command at log index `index`. The caller stores the ledger with the rows.
    ///
    /// # Errors
    /// The outer error is from storage, and may leave the command partly applied.
    pub fn apply<R: RowsMut>(&mut self, command: &Command, index: u64, rows: &mut R) -> Outcome<R> {
        if !self.frontier.contains_all(command.after()) {
            return Ok(Err(Rejected::Unsettled));
        }
        match *command {
            Command::Settle(ref updates) => self.settle(updates, rows),
            Command::OpenWriter { writer, node, incarnation } => {
                Ok(self.open(writer, Writer { node, incarnation }))
            }
            Command::CloseWriter { writer, lost, .. } => {
                self.close(writer, lost);
                Ok(Ok(Applied::Done))
            }
            Command::Retire { ref floors, .. } => {
                floors.iter().for_each(|(writer, floor)| self.retire(*writer, *floor));
                Ok(Ok(Applied::Done))
            }
            Command::Freeze { ref key } | Command::SealKey { ref key, .. }
                if self.is_sealed(key, rows)? =>
            {
                Ok(Ok(Applied::Sealed))
            }
            Command::Freeze { ref key } => Ok(self.freeze(key, index)),
            Command::SealKey { ref key, freeze_index, .. } => {
                self.seal(key, freeze_index, index, rows)
            }
            Command::Erase { ref key, only_sealed: true, .. } if !self.is_sealed(key, rows)? => {
                Ok(Err(Rejected::NotSealed))
            }
            Command::Erase { ref key, .. } => self.erase(key, index, rows),
            Command::ErasePage { ref key } => self.erase_page(key, rows),
            Command::Claim { ref key, to, lost } => self.claim(key, to, lost, rows),
        }
    }

    fn settle<R: RowsMut>(&mut self, updates: &[Arc<Update>], rows: &mut R) -> Outcome<R> {
        let (mut settled, mut deferred) = (0, 0);
        // A hot cell is decoded and written once for each entry.
        let mut cells = BTreeMap::new();
        for update in updates {
            if self.frontier.contains(update.dot) {
                continue;
            }
            // Only a lost writer can have updated a sealed key. The frontier passes that update
            // without folding it, because others may depend on it.
            let settles = self.frontier.is_ready(update)
                && !self.erasing.contains(&update.key)
                && (self.is_sealed(&update.key, rows)? || self.fold(update, &mut cells, rows)?);
            if settles {
                self.frontier.advance(update.dot);
                self.heads.advance(update);
                settled += 1;
            } else {
                deferred += 1;
            }
        }
        for (row_key, cell) in cells {
            cell.store(&row_key, rows)?;
        }
        Ok(Ok(Applied::Settled { settled, deferred }))
    }

    /// Folds an update into `cells`. Returns `false` if a cell would outgrow its row, which would
    /// stop every replica.
    fn fold<R: Rows>(
        &mut self,
        update: &Update,
        cells: &mut BTreeMap<Vec<u8>, Cell>,
        rows: &mut R,
    ) -> Result<bool, R::Error> {
        let mut folded = Vec::with_capacity(update.deltas.len());
        let mut overspends = false;
        for delta in &update.deltas {
            let row_key = cell_key::encode(&update.key, &delta.member);
            let mut cell = match BTreeMap::get(cells, &row_key) {
                Some(cell) => cell.clone(),
                None => Cell::from_row(rows.get(&row_key)?)?,
            };
            cell.fold(update.dot, delta);
            if cell.size() > CELL_BYTES_MAX {
                return Ok(false);
            }
            let spends = matches!(delta.effect, Effect::Escrow(..0) | Effect::Transfer { .. });
            overspends |= spends && cell.rights(update.dot.origin.writer) < 0;
            folded.push((row_key, cell));
        }
        cells.extend(folded);
        self.overspent += u64::from(overspends);
        Ok(true)
    }

    /// Skips the lookup in a shard that has never sealed a key.
    pub(crate) fn is_sealed<R: Rows>(&self, key: &[u8], rows: &mut R) -> Result<bool, R::Error> {
        Ok(self.ordered_index != 0 && rows.get(&cell_key::seal(key))?.is_some())
    }

    fn open(&mut self, id: u64, writer: Writer) -> Result<Applied, Rejected> {
        if self.is_closed(id) {
            return Err(Rejected::WriterClosed);
        }
        if !self.is_open(id) && self.writers.len() >= WRITERS_MAX {
            return Err(Rejected::TooManyWriters);
        }
        self.writers.entry(id).or_insert(writer);
        Ok(Applied::Done)
    }

    fn close(&mut self, writer: u64, lost: bool) {
        if !self.is_closed(writer) {
            self.writers.remove(&writer);
            self.closed.insert(writer);
            self.lost.extend(lost.then_some(writer));
        }
    }

    fn retire(&mut self, writer: u64, floor: u64) {
        // The newest generation of a writer that is not closed may still be running.
        if floor <= self.frontier.generation(writer)
            || floor == Frontier::ALL && self.closed.remove(&writer)
        {
            self.frontier.retire(writer, floor);
        }
    }

    fn freeze(&mut self, key: &[u8], index: u64) -> Result<Applied, Rejected> {
        if self.erasing.contains(key) {
            return Err(Rejected::Erasing);
        }
        let is_full = self.frozen.len() >= PENDING_KEYS_MAX;
        // Copied, so that the ledger does not keep the entry's buffer alive.
        match self.frozen.entry(Bytes::copy_from_slice(key)) {
            Entry::Vacant(_) if is_full => Err(Rejected::TooManyKeys),
            entry => Ok(Applied::Frozen { index: *entry.or_insert(index) }),
        }
    }

    fn seal<R: RowsMut>(
        &mut self,
        key: &[u8],
        freeze_index: u64,
        index: u64,
        rows: &mut R,
    ) -> Outcome<R> {
        if self.frozen.get(key) != Some(&freeze_index) {
            return Ok(Err(Rejected::NotFrozen));
        }
        rows.put(&cell_key::seal(key), Format::Seal.row(&[]))?;
        self.frozen.remove(key);
        self.ordered_index = index;
        Ok(Ok(Applied::Sealed))
    }

    fn erase<R: RowsMut>(&mut self, key: &[u8], index: u64, rows: &mut R) -> Outcome<R> {
        if !self.erasing.contains(key) && self.erasing.len() >= PENDING_KEYS_MAX {
            return Ok(Err(Rejected::TooManyKeys));
        }
        self.erasing.insert(Bytes::copy_from_slice(key));
        self.frozen.remove(key);
        self.ordered_index = index;
        self.erase_page(key, rows)
    }

    fn erase_page<R: RowsMut>(&mut self, key: &[u8], rows: &mut R) -> Outcome<R> {
        if !self.erasing.contains(key) {
            return Ok(Ok(Applied::Erased { more: false }));
        }
        // Without the cursor, each page would scan the deleted versions of all earlier pages.
        let cursor = cell_key::erase_cursor(key);
        let start = match rows.get(&cursor)? {
            Some(row) => Format::EraseCursor.content(row)?,
            None => cell_key::seal(key).into(),
        };
        let (mut page, mut bytes, mut next) = (Vec::new(), 0, None);
        rows.scan(&start, &cell_key::end(key), &mut |row_key, row| {
            if page.len() == ERASE_PAGE_ROWS || bytes >= ERASE_PAGE_BYTES {
                next = Some(Format::EraseCursor.row(row_key));
                return ControlFlow::Break(());
            }
            bytes += row_key.len() + row.len();
            page.push(row_key.to_vec());
            ControlFlow::Continue(())
        })?;
        page.iter().try_for_each(|row_key| rows.delete(row_key))?;
        let more = next.is_some();
        if let Some(next) = next {
            rows.put(&cursor, next)?;
        } else {
            rows.delete(&cursor)?;
            self.erasing.remove(key);
        }
        Ok(Ok(Applied::Erased { more }))
    }

    fn claim<R: RowsMut>(&self, key: &[u8], to: u64, lost: bool, rows: &mut R) -> Outcome<R> {
        if !self.is_open(to) {
            return Ok(Err(Rejected::WriterClosed));
        }
        let row_key = cell_key::encode(key, &[]);
        let mut cell = Cell::from_row(rows.get(&row_key)?)?;
        let amount = if self.is_sealed(key, rows)? { 0 } else { self.claimable(&cell, lost) };
        if amount > 0 {
            for (from, rights) in self.closed_holders(&cell, lost) {
                cell.transfer(from, to, rights);
            }
            cell.store(&row_key, rows)?;
        }
        Ok(Ok(Applied::Claimed { amount }))
    }
}
