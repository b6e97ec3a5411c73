//! Groups the replicas of a directory by keyspace.

use quorate_proto::v1::{ClusterMap, MapShard};
use serde::Serialize;

use super::report::Report;

/// A keyspace and its replicas in the directory. Field names are part of the stable JSON output.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Keyspace {
    /// The id; 0 is the default keyspace.
    pub id: u32,
    /// The name.
    pub name: String,
    /// `hash`, `range`, `list` or `round-robin`.
    pub partitioner: &'static str,
    /// The type of a CRDT keyspace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crdt_type: Option<&'static str>,
    /// The shards that have a replica here.
    pub shards: Vec<u64>,
    /// Those of `shards` whose replica is a read replica.
    pub read_replicas: Vec<u64>,
    /// The shards of which a recovery has kept a copy here, according to the map.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_copies: Vec<u64>,
}

/// Lists the keyspaces of the stored map, which also knows the replicas whose header is damaged.
pub(super) fn list(map: &ClusterMap, report: &Report) -> Vec<Keyspace> {
    let is_kept = |shard: &&MapShard| shard.kept.iter().any(|it| it.node_id == report.node_id);
    let mut keyspaces: Vec<_> = map
        .all_keyspaces()
        .map(|keyspace| Keyspace {
            id: keyspace.id,
            name: keyspace.name.clone(),
            partitioner: keyspace.partitioner().name(),
            crdt_type: keyspace.is_crdt().then(|| keyspace.crdt_type().name()),
            shards: Vec::new(),
            read_replicas: Vec::new(),
            kept_copies: map
                .shards_in(keyspace.id)
                .iter()
                .filter(is_kept)
                .map(|it| it.id)
                .collect(),
        })
        .collect();
    for group in &report.groups {
        if let Some(shard) = map.shard(group.shard)
            && let Some(keyspace) = keyspaces.iter_mut().find(|it| it.id == shard.keyspace)
        {
            keyspace.shards.push(shard.id);
            if shard.replicas.iter().any(|it| it.reader && Some(it.replica_id) == group.replica_id)
            {
                keyspace.read_replicas.push(shard.id);
            }
        }
    }
    keyspaces
}
