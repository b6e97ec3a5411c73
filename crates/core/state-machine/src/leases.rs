//! Leases, and the keys that are attached to them.
//!
//! A lease is stored in its *home*, the shard that owns [`home_key`]. Its keys can be in any shard
//! of the keyspace, each of which indexes its own. All reads may block on the disk.

mod hints;
mod row;

use bytes::Bytes;
use quorate_storage::RowKind;

use crate::codec::split_number;
use crate::error::ApplyError;
use crate::rows::RowView;

pub use hints::LeaseHints;
pub use row::{Lease, home_key, is_lease_row};
pub(crate) use row::{attachment_bounds, attachment_key, deadline_key, lease_key, numbers_of};

/// The most leases that one entry may name.
pub const LEASES_PER_ENTRY_MAX: usize = 16_384;

/// The response to a LeaseChange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseResponse {
    /// The result of each grant, in order.
    pub granted: Vec<LeaseResult>,
    /// The result of each renewal, in order.
    pub renewed: Vec<LeaseResult>,
    /// The result of each revocation, in order.
    pub revoked: Vec<LeaseResult>,
    /// The number of leases that ended because they were due.
    pub expired: usize,
    /// The number of keys that were deleted.
    pub deleted_keys: usize,
    /// The ended leases that still have keys in this shard, and need another entry.
    pub unfinished: Vec<u64>,
    /// Keys of those leases that an intent kept from being deleted.
    pub locked: Vec<Bytes>,
}

/// The result of a grant, renewal or revocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseResult {
    /// It took effect.
    Done {
        /// The lease's time to live.
        ttl_ms: u64,
    },
    /// The lease had ended, or never existed.
    Ended,
    /// The lease belongs to another principal, or the id of a grant is in use.
    Denied,
}

/// Returns a lease whose home is this shard, even if it is ending.
///
/// # Errors
/// A failed read, or a corrupt row.
pub fn get(rows: &impl RowView, keyspace: u32, id: u64) -> Result<Option<Lease>, ApplyError> {
    Ok(rows.row(&lease_key(keyspace, id))?.map(|row| Lease::decode(id, row)).transpose()?)
}

/// Returns the leases after `after_id` in id order, including those that are ending.
///
/// # Errors
/// A failed read, or a corrupt row.
pub fn list(
    rows: &impl RowView,
    keyspace: u32,
    after_id: u64,
    limit: usize,
) -> Result<Vec<Lease>, ApplyError> {
    let start = [lease_key(keyspace, after_id).key(), &[0]].concat();
    let mut leases = Vec::new();
    for row in rows.range(RowKind::Lease, keyspace, &start, &[row::TAG_DEADLINE], false).take(limit)
    {
        let (key, row) = row?;
        let [id] = numbers_of(&key)?;
        leases.push(Lease::decode(id, row)?);
    }
    Ok(leases)
}

/// Returns the first keys of a lease in this shard, in order.
///
/// # Errors
/// A failed read, or a corrupt row.
pub fn attached_keys(
    rows: &impl RowView,
    keyspace: u32,
    id: u64,
    limit: usize,
) -> Result<Vec<Bytes>, ApplyError> {
    let (start, end) = attachment_bounds(id);
    let attached = rows.range(RowKind::Attachment, keyspace, &start, &end, false).take(limit);
    attached.map(|row| Ok(Bytes::copy_from_slice(split_number(&row?.0)?.1))).collect()
}

/// Returns the leases after `after_id` that have keys in this shard, in id order.
///
/// # Errors
/// A failed read, or a corrupt row.
pub fn attached_leases(
    rows: &impl RowView,
    keyspace: u32,
    after_id: u64,
    limit: usize,
) -> Result<Vec<u64>, ApplyError> {
    /// The rows to read before skipping the other keys of a lease. A seek reads about as many.
    const ROWS_PER_SEEK: usize = 64;
    let mut ids: Vec<u64> = Vec::new();
    while ids.len() < limit
        && let Some(next) = ids.last().unwrap_or(&after_id).checked_add(1)
    {
        let known = ids.len();
        let attached = rows.range(RowKind::Attachment, keyspace, &next.to_be_bytes(), &[], false);
        for row in attached.take(ROWS_PER_SEEK) {
            let id = split_number(&row?.0)?.0;
            if ids.last() != Some(&id) {
                ids.push(id);
            }
        }
        if ids.len() == known {
            break;
        }
    }
    ids.truncate(limit);
    Ok(ids)
}
