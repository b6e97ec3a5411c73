//! Keeps the revisions of a keyspace above those of the dropped ones that had its name.

use std::collections::BTreeMap;

use quorate_proto::hash::key_hash;
use quorate_proto::v1::{ClusterMap, MapKeyspace, MapShard};
use quorate_proto::version::SUCCESSION_LEVEL;

use crate::reports::NodeReports;

/// Bounds the size of the map. Beyond it, the lowest floors apply to [`ALL_NAMES`].
const FLOORS_MAX: usize = 1_024;
const ALL_NAMES: u32 = 0;

/// How far a shard without a seal is assumed to have gone beyond what is known: 100,000 entries per
/// second for more than a year.
pub(crate) const UNSEALED_ENTRIES: u64 = 1 << 42;

fn slot(name: &str) -> u32 {
    key_hash(name.as_bytes()) as u32
}

/// Returns the least `min_revision` of a new keyspace.
#[must_use]
pub fn revision_floor(map: &ClusterMap, keyspace: &MapKeyspace) -> u64 {
    let policy = map.policy.as_ref().filter(|_| !keyspace.is_crdt());
    let floor = |slot: u32| policy.and_then(|it| it.revision_floors.get(&slot).copied());
    floor(slot(&keyspace.name)).max(floor(ALL_NAMES)).unwrap_or(0)
}

/// Returns the highest revision that the map itself attributes to a shard. After a recovery, that
/// is far above its keyspace's first revision, and above the survivor's seal.
pub(crate) fn revision_reached(map: &ClusterMap, shard: &MapShard) -> u64 {
    let origin = map.lineage.iter().filter(|line| line.child == shard.id);
    let starts = origin.flat_map(|line| [line.parent_index, line.second_parent_index]);
    starts.chain(shard.recovery.map(|it| it.revision)).fold(shard.min_revision, u64::max)
}

/// Records the revisions that keyspace `id` has used. Call it before the keyspace leaves the map.
pub fn retire_revisions(map: &mut ClusterMap, reports: &NodeReports, id: u32) {
    let has_floors = map.cluster_version >= SUCCESSION_LEVEL;
    let Some(keyspace) = map.keyspace(id).filter(|it| has_floors && !it.is_crdt()) else { return };
    let last_revision = |shard: &MapShard| {
        let reported = shard.replicas.iter().filter_map(|it| reports.replica(shard.id, it));
        if let Some(counted) = reported.clone().find(|it| it.sealed_revision != 0) {
            // The drop takes a revision too, so that no watcher continues in a successor.
            return shard.recovery.map_or(0, |it| it.revision).max(counted.sealed_revision + 1);
        }
        let least = keyspace.min_revision.max(revision_reached(map, shard));
        let known = reported.map(|it| it.applied).fold(least, u64::max);
        let seal = reports.seal(shard.id, &shard.replicas);
        seal.map_or(known + UNSEALED_ENTRIES, |seal| seal.max(known))
    };
    let served = map.shards_in(id).iter().filter(|shard| !shard.is_creating());
    let last = served.map(last_revision).fold(keyspace.min_revision, u64::max);
    let slot = slot(&keyspace.name);
    raise(&mut map.policy.get_or_insert_default().revision_floors, slot, last + 1);
}

fn raise(floors: &mut BTreeMap<u32, u64>, slot: u32, revision: u64) {
    let floor = floors.entry(slot).or_default();
    *floor = revision.max(*floor);
    let lowest = floors.range(ALL_NAMES + 1..).map(|(slot, floor)| (*floor, *slot)).min();
    if let Some((floor, slot)) = lowest.filter(|_| floors.len() > FLOORS_MAX) {
        floors.remove(&slot);
        raise(floors, ALL_NAMES, floor);
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{MapRecovery, ShardLineage};

    use super::*;

    #[test]
    fn a_floor_covers_the_revisions_of_a_recovery() {
        let high = 2 * UNSEALED_ENTRIES;
        let started = Some(MapRecovery { revision: high, ..Default::default() });
        // The shard in recovery, its successor, and a child of that.
        let cases = [(started, 0, 0), (None, high, 0), (None, 0, high)];
        for (recovery, min_revision, parent_index) in cases {
            let shard = MapShard { id: 2, recovery, min_revision, ..Default::default() };
            let mut map = ClusterMap {
                cluster_version: SUCCESSION_LEVEL,
                keyspaces: vec![MapKeyspace { id: 1, name: "a".into(), ..Default::default() }],
                keyspace_shards: vec![MapShard { keyspace: 1, ..shard }],
                lineage: vec![ShardLineage { child: 2, parent_index, ..Default::default() }],
                ..Default::default()
            };
            retire_revisions(&mut map, &NodeReports::default(), 1);
            assert_eq!(revision_floor(&map, &map.keyspaces[0]), high + UNSEALED_ENTRIES + 1);
        }
    }

    #[test]
    fn a_full_table_shares_only_its_lowest_floors() {
        let mut floors = BTreeMap::new();
        (1..=1_030).for_each(|slot: u32| raise(&mut floors, slot, u64::from(slot) * 10));
        assert_eq!((floors.len(), floors[&ALL_NAMES], floors[&8]), (FLOORS_MAX, 70, 80));
    }
}
