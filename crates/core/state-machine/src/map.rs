//! Lookups in the cluster map: the shard that owns a key, and the nodes that host its replicas.
//!
//! The map is only a routing hint. Each shard checks ownership against its own state at apply.

use std::collections::BTreeMap;

use quorate_proto::map::voters;
use quorate_proto::span::locate;
use quorate_proto::v1::{ClusterMap, MapNode, MapReplica, MapShard};
use quorate_raft::{GroupId, NodeId, Replica, ReplicaId};

/// An indexed cluster map.
#[derive(Debug, PartialEq)]
pub struct Map {
    proto: ClusterMap,
    /// The position of each shard in [`ClusterMap::all_shards`], by id.
    positions: BTreeMap<u64, usize>,
}

impl Map {
    /// Wraps a valid map ([`crate::map_rules`]): its shards are in order of their ranges, which
    /// cover the hash space.
    #[must_use]
    pub fn new(proto: ClusterMap) -> Self {
        let positions = proto.all_shards().map(|shard| shard.id).zip(0..).collect();
        Self { proto, positions }
    }

    /// Returns the map as it is stored and sent.
    #[must_use]
    pub fn proto(&self) -> &ClusterMap {
        &self.proto
    }

    /// Returns the epoch; grows with every change.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.proto.epoch
    }

    /// Returns the highest feature level that all nodes support.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.proto.cluster_version
    }

    /// Returns the shard that owns `key` in the default keyspace.
    ///
    /// # Panics
    /// If the ranges do not cover the hash space, which the rules of a map exclude.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> &MapShard {
        match locate(&self.proto.shards, key) {
            Some(at) => &self.proto.shards[at],
            None => panic!("map epoch {}: a key has no shard", self.proto.epoch),
        }
    }

    /// Returns the shard with this id, in any keyspace.
    #[must_use]
    pub fn shard(&self, id: GroupId) -> Option<&MapShard> {
        let ClusterMap { shards, keyspace_shards, .. } = &self.proto;
        let at = *self.positions.get(&id.0)?;
        shards.get(at).or_else(|| keyspace_shards.get(at - shards.len()))
    }

    /// Returns the shards of the default keyspace in the order of their ranges.
    #[must_use]
    pub fn shards(&self) -> &[MapShard] {
        &self.proto.shards
    }

    /// Returns the preferred leader of a group, the first of its voters; group 0 is the meta group.
    #[must_use]
    pub fn preferred_leader(&self, group: GroupId) -> Option<Replica> {
        let replicas = match group {
            GroupId::META => &self.proto.meta_replicas,
            group => &self.shard(group)?.replicas,
        };
        voters_of(replicas).first().copied()
    }

    /// Returns the shards for which `node` creates a voter on its own. Skips shards in an unknown
    /// state, because this version cannot know how to initialize their replicas.
    pub fn assigned_to(&self, node: NodeId) -> impl Iterator<Item = &MapShard> {
        let assigned = move |shard: &&MapShard| shard.is_settled() && shard.has_voter_on(node.0);
        self.proto.all_shards().filter(assigned)
    }

    /// Returns the node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&MapNode> {
        self.proto.node(id.0)
    }
}

/// Returns the voters among `replicas`, with the preferred leader first.
#[must_use]
pub fn voters_of(replicas: &[MapReplica]) -> Vec<Replica> {
    let replica =
        |of: &MapReplica| Replica { id: ReplicaId(of.replica_id), node: NodeId(of.node_id) };
    voters(replicas).map(replica).collect()
}
