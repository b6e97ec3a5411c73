//! Converts a tree from row versions to tables, one range of keys in each checkpoint.

use std::collections::BTreeMap;

use super::delta::RowWrite;
use super::page::RowSpan;
use super::stored::StoredRows;
use crate::error::Result;
use crate::keys::RowKey;

/// The writes of a checkpoint, divided by the layout that they go to. Both lists are sorted.
#[derive(Debug)]
pub(super) struct DividedWrites {
    pub(super) to_tables: Vec<RowWrite>,
    pub(super) to_versions: Vec<RowWrite>,
    /// The new [`StoredRows::boundary`].
    pub(super) boundary: Option<RowKey>,
}

/// Divides sorted `writes`, after advancing the boundary over about `convert_bytes` of rows. Those
/// rows become writes to the tables.
pub(super) fn divide(
    stored: &StoredRows,
    mut writes: Vec<RowWrite>,
    convert_bytes: u64,
) -> Result<DividedWrites> {
    let mut rest = writes.split_off(writes.partition_point(|it| stored.is_in_tables(&it.key)));
    let mut boundary = stored.boundary.clone();
    if let Some(first) = boundary.take_if(|_| stored.can_convert()) {
        let mut rows = BTreeMap::new();
        let (mut span, mut bytes) = (Some(RowSpan::new(first, None)), 0);
        while let Some(next) = span.take().filter(|_| boundary.is_none()) {
            let page = stored.page(&next, false)?;
            span = page.rest;
            for (key, record) in page.rows {
                if bytes >= convert_bytes {
                    boundary = Some(key);
                    break;
                }
                let length = record.as_ref().map_or(0, |record| record.len());
                bytes += (size_of::<RowWrite>() + key.as_bytes().len() + length) as u64;
                rows.insert(key, record);
            }
        }
        let is_converted = |it: &RowWrite| boundary.as_ref().is_none_or(|end| it.key < *end);
        let converted = rest.partition_point(is_converted);
        rows.extend(rest.drain(..converted).map(|write| (write.key, write.record)));
        // The tables have none of these rows yet.
        let live = rows.into_iter().filter(|(_, record)| record.is_some());
        writes.extend(live.map(|(key, record)| RowWrite { key, record, replaces: None }));
    }
    Ok(DividedWrites { to_tables: writes, to_versions: rest, boundary })
}
