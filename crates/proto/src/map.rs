//! What a reader of a cluster map takes states and roles for, also those that it does not know.
//!
//! A newer node may have made the map. Its unknown fields are passed over and its unknown numbers
//! are kept; keys are routed by the ranges alone.

mod changes;

pub use changes::CHANGES_KNOWN;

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

    /// Each group with its replicas, the meta group first.
    pub fn groups(&self) -> impl Iterator<Item = (u64, &[MapReplica])> {
        let shards = self.shards.iter().map(|shard| (shard.id, &shard.replicas[..]));
        std::iter::once((0, &self.meta_replicas[..])).chain(shards)
    }

    /// The shards of splits and merges that own no range: not yet, or no longer.
    pub fn standby(&self) -> impl Iterator<Item = &MapShard> {
        self.reshardings.iter().flat_map(|one| &one.standby)
    }

    /// The shard with this id, also one that stands by.
    #[must_use]
    pub fn shard(&self, id: u64) -> Option<&MapShard> {
        self.shards.iter().chain(self.standby()).find(|shard| shard.id == id)
    }

    /// The split or merge of which a shard is a parent or a child.
    #[must_use]
    pub fn resharding_of(&self, shard: u64) -> Option<&MapResharding> {
        self.reshardings.iter().find(|one| one.shards().any(|id| id == shard))
    }

    /// The shards that have taken the place of this one.
    #[must_use]
    pub fn children_of(&self, shard: u64) -> Vec<u64> {
        let lines = self
            .lineage
            .iter()
            .filter(|it| shard != 0 && [it.parent, it.second_parent].contains(&shard));
        lines.map(|line| line.child).collect()
    }

    /// The replicas of a group; none of one that is not there.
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

    /// Whether a replica was in a map and never will be again. Ids are given in order and once, so
    /// this is the tombstone of every replica that has ended.
    #[must_use]
    pub fn has_buried(&self, group: u64, replica: u64) -> bool {
        replica < self.next_replica_id && self.replica(group, replica).is_none()
    }

    /// The move of a group, while it has one.
    #[must_use]
    pub fn move_of(&self, group: u64) -> Option<&MapMove> {
        self.moves.iter().find(|one| one.shard == group)
    }
}

impl MapResharding {
    /// What it is known by: its first child.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.children.first().copied().unwrap_or(0)
    }

    /// Its parents and children.
    pub fn shards(&self) -> impl Iterator<Item = u64> {
        self.parents.iter().chain(&self.children).copied()
    }

    /// Whether the children have their replicas: from then on none of its shards moves.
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
    /// Whether it has no data directory: it is removed, or waits for a new one.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self.state(), MapNodeState::Removed | MapNodeState::Vacant)
    }

    /// Whether it is a member that serves. False also for a state that this version does not know.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state == MapNodeState::Unspecified as i32
    }
}

impl MapShard {
    /// Whether it is in the middle of nothing. False also for a state that this version does not
    /// know.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.state == MapShardState::Unspecified as i32
    }

    /// Whether one of its voters is on this node.
    #[must_use]
    pub fn has_voter_on(&self, node_id: u64) -> bool {
        voters(&self.replicas).any(|replica| replica.node_id == node_id)
    }
}

impl MapReplica {
    /// Whether its data directory was given up.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.role() == MapReplicaRole::Lost
    }

    /// Whether it votes. False also for a role that this version does not know.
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

    /// A map of two shards with a learner, and with numbers and a field that no version has yet.
    #[test]
    fn a_newer_map_is_read_and_routes_by_its_ranges() {
        let replica = |role| MapReplica { replica_id: 4, node_id: 2, role };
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
        // Field 100, a number.
        bytes.extend_from_slice(&[0xa0, 0x06, 0x01]);

        let read = ClusterMap::decode(Bytes::from(bytes)).unwrap();
        assert_eq!(read, map, "numbers that are not known are kept");
        for key in [&b"a"[..], b"b", b"c", b"d", b"{tag}x"] {
            let owner = read.shard_of(key).map(|shard| shard.id);
            assert_eq!(owner, Some(if key_hash(key) > half { 2 } else { 1 }));
        }
        let [lower, upper] = &read.shards[..] else { panic!("{read:?}") };
        assert!(!read.nodes[0].is_member() && !lower.is_settled() && upper.is_settled());
        assert_eq!(voters(&lower.replicas).map(|one| one.node_id).collect::<Vec<_>>(), [3]);
        assert!(lower.has_voter_on(3) && !lower.has_voter_on(2));
    }
}
