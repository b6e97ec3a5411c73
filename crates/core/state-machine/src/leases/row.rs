//! The stored form of leases. The rows are in the shard's keyspace.
//!
//! | row | kind | key, with big-endian numbers |
//! |---|---|---|
//! | lease | 4 | 0 ‖ id (8) |
//! | its deadline | 4 | 1 ‖ deadline (8) ‖ id (8) |
//! | attachment | 12 | id (8) ‖ user key |
//!
//! Only the first has a value:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format: 2 with extensions, otherwise 1 |
//! | 8, 8 | time to live and deadline, in milliseconds |
//! | 1 | the number of extensions, only in format 2 |
//! | var, n | the owner's tag |

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind};

use crate::codec::{RowReader, put_bytes};
use crate::error::{ApplyError, DecodeError};
use crate::rows::RowTransaction;

const FORMAT: u8 = 1;
const FORMAT_EXTENDED: u8 = 2;
const TAG_LEASE: u8 = 0;
pub(super) const TAG_DEADLINE: u8 = 1;

/// Limits the extensions between two renewals, so that elections cannot keep a dead holder's lease.
const EXTENSIONS_MAX: u8 = 2;

/// A lease in its home shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The id.
    pub id: u64,
    /// How long it lasts after each renewal.
    pub ttl_ms: u64,
    /// The deadline in Unix milliseconds. It is 0 while the lease is *ending*: it has ended, and
    /// its home has keys left to delete.
    pub deadline_ms: u64,
    /// The tag of its principal; empty if it has none.
    pub owner: Bytes,
    /// How often a leader has given it its whole TTL again since the last renewal.
    pub extensions: u8,
}

impl Lease {
    /// Returns whether no entry has ended the lease. Its deadline may have passed.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.deadline_ms != 0
    }

    /// Returns whether an extension at `clock_ms` is allowed, and would raise the deadline.
    #[must_use]
    pub fn is_extensible(&self, clock_ms: u64) -> bool {
        self.is_alive()
            && self.extensions < EXTENSIONS_MAX
            && self.deadline_ms < clock_ms.saturating_add(self.ttl_ms)
    }

    /// Returns whether the principal with this tag may use the lease. An empty tag may use all.
    #[must_use]
    pub fn permits(&self, caller: &[u8]) -> bool {
        caller.is_empty() || self.owner.is_empty() || self.owner == caller
    }

    /// Writes the rows of a lease that has none.
    pub(crate) fn store(
        &self,
        keyspace: u32,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let is_extended = self.extensions > 0;
        let mut row = vec![if is_extended { FORMAT_EXTENDED } else { FORMAT }];
        row.extend([self.ttl_ms, self.deadline_ms].into_iter().flat_map(u64::to_le_bytes));
        row.extend(is_extended.then_some(self.extensions));
        put_bytes(&mut row, &self.owner);
        rows.put(&lease_key(keyspace, self.id), row)?;
        Ok(rows.insert_new(&deadline_key(keyspace, self.deadline_ms, self.id), &[])?)
    }

    /// Removes the rows of a stored lease.
    pub(crate) fn remove(
        &self,
        keyspace: u32,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        rows.delete_known(&deadline_key(keyspace, self.deadline_ms, self.id), Bytes::new());
        Ok(rows.delete(&lease_key(keyspace, self.id))?)
    }

    pub(crate) fn decode(id: u64, row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "a lease row");
        let format = reader.u8()?;
        if format != FORMAT && format != FORMAT_EXTENDED {
            return Err(reader.damaged("its format is neither 1 nor 2"));
        }
        let (ttl_ms, deadline_ms) = (reader.u64()?, reader.u64()?);
        let extensions = if format == FORMAT_EXTENDED { reader.u8()? } else { 0 };
        let owner = reader.bytes()?;
        reader.end().map(|()| Self { id, ttl_ms, deadline_ms, owner, extensions })
    }
}

/// Returns the key whose owner is the home of a lease.
#[must_use]
pub fn home_key(id: u64) -> [u8; 8] {
    id.to_be_bytes()
}

pub(crate) fn lease_key(keyspace: u32, id: u64) -> RowKey {
    RowKey::new(RowKind::Lease, keyspace, &[&[TAG_LEASE][..], &home_key(id)].concat())
}

pub(super) fn deadline_key(keyspace: u32, deadline_ms: u64, id: u64) -> RowKey {
    let key = [&[TAG_DEADLINE][..], &deadline_ms.to_be_bytes(), &home_key(id)].concat();
    RowKey::new(RowKind::Lease, keyspace, &key)
}

/// Returns the numbers that follow the tag in a key of the lease kind.
pub(crate) fn numbers_of<const N: usize>(key: &RowKey) -> Result<[u64; N], DecodeError> {
    let (numbers, rest) = key.key().get(1..).unwrap_or_default().as_chunks();
    match <[[u8; 8]; N]>::try_from(numbers) {
        Ok(numbers) if rest.is_empty() => Ok(numbers.map(u64::from_be_bytes)),
        _ => Err(DecodeError::new("the key of a lease row", "it has a wrong length")),
    }
}

pub(crate) fn attachment_key(keyspace: u32, id: u64, key: &[u8]) -> RowKey {
    RowKey::new(RowKind::Attachment, keyspace, &[&id.to_be_bytes(), key].concat())
}

/// Returns the start and end of a lease's attachment rows.
pub(crate) fn attachment_bounds(id: u64) -> ([u8; 8], Vec<u8>) {
    (id.to_be_bytes(), id.checked_add(1).into_iter().flat_map(u64::to_be_bytes).collect())
}
