//! Reads, listings and thresholds.

use bytes::Bytes;
use prost::Message;
use quorate_proto::v1::{
    CrdtValue, Failure, ListKeysRequest, ReadRequest, Reason, Threshold, threshold::Predicate,
};

use crate::calm::{self, Finality, Operation};
use crate::cell::Cell;
use crate::cell_key::{self, Part};
use crate::error::{Malformed, invalid};
use crate::limits::{PAGE_BYTES, PAGE_DEFAULT, PAGE_MAX};
use crate::request::predicate_of;
use crate::rows::Rows;
use crate::schema::{Schema, has_members};
use crate::view::{Resolver, View};

/// How many unwanted members a listing steps over before it seeks to the next key.
const SKIPPED_MAX: usize = 64;

/// The result of a threshold query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the threshold is reached.
    pub reached: bool,
    /// Whether no later update can change that.
    pub is_final: bool,
}

/// The limits of one response.
struct Page {
    schema: Schema,
    entries_per_key: usize,
    bytes: usize,
}

impl Page {
    /// Adds a cell to `value`, or sets `value.more` if it does not fit.
    fn add(&mut self, value: &mut CrdtValue, member: &[u8], cell: &Cell) {
        if self.schema.is_counter() {
            self.bytes += value.counter.insert(cell.counter()).encoded_len();
        } else if value.entries.len() == self.entries_per_key || self.is_full() {
            value.more = true;
        } else {
            let entry = self.schema.entry(&value.key, member, cell);
            self.bytes += entry.encoded_len();
            value.entries.push(entry);
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }
}

fn page_limit(limit: u32) -> usize {
    if limit == 0 { PAGE_DEFAULT } else { PAGE_MAX.min(limit as usize) }
}

impl<R: Rows> View<'_, R> {
    /// Reads a key, with one member or a page of them.
    pub fn read(&mut self, request: &ReadRequest) -> Result<CrdtValue, R::Error> {
        let ReadRequest { key, member, after_member, limit, .. } = request;
        let sealed = self.is_sealed(key)?;
        let mut value = CrdtValue { key: key.clone(), sealed, ..CrdtValue::default() };
        let mut page = Page { schema: self.schema, entries_per_key: page_limit(*limit), bytes: 0 };
        if has_members(self.schema.crdt_type) && member.is_empty() {
            self.members_while(key, after_member, |member, cell| {
                page.add(&mut value, member, &cell);
                !value.more
            })?;
        } else {
            let cell = self.cell(key, member)?;
            if !cell.is_empty() {
                page.add(&mut value, member, &cell);
            }
        }
        Ok(value)
    }

    /// Lists a page of the keys that have content or a seal. Also returns the first key of the
    /// next page, which is empty if there is none.
    pub fn list(&mut self, request: &ListKeysRequest) -> Result<(Vec<CrdtValue>, Bytes), R::Error> {
        let Self { schema, ledger, overlay, .. } = *self;
        let mut page = Page { schema, entries_per_key: request.entries as usize, bytes: 0 };
        let (mut values, mut next_start) = (Vec::<CrdtValue>::new(), Bytes::new());
        let end = if request.end.is_empty() { Vec::new() } else { cell_key::seal(&request.end) };
        let (mut seek, mut skipped) = (Some(cell_key::seal(&request.start)), 0);
        while let Some(start) = seek.take() {
            self.rows_while(&start, &end, |row_key, row| {
                let (key, part) = cell_key::decode(row_key).ok_or(Malformed("invalid row key"))?;
                let listed = values.last_mut().filter(|value| value.key == key);
                if listed.as_ref().is_some_and(|value| value.more) {
                    skipped += 1;
                    seek = (skipped >= SKIPPED_MAX).then(|| cell_key::end(&key));
                    return Ok(seek.is_none());
                }
                let sealed = part == Part::Seal || listed.as_ref().is_some_and(|it| it.sealed);
                let mut content = None;
                if let Part::Cell(member) = part {
                    let cell = Resolver::new(ledger, overlay, &key, sealed).cell(row_key, row)?;
                    content = (!cell.is_empty()).then_some((member, cell));
                }
                let is_new = listed.is_none() && (sealed || content.is_some());
                if is_new {
                    page.bytes += key.len();
                    if values.len() == page_limit(request.limit) || page.is_full() {
                        next_start = key.into();
                        return Ok(false);
                    }
                    values.push(CrdtValue { key: key.into(), sealed, ..CrdtValue::default() });
                    skipped = 0;
                }
                if let (Some(value), Some((member, cell))) = (values.last_mut(), content) {
                    page.add(value, member, &cell);
                }
                Ok(true)
            })?;
        }
        Ok((values, next_start))
    }

    /// Evaluates a threshold. It fails unless the threshold is monotone or the key is sealed.
    pub fn threshold(
        &mut self,
        key: &[u8],
        threshold: &Threshold,
    ) -> Result<Result<Verdict, Failure>, R::Error> {
        let crdt_type = self.schema.crdt_type;
        let predicate = match predicate_of(crdt_type, threshold) {
            Ok(predicate) => predicate,
            Err(failure) => return Ok(Err(failure)),
        };
        let class =
            calm::classify(crdt_type, Operation::threshold(threshold), self.is_sealed(key)?);
        if class.finality == Finality::Never {
            return Ok(Err(invalid(Reason::WrongKind, "threshold", class.reason)));
        }
        let reached = match *predicate {
            Predicate::ValueAtLeast(bound) => self.cell(key, &[])?.value() >= bound.into(),
            Predicate::IncrementsAtLeast(bound) => self.cell(key, &[])?.increments >= bound.into(),
            Predicate::HasMember(ref member) => !self.cell(key, member)?.is_empty(),
            Predicate::MembersAtLeast(bound) => {
                let mut count = 0;
                self.members_while(key, &[], |_, _| {
                    count += 1;
                    count < bound
                })?;
                count >= bound
            }
        };
        Ok(Ok(Verdict { reached, is_final: reached || class.finality == Finality::Always }))
    }
}
