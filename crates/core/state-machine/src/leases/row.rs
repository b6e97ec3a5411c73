//! The stored form of leases. The rows are in the shard's keyspace.
//!
//! | row | kind | key, with big-endian numbers |
//! |---|---|---|
//! | lease | 4 | 0 ‖ id (8) |
//! | its deadline | 4 | 1 ‖ deadline (8) ‖ id (8) |
//! | attachment | 12 | id (8) ‖ user key |
//!
//! The deadline row is for the leaders of earlier releases, which find overdue leases by it. Only
//! the first row has a value:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format: 3 without a deadline row, else 2 with extensions, else 1 |
//! | 8, 8 | time to live and deadline, in milliseconds |
//! | 1 | the number of extensions, except in format 1 |
//! | var, n | the owner's tag |

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind};

use crate::codec::{RowReader, put_bytes};
use crate::error::{ApplyError, DecodeError};
use crate::rows::RowTransaction;

const FORMAT: u8 = 1;
const FORMAT_EXTENDED: u8 = 2;
const FORMAT_UNINDEXED: u8 = 3;
const TAG_LEASE: u8 = 0;
pub(super) const TAG_DEADLINE: u8 = 1;

/// The size of a lease's value in formats 2 and 3, without the bytes of the owner's tag.
const FIXED_BYTES: usize = 19;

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
    /// Whether it has a deadline row.
    pub is_indexed: bool,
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

    /// Writes the rows of a lease that has no deadline row.
    pub(crate) fn store(
        &self,
        keyspace: u32,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let format = match (self.is_indexed, self.extensions) {
            (false, _) => FORMAT_UNINDEXED,
            (true, 0) => FORMAT,
            (true, _) => FORMAT_EXTENDED,
        };
        let mut row = Vec::with_capacity(FIXED_BYTES + self.owner.len());
        row.push(format);
        row.extend_from_slice(&self.ttl_ms.to_le_bytes());
        row.extend_from_slice(&self.deadline_ms.to_le_bytes());
        row.extend((format != FORMAT).then_some(self.extensions));
        put_bytes(&mut row, &self.owner);
        rows.put(&lease_key(keyspace, self.id), row)?;
        if self.is_indexed {
            rows.insert_new(&deadline_key(keyspace, self.deadline_ms, self.id), &[])?;
        }
        Ok(())
    }

    /// Removes the rows of a stored lease.
    pub(crate) fn remove(
        &self,
        keyspace: u32,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        self.remove_deadline_row(keyspace, rows);
        Ok(rows.delete(&lease_key(keyspace, self.id))?)
    }

    /// Removes the deadline row of a stored lease, if it has one.
    pub(crate) fn remove_deadline_row(&self, keyspace: u32, rows: &mut impl RowTransaction) {
        if self.is_indexed {
            rows.delete_known(&deadline_key(keyspace, self.deadline_ms, self.id), Bytes::new());
        }
    }

    pub(crate) fn decode(id: u64, row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "a lease row");
        let format = reader.u8()?;
        if !(FORMAT..=FORMAT_UNINDEXED).contains(&format) {
            return Err(reader.damaged("its format is not 1, 2 or 3"));
        }
        let (ttl_ms, deadline_ms) = (reader.u64()?, reader.u64()?);
        let extensions = if format == FORMAT { 0 } else { reader.u8()? };
        let (owner, is_indexed) = (reader.bytes()?, format != FORMAT_UNINDEXED);
        reader.end().map(|()| Self { id, ttl_ms, deadline_ms, owner, extensions, is_indexed })
    }
}

/// Returns the key whose owner is the home of a lease.
#[must_use]
pub fn home_key(id: u64) -> [u8; 8] {
    id.to_be_bytes()
}

pub(crate) fn lease_key(keyspace: u32, id: u64) -> RowKey {
    let mut key = [TAG_LEASE; 9];
    key[1..].copy_from_slice(&home_key(id));
    RowKey::new(RowKind::Lease, keyspace, &key)
}

/// Returns whether a row of the lease kind is a lease, and not its deadline.
#[must_use]
pub fn is_lease_row(key: &RowKey) -> bool {
    key.key().first() == Some(&TAG_LEASE)
}

pub(crate) fn deadline_key(keyspace: u32, deadline_ms: u64, id: u64) -> RowKey {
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
