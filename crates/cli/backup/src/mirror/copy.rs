//! Copies a keyspace in chunks, by comparing both sides and writing only the differences.
//!
//! A chunk is read after one window has been applied and is written before the next. Nothing is
//! read ahead, because a row could then overwrite a later change.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::api::{ImportRow, ReadLevel, ScanRow};

use crate::transfer::{Cluster, Result};

/// The size of a page. It bounds how long a copy delays the windows of all keyspaces.
const PAGE_BYTES: usize = 4 << 20;

/// Approximates the memory, and the change history, that a row takes beyond its key and value.
const ROW_OVERHEAD: usize = 128;

pub(crate) fn row_bytes(row: &ScanRow) -> usize {
    row.key.len() + row.value.len() + ROW_OVERHEAD
}

fn to_import(row: ScanRow, with_attributes: bool) -> ImportRow {
    let ScanRow { key, value, expires_at_ms, lease_id, create_revision, overwrites, .. } = row;
    let plain = ImportRow { key, value, expires_at_ms, ..ImportRow::default() };
    match lease_id {
        _ if with_attributes => ImportRow {
            lease_id,
            create_revision,
            overwrites,
            takeover_revision: row.takeover_revision,
            ..plain
        },
        0 => plain,
        _ => ImportRow { key: plain.key, deleted: true, ..ImportRow::default() },
    }
}

/// The new states of keys.
#[derive(Debug, Default)]
pub(crate) struct Writes(BTreeMap<Bytes, ImportRow>);

impl Writes {
    /// Stores a row. Without attributes, a key with a lease is deleted instead.
    pub fn put(&mut self, row: ScanRow, with_attributes: bool) {
        self.0.insert(row.key.clone(), to_import(row, with_attributes));
    }

    pub fn delete(&mut self, key: Bytes) {
        self.0.insert(key.clone(), ImportRow { key, deleted: true, ..ImportRow::default() });
    }

    pub fn into_rows(self) -> Vec<ImportRow> {
        self.0.into_values().collect()
    }
}

/// Consecutive rows of one side.
pub(crate) struct Page {
    rows: Vec<ScanRow>,
    /// The last key, unless the page reaches the end of the keyspace.
    end: Option<Bytes>,
}

impl Page {
    /// Reads the rows whose keys are above `after`.
    pub async fn read(cluster: &Cluster, keyspace: &str, after: &Bytes) -> Result<Page> {
        let read = || async move {
            let scan = cluster.client().scan().keyspace(keyspace).level(ReadLevel::Linearizable);
            let mut scan = scan.start(after.clone()).rows();
            let (mut page, mut bytes) = (Page { rows: Vec::new(), end: None }, 0);
            while page.end.is_none()
                && let Some(row) = scan.next().await?
            {
                if row.key != after {
                    bytes += row_bytes(&row);
                    page.end = (bytes >= PAGE_BYTES).then(|| row.key.clone());
                    page.rows.push(row);
                }
            }
            Ok(page)
        };
        cluster.retry(read).await
    }
}

/// The differences in the range that two pages have in common.
#[derive(Default)]
pub(crate) struct Chunk {
    pub writes: Writes,
    /// The number of the source's keys.
    pub keys: u64,
    /// Those of them that are omitted because of their lease.
    pub leased: Vec<Bytes>,
    /// The last key, unless the copy is complete.
    pub end: Option<Bytes>,
}

impl Chunk {
    pub fn compare(source: Page, standby: Page, with_attributes: bool) -> Chunk {
        let end = source.end.into_iter().chain(standby.end).min();
        let is_covered = |row: &ScanRow| end.as_ref().is_none_or(|end| row.key <= end);
        let standby = standby.rows.into_iter().take_while(is_covered);
        let mut surplus = BTreeMap::from_iter(standby.map(|row| (row.key.clone(), row)));
        let mut chunk = Chunk::default();
        for row in source.rows.into_iter().take_while(is_covered) {
            chunk.keys += 1;
            if row.lease_id != 0 && !with_attributes {
                chunk.leased.push(row.key);
            } else if surplus.remove(&row.key).is_none_or(|old| {
                to_import(old, with_attributes) != to_import(row.clone(), with_attributes)
            }) {
                chunk.writes.put(row, with_attributes);
            }
        }
        surplus.into_keys().for_each(|key| chunk.writes.delete(key));
        Chunk { end, ..chunk }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &str, is_last: bool) -> Page {
        let row = |key| ScanRow { key: vec![key].into(), ..ScanRow::default() };
        let rows = Vec::from_iter(keys.bytes().map(row));
        Page { end: rows.last().filter(|_| !is_last).map(|row| row.key.clone()), rows }
    }

    fn show(writes: Writes) -> String {
        let rows = writes.into_rows().into_iter();
        rows.flat_map(|row| [if row.deleted { '-' } else { '+' }, row.key[0].into()]).collect()
    }

    #[test]
    fn only_differences_are_written() {
        let (mut source, mut standby) = (page("abcdefg", true), page("abcdeh", true));
        source.rows[0].revision = 7;
        source.rows[1].value = "new".into();
        source.rows[2].expires_at_ms = 1;
        standby.rows[3].lease_id = 1;
        source.rows[4].lease_id = 1;
        source.rows[5].lease_id = 1;
        let chunk = Chunk::compare(source, standby, false);
        assert_eq!(show(chunk.writes), "+b+c+d-e+g-h");
        assert_eq!(chunk.leased, ["e", "f"]);
        assert_eq!(chunk.end, None);
    }

    #[test]
    fn every_attribute_but_the_revision_is_compared() {
        let (mut source, mut standby) = (page("abcde", true), page("abcde", true));
        source.rows[0].revision = 7;
        source.rows[1].create_revision = 7;
        source.rows[2].overwrites = 1;
        source.rows[3].lease_id = 1;
        (source.rows[4].lease_id, standby.rows[4].lease_id) = (1, 1);
        assert_eq!(show(Chunk::compare(source, standby, true).writes), "+b+c+d");
    }

    #[test]
    fn a_chunk_ends_with_the_shorter_page() {
        for (source, standby, writes) in [
            (page("ac", false), page("bz", true), "+a-b+c"),
            (page("az", false), page("bc", false), "+a-b-c"),
            (page("", true), page("c", false), "-c"),
        ] {
            let chunk = Chunk::compare(source, standby, false);
            assert_eq!((show(chunk.writes), chunk.end), (writes.to_owned(), Some("c".into())));
        }
    }
}
