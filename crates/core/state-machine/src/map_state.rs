//! Storage of the cluster map in the rows of the meta group.
//!
//! The rows have kind `Meta` and keyspace 0. Each value is the format byte 1 and a protobuf
//! message:
//!
//! | key | message |
//! |---|---|
//! | `h` | the `ClusterMap` without its keyspaces, moves, nodes and shards |
//! | `k` ‖ keyspace id, u64 big-endian | a `MapKeyspace` |
//! | `m` ‖ shard id, u64 big-endian | a `MapMove` |
//! | `n` ‖ node id, u64 big-endian | a `MapNode` |
//! | `s` ‖ shard id, u64 big-endian | a `MapShard` of any keyspace |
//!
//! A change writes only the rows that differ. Loading sorts nodes by id and shards by range, as a
//! valid map requires.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use prost::Message;
use quorate_proto::{
    keyspace::DEFAULT_KEYSPACE_ID,
    raft::v1::ChangeMap,
    v1::{ClusterMap, MapKeyspace, MapMove, MapNode, MapShard},
};
use quorate_storage::{RowKey, RowKind, StorageError};

use super::{
    error::{ApplyError, DecodeError},
    map_rules,
    response::{CommandResponse, Rejection},
    rows::RowTransaction,
};

const FORMAT: u8 = 1;
const HEADER: &[u8] = b"h";
const KEYSPACE: u8 = b'k';
const MOVE: u8 = b'm';
const NODE: u8 = b'n';
const SHARD: u8 = b's';

/// The meta group's in-memory copy of the map.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MapState {
    map: Option<Arc<ClusterMap>>,
}

impl MapState {
    /// Loads the map from these rows.
    pub fn load(
        rows: impl IntoIterator<Item = Result<(RowKey, Bytes), StorageError>>,
    ) -> Result<Self, ApplyError> {
        let (mut header, mut nodes, mut shards) = (None, Vec::new(), Vec::new());
        let (mut keyspaces, mut moves) = (Vec::new(), Vec::new());
        for row in rows {
            let (key, row) = row?;
            match key.key() {
                HEADER => header = Some(decode::<ClusterMap>(&row)?),
                [KEYSPACE, ..] => keyspaces.push(decode::<MapKeyspace>(&row)?),
                [MOVE, ..] => moves.push(decode::<MapMove>(&row)?),
                [NODE, ..] => nodes.push(decode::<MapNode>(&row)?),
                [SHARD, ..] => shards.push(decode::<MapShard>(&row)?),
                other => {
                    let key = other.escape_ascii();
                    return Err(damaged(format!("its row {key} is of an unknown kind")).into());
                }
            }
        }
        let Some(mut map) = header else {
            if nodes.is_empty() && shards.is_empty() {
                return Ok(Self::default());
            }
            return Err(damaged("its first row is missing").into());
        };
        nodes.sort_by_key(|node| node.id);
        keyspaces.sort_by_key(|keyspace| keyspace.id);
        shards.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        moves.sort_by_key(|it| it.shard);
        (map.nodes, map.keyspaces, map.moves) = (nodes, keyspaces, moves);
        (map.shards, map.keyspace_shards) =
            shards.into_iter().partition(|shard| shard.keyspace == DEFAULT_KEYSPACE_ID);
        map_rules::check(&map).map_err(|broken| damaged(broken.to_string()))?;
        Ok(Self { map: Some(Arc::new(map)) })
    }

    /// Returns the map; `None` before the first one was committed.
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        self.map.as_ref()
    }

    fn epoch(&self) -> u64 {
        self.map.as_ref().map_or(0, |map| map.epoch)
    }

    /// Applies a change if the expected epoch matches and the new map is valid.
    pub fn change(
        &mut self,
        change: ChangeMap,
        rows: &mut impl RowTransaction,
    ) -> Result<CommandResponse, ApplyError> {
        if change.expected_epoch != self.epoch() {
            return Ok(CommandResponse::MapConflict { epoch: self.epoch() });
        }
        let (old, is_whole) = (self.map.as_deref(), change.changes.is_empty());
        let map =
            if is_whole { change.map } else { old.and_then(|old| old.changed_by(change.changes)) };
        let Some(map) = map else {
            return Ok(CommandResponse::Rejected(Rejection::Malformed {
                detail: "it has no map".to_owned(),
            }));
        };
        let checked = match old {
            Some(old) if !is_whole => map_rules::check_incremental(old, &map),
            _ => map_rules::check_change(old, &map),
        };
        if let Err(broken) = checked {
            return Ok(CommandResponse::Rejected(Rejection::BadMap { detail: broken.to_string() }));
        }
        let epoch = map.epoch;
        self.write(map, rows)?;
        Ok(CommandResponse::MapChanged { epoch })
    }

    fn write(&mut self, map: ClusterMap, rows: &mut impl RowTransaction) -> Result<(), ApplyError> {
        let mut before = self.map.as_deref().map(rows_of_map).unwrap_or_default();
        for (key, row) in rows_of_map(&map) {
            if before.remove(&key).as_ref() != Some(&row) {
                rows.put(&key, row.into())?;
            }
        }
        for key in before.into_keys() {
            rows.delete(&key)?;
        }
        self.map = Some(Arc::new(map));
        Ok(())
    }
}

/// Encodes a map as rows of the meta group.
#[must_use]
pub fn rows_of_map(map: &ClusterMap) -> BTreeMap<RowKey, Bytes> {
    let numbered = |kind: u8, id: u64| {
        let mut key = [kind; 9];
        key[1..].copy_from_slice(&id.to_be_bytes());
        RowKey::new(RowKind::Meta, 0, &key)
    };
    // Destructured field by field, so that a field added to the map cannot be forgotten here.
    let ClusterMap {
        cluster_id,
        cluster_name,
        history,
        epoch,
        nodes,
        shards,
        meta_replicas,
        next_replica_id,
        next_shard_id,
        cluster_version,
        replicas_wanted,
        lineage,
        moves,
        policy,
        events,
        reshardings,
        keyspaces,
        keyspace_shards,
        next_keyspace_id,
        partial,
    } = map;
    let header = ClusterMap {
        cluster_id: cluster_id.clone(),
        cluster_name: cluster_name.clone(),
        history: history.clone(),
        epoch: *epoch,
        nodes: Vec::new(),
        shards: Vec::new(),
        meta_replicas: meta_replicas.clone(),
        next_replica_id: *next_replica_id,
        next_shard_id: *next_shard_id,
        cluster_version: *cluster_version,
        replicas_wanted: *replicas_wanted,
        lineage: lineage.clone(),
        moves: Vec::new(),
        policy: policy.clone(),
        events: events.clone(),
        reshardings: reshardings.clone(),
        keyspaces: Vec::new(),
        keyspace_shards: Vec::new(),
        next_keyspace_id: *next_keyspace_id,
        partial: *partial,
    };
    let mut rows = BTreeMap::from([(RowKey::new(RowKind::Meta, 0, HEADER), encode(&header))]);
    rows.extend(nodes.iter().map(|node| (numbered(NODE, node.id), encode(node))));
    rows.extend(keyspaces.iter().map(|it| (numbered(KEYSPACE, it.id.into()), encode(it))));
    rows.extend(
        shards.iter().chain(keyspace_shards).map(|it| (numbered(SHARD, it.id), encode(it))),
    );
    rows.extend(moves.iter().map(|it| (numbered(MOVE, it.shard), encode(it))));
    rows
}

fn encode(message: &impl Message) -> Bytes {
    let mut out = Vec::with_capacity(1 + message.encoded_len());
    out.push(FORMAT);
    out.extend_from_slice(&message.encode_to_vec());
    Bytes::from(out)
}

fn decode<M: Message + Default>(row: &Bytes) -> Result<M, DecodeError> {
    match row.split_first() {
        Some((&FORMAT, _)) => M::decode(row.slice(1..)).map_err(|error| damaged(error.to_string())),
        _ => Err(damaged("a row's format is not 1")),
    }
}

fn damaged(detail: impl Into<String>) -> DecodeError {
    DecodeError::new("the cluster map", detail)
}
