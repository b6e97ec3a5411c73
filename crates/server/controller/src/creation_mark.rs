//! Distinguishes a voter that this node never created from one that it has lost.
//!
//! A lost voter may have voted or acknowledged entries, so it must not start empty. One that never
//! existed may, as when the node was down while a keyspace was created. The proof is a node record
//! with the next replica id of the last map whose replicas were created here. It shares a database
//! with those replicas, so a wiped node has no proof.

use std::sync::Arc;

use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::v1::{ClusterMap, MapReplica, MapShard};
use quorate_proto::version::KEYSPACE_LEVEL;
use quorate_storage::{Database, NodeRecords, StorageError};

/// The name of the node record, which holds a big-endian `u64`.
const RECORD: &str = "next-replica";

/// The first replica id that this node has certainly not used, if known.
pub(crate) struct CreationMark {
    records: Arc<NodeRecords>,
    next_replica_id: Option<u64>,
}

impl CreationMark {
    /// Loads the mark. It proves nothing if it is unreadable or the database may have lost writes.
    pub(crate) fn load(database: &Database, records: Arc<NodeRecords>) -> Self {
        let stored = records.get(RECORD).ok().flatten().filter(|_| database.loss().is_none());
        let next_replica_id =
            stored.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        Self { records, next_replica_id }
    }

    /// Records that the local replicas of `map` exist. After a crash before this call, a replica
    /// that has voted is still known by its state or its log.
    pub(crate) fn advance(&mut self, map: &ClusterMap) -> Result<(), StorageError> {
        // Below this version, a binary that does not maintain the record may still run here.
        if map.cluster_version >= KEYSPACE_LEVEL && self.next_replica_id < Some(map.next_replica_id)
        {
            self.records.put(RECORD, &map.next_replica_id.to_be_bytes())?;
            self.next_replica_id = Some(map.next_replica_id);
        }
        Ok(())
    }

    /// Returns whether `shard` was created without `local`, a voter that this node lacks.
    pub(crate) fn has_missed(
        &self,
        map: &ClusterMap,
        shard: &MapShard,
        local: &MapReplica,
    ) -> bool {
        self.precedes(&shard.replicas, local)
            && shard.keyspace != DEFAULT_KEYSPACE_ID
            && map.lineage.iter().all(|line| line.child != shard.id)
    }

    /// Returns whether the voter `local`, one of `replicas`, has never existed on this node.
    pub(crate) fn precedes(&self, replicas: &[MapReplica], local: &MapReplica) -> bool {
        // Among fewer than three, the shard could not have started without this voter.
        let members = replicas.iter().filter(|replica| !replica.reader).count();
        self.next_replica_id.is_some_and(|next| local.replica_id >= next) && members >= 3
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::DatabaseOptions;

    use super::*;

    #[test]
    fn only_a_voter_that_never_existed_here_may_start_empty() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let records = Arc::new(NodeRecords::open(&database).unwrap());
        let load = || CreationMark::load(&database, records.clone());
        let map = |cluster_version, next_replica_id| ClusterMap {
            cluster_version,
            next_replica_id,
            ..ClusterMap::default()
        };
        let has_missed = |ids: std::ops::Range<u64>| {
            let replicas = ids.map(|replica_id| MapReplica { replica_id, ..MapReplica::default() });
            let shard =
                MapShard { keyspace: 1, replicas: replicas.collect(), ..MapShard::default() };
            load().has_missed(&map(5, 13), &shard, &shard.replicas[0])
        };
        assert!(!has_missed(10..13), "a wiped node has no proof");
        load().advance(&map(4, 10)).unwrap();
        assert!(!has_missed(10..13), "an older binary may have run since");
        load().advance(&map(5, 10)).unwrap();
        assert!(has_missed(10..13));
        assert!(!has_missed(10..11), "a sole voter must have existed");
        load().advance(&map(5, 13)).unwrap();
        load().advance(&map(5, 10)).unwrap();
        assert!(!has_missed(10..13), "it was created, and then lost");
    }
}
