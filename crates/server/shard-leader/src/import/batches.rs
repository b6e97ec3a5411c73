//! Divides imported rows into log entries.

use std::collections::BTreeMap;

use prost::Message;
use quorate_proto::raft::v1::{ImportBatch, ImportShardRequest};
use quorate_proto::v1::{ClusterMap, Failure};
use quorate_router::keyspace::owner;
use quorate_state_machine::leases::home_key;

/// The most rows in an entry. Shards share the apply threads, so a long entry delays others.
const ENTRY_ROWS_MAX: usize = 2_048;

/// The most bytes in an entry of several rows.
pub(super) const ENTRY_BYTES_MAX: usize = 256 << 10;

/// Returns one call for each entry. The rows of an entry keep their order.
pub(super) fn split(
    map: &ClusterMap,
    keyspace: u32,
    all: &ImportBatch,
) -> Result<Vec<ImportShardRequest>, Failure> {
    let call = |shard, rows, crdt_rows, leases| ImportShardRequest {
        shard,
        batch: Some(ImportBatch { rows, crdt_rows, leases, ..*all }),
    };
    let shard_of = |key: &[u8]| owner(map, keyspace, key).map(|shard| shard.id);
    let plain = group(&all.rows, |row| shard_of(&row.key))?.into_iter();
    let crdt = group(&all.crdt_rows, |row| shard_of(&row.key))?.into_iter();
    let leases = group(&all.leases, |row| shard_of(&home_key(row.id)))?.into_iter();
    let plain = plain.map(|(shard, rows)| call(shard, rows, Vec::new(), Vec::new()));
    let crdt = crdt.map(|(shard, rows)| call(shard, Vec::new(), rows, Vec::new()));
    let leases = leases.map(|(shard, rows)| call(shard, Vec::new(), Vec::new(), rows));
    Ok(plain.chain(crdt).chain(leases).collect())
}

fn group<T: Message + Clone>(
    rows: &[T],
    shard_of: impl Fn(&T) -> Result<u64, Failure>,
) -> Result<Vec<(u64, Vec<T>)>, Failure> {
    let (mut entries, mut open) = (Vec::new(), BTreeMap::<u64, (Vec<T>, usize)>::new());
    for row in rows {
        let (shard, row_bytes) = (shard_of(row)?, row.encoded_len());
        let (rows, bytes) = open.entry(shard).or_default();
        if rows.len() == ENTRY_ROWS_MAX || !rows.is_empty() && *bytes + row_bytes > ENTRY_BYTES_MAX
        {
            entries.push((shard, std::mem::take(rows)));
            *bytes = 0;
        }
        rows.push(row.clone());
        *bytes += row_bytes;
    }
    entries.extend(open.into_iter().map(|(shard, (rows, _))| (shard, rows)));
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::ImportRow;

    use super::*;

    #[test]
    fn an_entry_has_one_shard_and_limited_rows_and_bytes() {
        let row = |shard: u8, bytes| ImportRow {
            key: vec![shard].into(),
            value: vec![0; bytes].into(),
            ..ImportRow::default()
        };
        let mut rows = vec![row(1, 0); ENTRY_ROWS_MAX + 1];
        rows.extend([row(2, 2 * ENTRY_BYTES_MAX), row(2, 1), row(1, 1), row(2, 1)]);
        let entries = group(&rows, |row| Ok(row.key[0].into())).unwrap();
        let sizes: Vec<_> = entries.iter().map(|(shard, rows)| (*shard, rows.len())).collect();
        assert_eq!(sizes, [(1, ENTRY_ROWS_MAX), (2, 1), (1, 2), (2, 2)]);
    }
}
