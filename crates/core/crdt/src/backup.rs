//! Converts cells to and from the rows of backups, which name no writer or update.

use std::collections::{BTreeMap, btree_map::Entry};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::limits::IMPORT_ROWS_MAX;
use quorate_proto::v1::{CrdtRow, CrdtType, Failure, Reason};

use crate::apply::{CELL_BYTES_MAX, ERASE_PAGE_BYTES};
use crate::cell::{Cell, Sibling, decode_number, encode_number};
use crate::cell_key::{self, Part};
use crate::dot::Origin;
use crate::error::{Malformed, at_most, invalid};
use crate::ledger::{IMPORT_WRITER, Ledger};
use crate::limits::{KEY_BYTES_MAX, MEMBER_BYTES_MAX, VALUE_BYTES_MAX};
use crate::rows::{Format, Rows, RowsMut};
use crate::schema::{has_members, has_siblings, is_counter};
use crate::view::{Resolver, View};

/// The most bytes of existing cells that one import rewrites. Consecutive rows of an export extend
/// at most two cells beyond their own size. All replicas must agree on it.
const REWRITTEN_BYTES_MAX: usize = 4 * CELL_BYTES_MAX;

/// Imported sums are below 2 to this power, so that 2^63 further updates keep the value exact.
const SUM_BITS: u32 = 126;
/// Imported times are below 2 to this power, so that later writes can have later times.
const TIME_BITS: u32 = 63;
/// Imported positions are below 2 to this power, so that a context can name all siblings.
const SIBLING_BITS: u32 = 11;

impl<R: Rows> View<'_, R> {
    /// Visits the content in key order, until `visit` returns `false`.
    pub fn export(&mut self, mut visit: impl FnMut(CrdtRow) -> bool) -> Result<(), R::Error> {
        let Self { schema, ledger, overlay, .. } = *self;
        let mut last_sealed = Bytes::new();
        self.rows_while(&[], &[], |row_key, row| {
            let (key, part) = cell_key::decode(row_key).ok_or(Malformed("invalid row key"))?;
            let key = Bytes::from(key);
            Ok(match part {
                Part::EraseCursor => true,
                Part::Seal => {
                    last_sealed = key.clone();
                    visit(CrdtRow { key, sealed: true, ..CrdtRow::default() })
                }
                Part::Cell(member) => {
                    let resolver = Resolver::new(ledger, overlay, &key, key == last_sealed);
                    let cell = resolver.cell(row_key, row)?;
                    let member = Bytes::copy_from_slice(member);
                    let row = CrdtRow { key, member, ..CrdtRow::default() };
                    cell.is_empty() || export_cell(schema.crdt_type, &cell, row, &mut visit)
                }
            })
        })
    }
}

fn export_cell(
    crdt_type: CrdtType,
    cell: &Cell,
    row: CrdtRow,
    visit: &mut impl FnMut(CrdtRow) -> bool,
) -> bool {
    if crdt_type == CrdtType::Register {
        let mut values = cell.siblings.values().map(|it| it.value.clone()).zip(0..);
        return values.all(|(value, sibling)| visit(CrdtRow { value, sibling, ..row.clone() }));
    }
    // Only a context from before the export could tell the other siblings from the winner.
    let (time, value) = cell.winner().map(|it| (it.time, it.value.clone())).unwrap_or_default();
    let (increments, decrements) = (encode_number(cell.increments), encode_number(cell.decrements));
    visit(CrdtRow { time, value, increments, decrements, ..row })
}

/// Checks that rows are valid for a keyspace of this type.
///
/// # Errors
/// A field is missing, too large, or of another type.
pub fn check_import(crdt_type: CrdtType, imported: &[CrdtRow]) -> Result<(), Failure> {
    check_rows(crdt_type, imported, check_numbers)
}

/// Checks the form of each row, and then applies `further` to it.
fn check_rows(
    crdt_type: CrdtType,
    imported: &[CrdtRow],
    further: fn(&CrdtRow) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if crdt_type == CrdtType::Unspecified && !imported.is_empty() {
        return Err(invalid(Reason::WrongKind, "crdt_rows", "the keyspace has no CRDT type"));
    }
    imported.iter().enumerate().try_for_each(|(at, row)| {
        check_row(crdt_type, row).and_then(|()| further(row)).map_err(|failure| Failure {
            field: format!("crdt_rows[{at}].{}", failure.field),
            message: format!("CRDT row {at}: {}", failure.message),
            ..failure
        })
    })
}

fn check_row(crdt_type: CrdtType, row: &CrdtRow) -> Result<(), Failure> {
    use CrdtType::{Bounded, Counter, Lww, Map, Register};
    const SUM_BYTES: usize = size_of::<u128>();
    let is = |types: &[CrdtType]| types.contains(&crdt_type);
    at_most(Reason::TooLarge, "key", row.key.len(), KEY_BYTES_MAX, "bytes")?;
    for (field, size, limit, applies) in [
        ("member", row.member.len(), MEMBER_BYTES_MAX, has_members(crdt_type)),
        ("value", row.value.len(), VALUE_BYTES_MAX, is(&[Register, Lww, Map])),
        ("sibling", usize::from(row.sibling != 0), 1, is(&[Register])),
        ("time", usize::from(row.time != 0), 1, is(&[Lww, Map])),
        ("increments", row.increments.len(), SUM_BYTES, is_counter(crdt_type)),
        ("decrements", row.decrements.len(), SUM_BYTES, is(&[Counter, Bounded])),
    ] {
        if size > 0 && row.sealed {
            return Err(invalid(Reason::BadRequest, field, format!("a seal has no `{field}`")));
        }
        if size > 0 && !applies {
            let message = format!("the type {} has no `{field}`", crdt_type.name());
            return Err(invalid(Reason::WrongKind, field, message));
        }
        at_most(Reason::TooLarge, field, size, limit, "bytes")?;
    }
    let missing = |field| Err(invalid(Reason::BadRequest, field, format!("`{field}` is empty")));
    if row.key.is_empty() {
        return missing("key");
    }
    if row.member.is_empty() && has_members(crdt_type) && !row.sealed {
        return missing("member");
    }
    Ok(())
}

fn check_numbers(row: &CrdtRow) -> Result<(), Failure> {
    let sum = |bytes: &[u8]| decode_number(bytes).unwrap_or(u128::MAX);
    for (field, number, bits) in [
        ("increments", sum(&row.increments), SUM_BITS),
        ("decrements", sum(&row.decrements), SUM_BITS),
        ("time", u128::from(row.time), TIME_BITS),
        ("sibling", u128::from(row.sibling), SIBLING_BITS),
    ] {
        if number >> bits != 0 {
            let message = format!("`{field}` is {number}; it must be below 2^{bits}");
            return Err(invalid(Reason::BadRequest, field, message));
        }
    }
    Ok(())
}

impl Ledger {
    /// Adds exported rows in the entry at `index`. Their order and repetitions do not matter.
    ///
    /// `nonce` must differ between restores, so that a context from one removes nothing in another.
    ///
    /// # Errors
    /// The outer error is from storage. After the inner one, nothing has changed.
    pub fn import<R: RowsMut>(
        &mut self,
        crdt_type: CrdtType,
        imported: &[CrdtRow],
        index: u64,
        nonce: u64,
        rows: &mut R,
    ) -> Result<Result<(), Failure>, R::Error> {
        // Entries of feature level 5 may have any numbers, so only requests are checked for them.
        if let Err(failure) = check_rows(crdt_type, imported, |_| Ok(())) {
            return Ok(Err(failure));
        }
        let check = |size, limit, unit| at_most(Reason::TooLarge, "crdt_rows", size, limit, unit);
        let (mut cells, mut rewritten) = (BTreeMap::new(), 0);
        for row in imported.iter().filter(|row| !row.sealed) {
            let cell = match cells.entry(cell_key::encode(&row.key, &row.member)) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let stored = rows.get(entry.key())?;
                    rewritten += stored.as_ref().map_or(0, Bytes::len);
                    entry.insert(Cell::from_row(stored)?)
                }
            };
            if let Err(failure) = check(rewritten, REWRITTEN_BYTES_MAX, "bytes to rewrite") {
                return Ok(Err(failure));
            }
            import_row(crdt_type, row, nonce, cell)?;
        }
        let largest = cells.values().map(Cell::size).max().unwrap_or(0);
        if let Err(failure) = check(largest, CELL_BYTES_MAX, "bytes of siblings of one key") {
            return Ok(Err(failure));
        }
        for (row_key, cell) in cells {
            cell.store(&row_key, rows)?;
        }
        for row in imported.iter().filter(|row| row.sealed) {
            rows.put(&cell_key::seal(&row.key), Format::Seal.row(&[]))?;
            self.frozen.remove(&row.key);
            self.ordered_index = index;
        }
        Ok(Ok(()))
    }
}

fn import_row(
    crdt_type: CrdtType,
    row: &CrdtRow,
    nonce: u64,
    cell: &mut Cell,
) -> Result<(), Malformed> {
    if has_siblings(crdt_type) {
        // Every frontier contains sequence 0, so a context with this dot waits for nothing.
        let generation = row.sibling.into();
        let dot = |nonce| Origin { writer: IMPORT_WRITER, generation, nonce }.dot(0);
        let repeated = cell.siblings.range(dot(0)..=dot(u64::MAX)).next().map(|(dot, _)| *dot);
        let sibling = Sibling { time: row.time, value: row.value.clone() };
        cell.siblings.insert(repeated.unwrap_or(dot(nonce)), sibling);
        return Ok(());
    }
    let increments = decode_number(&row.increments)?;
    let decrements = decode_number(&row.decrements)?;
    *cell = Cell { permanent: true, increments, decrements, ..Cell::default() };
    if crdt_type == CrdtType::Bounded {
        cell.add_rights(IMPORT_WRITER, cell.value());
    }
    Ok(())
}

/// Deletes a page of a shard's rows. Returns whether more remain.
///
/// # Errors
/// A failure of the storage.
pub fn clear_page<R: RowsMut>(rows: &mut R) -> Result<bool, R::Error> {
    let (mut page, mut bytes, mut more) = (Vec::new(), 0, false);
    rows.scan(&[], &[], &mut |row_key, row| {
        more = page.len() == IMPORT_ROWS_MAX || bytes >= ERASE_PAGE_BYTES;
        if more {
            return ControlFlow::Break(());
        }
        bytes += row_key.len() + row.len();
        page.push(row_key.to_vec());
        ControlFlow::Continue(())
    })?;
    page.iter().try_for_each(|row_key| rows.delete(row_key))?;
    Ok(more)
}
