//! The cells that a replica sees: its settled rows, with the journal folded in.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::span::is_before;

use crate::cell::Cell;
use crate::cell_key;
use crate::error::Malformed;
use crate::ledger::Ledger;
use crate::rows::Rows;
use crate::schema::Schema;

/// The updates of a journal, by [cell key](cell_key::encode). `()` is an empty journal.
pub trait Overlay {
    /// Returns the least cell key at or after `from` that has updates.
    fn next_cell(&self, from: &[u8]) -> Option<Vec<u8>>;

    /// Folds the updates that are beyond the ledger's frontier into the settled `cell`.
    fn fold(&self, cell_key: &[u8], ledger: &Ledger, cell: &mut Cell);
}

impl Overlay for () {
    fn next_cell(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn fold(&self, _: &[u8], _: &Ledger, _: &mut Cell) {}
}

/// A consistent view of a replica. The outer error of each method is a failed or corrupt read.
pub struct View<'a, R: Rows> {
    /// The keyspace.
    pub schema: Schema,
    /// The ledger at the index of `rows`.
    pub ledger: &'a Ledger,
    /// The settled rows.
    pub rows: R,
    /// The journal. Take it before the rows, or an update that settles in between is in neither.
    pub overlay: &'a dyn Overlay,
}

/// Turns the rows of one key into visible cells.
pub(crate) struct Resolver<'a> {
    ledger: &'a Ledger,
    overlay: &'a dyn Overlay,
    is_erased: bool,
}

impl<'a> Resolver<'a> {
    pub fn new(ledger: &'a Ledger, overlay: &'a dyn Overlay, key: &[u8], sealed: bool) -> Self {
        let overlay = if sealed { &() } else { overlay };
        Self { ledger, overlay, is_erased: ledger.erasing.contains(key) }
    }

    pub fn cell(&self, row_key: &[u8], row: Option<Bytes>) -> Result<Cell, Malformed> {
        let mut cell = Cell::from_row(row.filter(|_| !self.is_erased))?;
        self.overlay.fold(row_key, self.ledger, &mut cell);
        Ok(cell)
    }
}

impl<'a, R: Rows> View<'a, R> {
    /// Returns one cell, at a cost that is independent of the key's other members.
    pub fn cell(&mut self, key: &[u8], member: &[u8]) -> Result<Cell, R::Error> {
        let row_key = cell_key::encode(key, member);
        Ok(self.resolver(key)?.cell(&row_key, self.rows.get(&row_key)?)?)
    }

    /// Returns whether the key is sealed, not merely frozen.
    pub fn is_sealed(&mut self, key: &[u8]) -> Result<bool, R::Error> {
        self.ledger.is_sealed(key, &mut self.rows)
    }

    /// Visits the key's members that follow `after`, until `visit` returns `false`.
    pub(crate) fn members_while(
        &mut self,
        key: &[u8],
        after: &[u8],
        mut visit: impl FnMut(&[u8], Cell) -> bool,
    ) -> Result<(), R::Error> {
        let (resolver, after_key) = (self.resolver(key)?, cell_key::encode(key, after));
        let prefix = after_key.len() - after.len();
        self.rows_while(&cell_key::successor(&after_key), &cell_key::end(key), |row_key, row| {
            let cell = resolver.cell(row_key, row)?;
            Ok(cell.is_empty() || visit(&row_key[prefix..], cell))
        })
    }

    /// Visits the row keys in `start..end` that have a row or journal updates, until `visit`
    /// returns `false`.
    pub(crate) fn rows_while(
        &mut self,
        start: &[u8],
        end: &[u8],
        mut visit: impl FnMut(&[u8], Option<Bytes>) -> Result<bool, Malformed>,
    ) -> Result<(), R::Error> {
        if !is_before(start, end) {
            return Ok(());
        }
        let overlay = self.overlay;
        let following = |it: &Vec<u8>| overlay.next_cell(&cell_key::successor(it));
        let mut journal = std::iter::successors(overlay.next_cell(start), following).peekable();
        // Visits the journal's cells before `bound`, and then the row at it.
        let mut advance = |bound: &[u8], row: Option<Bytes>| {
            while let Some(row_key) = journal.next_if(|it| is_before(it, bound)) {
                if !visit(&row_key, None)? {
                    return Ok(false);
                }
            }
            journal.next_if(|it| it == bound);
            if row.is_some() { visit(bound, row) } else { Ok(false) }
        };
        let mut continues = Ok(true);
        self.rows.scan(start, end, &mut |row_key, row| {
            continues = advance(row_key, Some(row));
            if continues == Ok(true) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if continues? {
            advance(end, None)?;
        }
        Ok(())
    }

    fn resolver(&mut self, key: &[u8]) -> Result<Resolver<'a>, R::Error> {
        Ok(Resolver::new(self.ledger, self.overlay, key, self.is_sealed(key)?))
    }
}
