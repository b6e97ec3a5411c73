//! Queries on the cluster map.
//!
//! The map may come from a newer version. Unknown fields are ignored, unknown enum values are
//! preserved, and routing depends only on the spans of the shards.

mod changes;
mod runs;

pub use changes::CHANGES_KNOWN;

use crate::keyspace::DEFAULT_KEYSPACE_ID;
use crate::v1::{
    ClusterMap, MapMove, MapNode, MapNodeState, MapReplica, MapReplicaRole, MapResharding,
    MapShard, MapShardState,
};

impl ClusterMap {
    /// The node with this id.
    #[must_use]
    pub fn node(&self, id: u64) -> Option<&MapNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns whether the node with this id is in maintenance.
    #[must_use]
    pub fn is_in_maintenance(&self, id: u64) -> bool {
        self.node(id).is_some_and(MapNode::is_in_maintenance)
    }

    /// Returns the shards of all keyspaces, without standby shards.
    pub fn all_shards(&self) -> impl Iterator<Item = &MapShard> + Clone {
        self.shards.iter().chain(&self.keyspace_shards)
    }

    /// Like [`Self::all_shards`], for changing their replicas or state.
    pub fn all_shards_mut(&mut self) -> impl Iterator<Item = &mut MapShard> {
        self.shards.iter_mut().chain(&mut self.keyspace_shards)
    }

    /// Returns the shards of one keyspace, sorted by span.
    #[must_use]
    pub fn shards_in(&self, keyspace: u32) -> &[MapShard] {
        if keyspace == DEFAULT_KEYSPACE_ID {
            return &self.shards;
        }
        let start = self.keyspace_shards.partition_point(|shard| shard.keyspace < keyspace);
        let end = self.keyspace_shards.partition_point(|shard| shard.keyspace <= keyspace);
        self.keyspace_shards.get(start..end).unwrap_or_default()
    }

    /// Returns the shards of a keyspace that have yet to be renewed to reach its `min_revision`.
    pub fn shards_below_min_revision(&self, keyspace: u32) -> impl Iterator<Item = &MapShard> {
        let plain = self.keyspace(keyspace).filter(|it| it.crdt_type == 0);
        let wanted = plain.map_or(0, |it| it.min_revision);
        self.shards_in(keyspace).iter().filter(move |shard| shard.min_revision < wanted)
    }

    /// Adds a shard at its position, replacing any shard with the same id.
    pub fn put_shard(&mut self, shard: MapShard) {
        self.remove_shard(shard.id);
        let shards = match shard.keyspace {
            DEFAULT_KEYSPACE_ID => &mut self.shards,
            _ => &mut self.keyspace_shards,
        };
        let position = shards.partition_point(|other| other.sort_key() <= shard.sort_key());
        shards.insert(position, shard);
    }

    /// Removes a shard from its keyspace.
    pub fn remove_shard(&mut self, id: u64) {
        self.shards.retain(|shard| shard.id != id);
        self.keyspace_shards.retain(|shard| shard.id != id);
    }

    /// Returns each group's id and replicas, starting with the meta group.
    pub fn groups(&self) -> impl Iterator<Item = (u64, &[MapReplica])> {
        let shards = self.all_shards().map(|shard| (shard.id, &shard.replicas[..]));
        std::iter::once((0, &self.meta_replicas[..])).chain(shards)
    }

    /// Returns the shards in a split or merge that do not yet, or no longer, own a range.
    pub fn standby(&self) -> impl Iterator<Item = &MapShard> {
        self.reshardings.iter().flat_map(|it| &it.standby)
    }

    /// Looks up a shard by id, including standby shards.
    #[must_use]
    pub fn shard(&self, id: u64) -> Option<&MapShard> {
        self.all_shards().chain(self.standby()).find(|shard| shard.id == id)
    }

    /// The split or merge of which a shard is a parent or a child.
    #[must_use]
    pub fn resharding_of(&self, shard: u64) -> Option<&MapResharding> {
        self.reshardings.iter().find(|it| it.shards().any(|id| id == shard))
    }

    /// Returns the shards that replaced `shard`.
    #[must_use]
    pub fn children_of(&self, shard: u64) -> Vec<u64> {
        let lines = self
            .lineage
            .iter()
            .filter(|it| shard != 0 && [it.parent, it.second_parent].contains(&shard));
        lines.map(|line| line.child).collect()
    }

    /// Returns the replicas of a group, or an empty slice if the group does not exist.
    #[must_use]
    pub fn replicas_of(&self, group: u64) -> &[MapReplica] {
        match group {
            0 => &self.meta_replicas,
            id => self.shard(id).map_or(&[], |shard| &shard.replicas),
        }
    }

    /// One replica of a group.
    #[must_use]
    pub fn replica(&self, group: u64, id: u64) -> Option<&MapReplica> {
        self.replicas_of(group).iter().find(|replica| replica.replica_id == id)
    }

    /// Returns whether a replica has been permanently removed. Ids are assigned in order and never
    /// reused, so an assigned id that is missing from the map acts as a tombstone.
    #[must_use]
    pub fn is_tombstoned(&self, group: u64, replica: u64) -> bool {
        replica < self.next_replica_id && self.replica(group, replica).is_none()
    }

    /// Returns whether a tombstoned replica's state must be kept for a later recovery.
    #[must_use]
    pub fn keeps_copy(&self, replica: u64) -> bool {
        self.all_shards().flat_map(|shard| &shard.kept).any(|copy| copy.replica_id == replica)
    }

    /// Alias of [`Self::is_tombstoned`].
    #[deprecated(note = "renamed to `is_tombstoned`")]
    #[must_use]
    pub fn has_buried(&self, group: u64, replica: u64) -> bool {
        self.is_tombstoned(group, replica)
    }

    /// Returns the names and values of the settings that override those of the nodes.
    pub fn stored_settings(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.policy.iter().flat_map(|policy| &policy.settings);
        all.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns the move in progress for a group.
    #[must_use]
    pub fn move_of(&self, group: u64) -> Option<&MapMove> {
        self.moves.iter().find(|it| it.shard == group)
    }
}

impl MapResharding {
    /// Returns the id of the first child, which identifies the split or merge.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.children.first().copied().unwrap_or(0)
    }

    /// Returns the ids of the parents and children.
    pub fn shards(&self) -> impl Iterator<Item = u64> {
        self.parents.iter().chain(&self.children).copied()
    }

    /// Returns whether the children have been assigned replicas. After that, none of the shards
    /// involved is moved.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.standby.iter().all(|shard| !shard.replicas.is_empty())
    }

    /// Whether the children own the range.
    #[must_use]
    pub fn has_switched(&self) -> bool {
        self.standby.iter().all(|shard| self.parents.contains(&shard.id))
    }
}

impl MapNode {
    /// Returns whether the node has no data directory: it is removed or awaits a replacement.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self.state(), MapNodeState::Removed | MapNodeState::Vacant)
    }

    /// Returns whether the node is an active member. False for unknown states.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state == MapNodeState::Unspecified as i32
    }

    /// Returns whether the node is in maintenance, and so may be stopped at any time.
    #[must_use]
    pub fn is_in_maintenance(&self) -> bool {
        self.maintenance_until_ms != 0
    }
}

impl MapShard {
    /// Returns the key by which the map sorts its shards.
    #[must_use]
    pub fn sort_key(&self) -> (u32, &[u8], u64) {
        (self.keyspace, &self.start, self.first)
    }

    /// Returns whether no creation, split or merge is in progress. False for unknown states.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.state == MapShardState::Unspecified as i32
    }

    /// Returns whether the shard's first replicas are still being created.
    #[must_use]
    pub fn is_creating(&self) -> bool {
        self.state() == MapShardState::Creating
    }

    /// Returns whether a survivor has yet to take over the shard.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.state() == MapShardState::Recovering
    }

    /// Returns whether the shard has a voter on `node_id`.
    #[must_use]
    pub fn has_voter_on(&self, node_id: u64) -> bool {
        voters(&self.replicas).any(|replica| replica.node_id == node_id)
    }
}

impl MapReplica {
    /// Returns whether the replica's data directory was abandoned.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.role() == MapReplicaRole::Lost
    }

    /// Returns whether the replica is a voter. False for unknown roles.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.role == MapReplicaRole::Unspecified as i32
    }
}

/// The voters among the replicas of a group; the first one is its preferred leader.
pub fn voters(replicas: &[MapReplica]) -> impl Iterator<Item = &MapReplica> {
    replicas.iter().filter(|replica| replica.is_voter())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;

    use super::*;
    use crate::hash::key_hash;
    use crate::v1::ClusterMap;

    /// Uses a map with two shards, a learner, unknown enum values and an unknown field.
    #[test]
    fn a_newer_map_is_read_and_routes_by_its_ranges() {
        let replica = |role| MapReplica { replica_id: 4, node_id: 2, role, ..Default::default() };
        let half = u64::MAX / 2;
        let learner = replica(MapReplicaRole::Learner as i32);
        let lower = MapShard {
            id: 1,
            last: half,
            state: 77,
            replicas: vec![learner, replica(99), MapReplica { node_id: 3, ..replica(0) }],
            ..MapShard::default()
        };
        let upper = MapShard { id: 2, first: half + 1, last: u64::MAX, ..MapShard::default() };
        let nodes = vec![MapNode { id: 2, state: 55, ..MapNode::default() }];
        let map = ClusterMap { nodes, shards: vec![lower, upper], ..ClusterMap::default() };
        let mut bytes = map.encode_to_vec();
        // Field 100, a varint.
        bytes.extend_from_slice(&[0xa0, 0x06, 0x01]);

        let read = ClusterMap::decode(Bytes::from(bytes)).unwrap();
        assert_eq!(read, map, "numbers that are not known are kept");
        for key in [&b"a"[..], b"b", b"c", b"d", b"{tag}x"] {
            let owner = read.shard_of(key).map(|shard| shard.id);
            assert_eq!(owner, Some(if key_hash(key) > half { 2 } else { 1 }));
        }
        let [lower, upper] = &read.shards[..] else { panic!("{read:?}") };
        assert!(!read.nodes[0].is_member() && !lower.is_settled() && upper.is_settled());
        assert_eq!(voters(&lower.replicas).map(|it| it.node_id).collect::<Vec<_>>(), [3]);
        assert!(lower.has_voter_on(3) && !lower.has_voter_on(2));
    }
}
