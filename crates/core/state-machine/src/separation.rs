//! Finds the large values that are still in their records, so that Ticks can move them to
//! [value rows](crate::value).
//!
//! The meta row `separated`, whose value is the format byte 1, spares later leaders the search. The
//! children of a split or merge do not inherit it.

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind};

use crate::error::ApplyError;
use crate::record::StoredRecord;
use crate::rows::{RowTransaction, RowView};
use crate::value::INLINE_BYTES_MAX;

const FORMAT: u8 = 1;
/// The rows and bytes after which a page ends. They also bound the Tick for its keys.
const PAGE_ROWS: usize = 1_024;
const PAGE_BYTES: usize = 2 << 20;

/// The result of searching consecutive user rows.
#[derive(Debug, Default)]
pub struct InlinePage {
    /// The keys with a large value in their record.
    pub keys: Vec<Bytes>,
    /// Where the next page starts, if there is one.
    pub next: Option<Bytes>,
}

/// Searches the user rows from `start` on. Finds nothing in a shard that is marked as separated.
///
/// # Errors
/// A failed read, or a corrupt row.
pub fn find_inline(
    rows: &impl RowView,
    keyspace: u32,
    start: &[u8],
) -> Result<InlinePage, ApplyError> {
    let (mut page, mut bytes) = (InlinePage::default(), 0);
    if rows.row(&marker_key())?.is_some() {
        return Ok(page);
    }
    for (visited, row) in rows.range(RowKind::User, keyspace, start, b"", false).enumerate() {
        let (key, row) = row?;
        if visited == PAGE_ROWS || bytes >= PAGE_BYTES {
            page.next = Some(Bytes::copy_from_slice(key.key()));
            break;
        }
        bytes += key.key().len() + row.len();
        if StoredRecord::decode(row)?.value.inline().len() > INLINE_BYTES_MAX {
            page.keys.push(Bytes::copy_from_slice(key.key()));
        }
    }
    Ok(page)
}

pub(crate) fn mark_separated(rows: &mut impl RowTransaction) -> Result<(), ApplyError> {
    Ok(rows.put(&marker_key(), vec![FORMAT])?)
}

fn marker_key() -> RowKey {
    RowKey::new(RowKind::Meta, 0, b"separated")
}
