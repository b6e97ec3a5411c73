//! The state of one member of a key, and the fold that reads and apply share.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::{CrdtCell, CrdtSibling};
use quorate_proto::v1::CounterValue;

use crate::dot::Dot;
use crate::error::{Malformed, require};
use crate::rows::{Format, RowsMut};
use crate::update::{Delta, Effect, OVERHEAD_BYTES};

/// A counter, a register, a member of a set or a field of a map. The default is an absent cell.
///
/// Each type uses some of the fields. Arithmetic on them saturates, which takes 2^63 updates or an
/// import by a node of feature level 5.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cell {
    /// Whether it exists without siblings: a counter, or a member of a grow-only set.
    pub permanent: bool,
    /// The sum of all increments.
    pub increments: u128,
    /// The sum of all decrements.
    pub decrements: u128,
    /// The nonzero escrow rights by writer. They add up to the value.
    pub rights: BTreeMap<u64, i128>,
    /// The writes that have not been replaced or removed.
    pub siblings: BTreeMap<Dot, Sibling>,
}

/// One of the concurrent writes to a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The hybrid time in last-writer-wins types, and otherwise 0.
    pub time: u64,
    /// The value; empty in a set.
    pub value: Bytes,
}

impl Cell {
    /// Applies a delta of the update `dot`. Fold each update once, in any causal order.
    pub fn fold(&mut self, dot: Dot, delta: &Delta) {
        for removed in &delta.removed {
            self.siblings.remove(removed);
        }
        match delta.effect.clone() {
            Effect::None => {}
            Effect::Count(amount) => self.count(amount.into()),
            Effect::Escrow(amount) => {
                self.count(amount.into());
                self.add_rights(dot.origin.writer, amount.into());
            }
            Effect::Transfer { to, amount } => self.transfer(dot.origin.writer, to, amount.into()),
            Effect::Insert => self.permanent = true,
            Effect::Write { time, value } => {
                self.siblings.insert(dot, Sibling { time, value });
            }
        }
    }

    /// Returns whether the cell is absent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.permanent && self.siblings.is_empty() && self.rights.is_empty()
    }

    /// Returns how much a writer may subtract. It is negative if the writer has overspent.
    #[must_use]
    pub fn rights(&self, writer: u64) -> i128 {
        self.rights.get(&writer).copied().unwrap_or(0)
    }

    /// Returns how much these writers may subtract together.
    #[must_use]
    pub fn rights_of(&self, writers: impl IntoIterator<Item = u64>) -> i128 {
        writers.into_iter().map(|writer| self.rights(writer).max(0)).fold(0, i128::saturating_add)
    }

    /// Returns the writers with positive rights, and those rights.
    pub fn holders(&self) -> impl Iterator<Item = (u64, i128)> + '_ {
        self.rights.iter().map(|(writer, rights)| (*writer, *rights)).filter(|it| it.1 > 0)
    }

    /// Returns the value of a counter.
    #[must_use]
    pub fn value(&self) -> i128 {
        let size = i128::try_from(self.increments.abs_diff(self.decrements)).unwrap_or(i128::MAX);
        if self.increments < self.decrements { -size } else { size }
    }

    /// Returns a counter as clients see it.
    #[must_use]
    pub fn counter(&self) -> CounterValue {
        CounterValue {
            value: self.value().try_into().ok(),
            decimal: self.value().to_string(),
            increments: self.increments.to_string(),
            decrements: self.decrements.to_string(),
        }
    }

    /// Returns an upper bound on the size of the row.
    #[must_use]
    pub fn size(&self) -> usize {
        let parts = 1 + self.rights.len() + self.siblings.len();
        parts * (Dot::BYTES + OVERHEAD_BYTES) + self.value_bytes()
    }

    pub(crate) fn value_bytes(&self) -> usize {
        self.siblings.values().map(|it| it.value.len()).sum()
    }

    /// Returns the sibling with the greatest time and dot.
    pub(crate) fn winner(&self) -> Option<&Sibling> {
        self.siblings.iter().max_by_key(|(dot, it)| (it.time, **dot)).map(|(_, it)| it)
    }

    pub(crate) fn transfer(&mut self, from: u64, to: u64, amount: i128) {
        self.add_rights(from, -amount);
        self.add_rights(to, amount);
    }

    pub(crate) fn count(&mut self, amount: i128) {
        let sum = if amount < 0 { &mut self.decrements } else { &mut self.increments };
        *sum = sum.saturating_add(amount.unsigned_abs());
        self.permanent = true;
    }

    pub(crate) fn add_rights(&mut self, writer: u64, amount: i128) {
        match self.rights(writer).saturating_add(amount) {
            0 => self.rights.remove(&writer),
            rights => self.rights.insert(writer, rights),
        };
    }

    pub(crate) fn from_row(row: Option<Bytes>) -> Result<Self, Malformed> {
        let Some(row) = row else { return Ok(Self::default()) };
        let stored: CrdtCell = Format::Cell.decode(row)?;
        let mut cell = Self {
            permanent: stored.permanent,
            increments: decode_number(&stored.increments)?,
            decrements: decode_number(&stored.decrements)?,
            ..Self::default()
        };
        for (writer, rights) in stored.rights {
            cell.rights.insert(writer, decode_number(&rights)? as i128);
        }
        for CrdtSibling { dot, time, value } in stored.siblings {
            let dot = dot.ok_or(Malformed("a sibling has no dot"))?;
            cell.siblings.insert(dot.into(), Sibling { time, value });
        }
        Ok(cell)
    }

    /// Writes the row. An empty cell needs no tombstone, because the frontier has its adds.
    pub(crate) fn store<R: RowsMut>(self, row_key: &[u8], rows: &mut R) -> Result<(), R::Error> {
        if self.is_empty() {
            return rows.delete(row_key);
        }
        let rights = self.rights.into_iter().map(|(id, it)| (id, encode_number(it as u128)));
        let sibling =
            |(dot, Sibling { time, value })| CrdtSibling { dot: Some(Dot::into(dot)), time, value };
        let stored = CrdtCell {
            permanent: self.permanent,
            increments: encode_number(self.increments),
            decrements: encode_number(self.decrements),
            rights: rights.collect(),
            siblings: self.siblings.into_iter().map(sibling).collect(),
        };
        rows.put(row_key, Format::Cell.row(&stored.encode_to_vec()))
    }
}

pub(crate) fn encode_number(number: u128) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes()[number.leading_zeros() as usize / 8..])
}

pub(crate) fn decode_number(bytes: &[u8]) -> Result<u128, Malformed> {
    require(bytes.len() <= size_of::<u128>(), "a number exceeds 128 bits")?;
    Ok(bytes.iter().fold(0, |number, byte| number << 8 | u128::from(*byte)))
}
