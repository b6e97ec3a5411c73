//! Groups the replicas of a directory by keyspace.

use quorate_proto::v1::ClusterMap;
use serde::Serialize;

use super::report::Group;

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
}

/// Lists the keyspaces of the stored map, which also knows the replicas whose header is damaged.
pub(super) fn list(map: &ClusterMap, groups: &[Group]) -> Vec<Keyspace> {
    let mut keyspaces: Vec<_> = map
        .all_keyspaces()
        .map(|keyspace| Keyspace {
            id: keyspace.id,
            name: keyspace.name.clone(),
            partitioner: keyspace.partitioner().name(),
            crdt_type: keyspace.is_crdt().then(|| keyspace.crdt_type().name()),
            shards: Vec::new(),
            read_replicas: Vec::new(),
        })
        .collect();
    for group in groups {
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
