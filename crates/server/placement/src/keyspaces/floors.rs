//! Keeps the revisions of a keyspace above those of the dropped ones that had its name.

use quorate_proto::hash::key_hash;
use quorate_proto::v1::{ClusterMap, MapKeyspace, MapShard};
use quorate_proto::version::SUCCESSION_LEVEL;

use crate::reports::NodeReports;

/// Bounds the size of the map. Names that share a slot only start higher than they need to.
const SLOTS: u64 = 1_024;

/// How far a shard without a seal is assumed to have gone beyond what is known: 100,000 entries per
/// second for more than a year.
const UNSEALED_ENTRIES: u64 = 1 << 42;

fn slot(name: &str) -> u32 {
    (key_hash(name.as_bytes()) % SLOTS) as u32
}

/// Returns the least `min_revision` of a new keyspace.
pub(super) fn of(map: &ClusterMap, keyspace: &MapKeyspace) -> u64 {
    let policy = map.policy.as_ref().filter(|_| !keyspace.is_crdt());
    policy.and_then(|it| it.revision_floors.get(&slot(&keyspace.name))).copied().unwrap_or(0)
}

/// Records the revisions that keyspace `id` has used. Call it before the keyspace leaves the map.
pub fn retire_revisions(map: &mut ClusterMap, reports: &NodeReports, id: u32) {
    let has_floors = map.cluster_version >= SUCCESSION_LEVEL;
    let Some(keyspace) = map.keyspace(id).filter(|it| has_floors && !it.is_crdt()) else { return };
    let last_index = |shard: &MapShard| {
        let reported = shard.replicas.iter().filter_map(|it| reports.replica(shard.id, it));
        let known = reported.map(|it| it.applied).fold(keyspace.min_revision, u64::max);
        let seal = reports.seal(shard.id, &shard.replicas);
        seal.map_or(known + UNSEALED_ENTRIES, |seal| seal.max(known))
    };
    let served = map.shards_in(id).iter().filter(|shard| !shard.is_creating());
    let last = served.map(last_index).fold(keyspace.min_revision, u64::max);
    let slot = slot(&keyspace.name);
    let floor = map.policy.get_or_insert_default().revision_floors.entry(slot).or_default();
    *floor = (last + 1).max(*floor);
}
