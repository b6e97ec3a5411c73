//! The parts of a recovery that depend on a shard's keyspace.

use quorate_placement::NodeReports;
use quorate_placement::keyspaces::{put, retire_revisions};
use quorate_proto::lane::Lane;
use quorate_proto::raft::v1::ModeSettings;
use quorate_proto::v1::{ClusterMap, MapShard, MapShardState, Partitioner, UnknownPeriod};
use quorate_proto::version::{BACKUP_LEVEL, PERIOD_LEVEL};

/// Completes the drops and creations in progress, as the lost nodes may have done.
pub(super) fn finish_changes(map: &mut ClusterMap) {
    while let Some(id) = map.keyspaces.iter().find(|it| it.is_dropping()).map(|it| it.id) {
        retire_revisions(map, &NodeReports::default(), id);
        map.keyspaces.retain(|keyspace| keyspace.id != id);
        map.keyspace_shards.retain(|shard| shard.keyspace != id);
    }
    for shard in map.all_shards_mut().filter(|it| it.is_creating() || it.recovery.is_some()) {
        shard.set_state(MapShardState::Unspecified);
        // This recovery supersedes that of the single shard.
        shard.recovery = None;
    }
}

/// Completes a change of mode that reached a shard, but no survivor's map. Undoing it could open a
/// partial restore to clients, or make both sides of a switchover writable.
pub(super) fn adopt_mode(map: &mut ClusterMap, id: u32, of_shard: ModeSettings) {
    let outdated = map.keyspace(id).filter(|it| it.mode_epoch < of_shard.mode_epoch);
    let Some(mut keyspace) = outdated.cloned() else { return };
    (keyspace.mode, keyspace.mode_epoch) = (of_shard.mode, of_shard.mode_epoch);
    if keyspace.is_passive() {
        keyspace.standby_epoch = of_shard.mode_epoch;
    }
    put(map, keyspace);
    map.cluster_version = map.cluster_version.max(BACKUP_LEVEL);
}

/// Records the times whose writes may be lost. `losses` has the keyspace of each incomplete shard,
/// and the time of its last entry.
pub(super) fn mark_losses(map: &mut ClusterMap, losses: &[(u32, u64)], now: u64) {
    if map.cluster_version < PERIOD_LEVEL {
        return;
    }
    // The recovery may have completed a promotion.
    map.keyspaces.iter_mut().for_each(|keyspace| keyspace.close_unknown_period(now));
    for mut keyspace in Vec::from_iter(map.all_keyspaces().filter(|it| !it.is_crdt()).cloned()) {
        let kept = losses.iter().filter(|it| it.0 == keyspace.id).map(|it| it.1).min();
        if let Some(after) = kept.filter(|after| *after < now) {
            let period =
                UnknownPeriod { after, until: now, recovery: true, checkpoints: Vec::new() };
            keyspace.add_unknown_period(period);
            put(map, keyspace);
        }
    }
}

/// Returns the index after which the log of an empty `shard` must begin.
pub(super) fn initial_index(map: &ClusterMap, shard: &MapShard) -> u64 {
    lane_index(map, shard).max(shard.min_revision)
}

/// Appended keys contain the index, so in a lane that was split, an index before this one would
/// give a key of another shard.
fn lane_index(map: &ClusterMap, shard: &MapShard) -> u64 {
    let partitioner = map.keyspace(shard.keyspace).map(|keyspace| keyspace.partitioner());
    let (Some(Partitioner::RoundRobin), Some(lane)) = (partitioner, Lane::of_key(&shard.start))
    else {
        return 0;
    };
    // Find the last index before the boundary by bisection, as a boundary need not be a whole key.
    let bits = (0..u64::BITS).rev().map(|bit| 1 << bit);
    bits.fold(0, |index, bit| if lane.key(index | bit) < shard.start { index | bit } else { index })
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{KeyspaceMode, MapKeyspace, MapKeyspaceState};

    use super::*;

    /// Keyspace 1 is round-robin, and keyspace 2 is partitioned by range.
    fn map() -> ClusterMap {
        let keyspaces = [(1, Partitioner::RoundRobin), (2, Partitioner::Range)]
            .map(|(id, by)| MapKeyspace { id, partitioner: by.into(), ..MapKeyspace::default() });
        ClusterMap { keyspaces: keyspaces.into(), ..ClusterMap::default() }
    }

    #[test]
    fn an_empty_shard_of_a_lane_resumes_at_its_first_key() {
        let index = |keyspace, start: &'static str| {
            initial_index(
                &map(),
                &MapShard { keyspace, start: start.into(), ..MapShard::default() },
            )
        };
        assert_eq!(index(1, "0003-"), 0);
        assert_eq!(index(1, "0003-0000000000000a17"), 0xa16);
        assert_eq!(index(1, "0003-0000000000000a"), 0x9ff);
        assert_eq!(index(2, "0003-0000000000000a17"), 0);
    }

    #[test]
    fn an_empty_shard_resumes_at_its_minimum_revision() {
        let shard = MapShard { keyspace: 2, min_revision: 1 << 50, ..MapShard::default() };
        assert_eq!(initial_index(&map(), &shard), 1 << 50);
    }

    #[test]
    fn a_keyspace_gets_the_newest_mode_of_its_shards() {
        use KeyspaceMode::{Active, ReadOnly, Standby};
        let mut map = map();
        for (id, mode, mode_epoch) in
            [(0, ReadOnly, 1), (1, Standby, 2), (1, ReadOnly, 1), (2, Active, 0)]
        {
            adopt_mode(&mut map, id, ModeSettings { mode: mode.into(), mode_epoch });
        }
        let modes = map.keyspaces.iter().map(|it| (it.mode(), it.mode_epoch, it.standby_epoch));
        assert_eq!(Vec::from_iter(modes), [(ReadOnly, 1, 0), (Standby, 2, 2), (Active, 0, 0)]);
    }

    #[test]
    fn drops_and_creations_are_completed() {
        let mut map = map();
        map.keyspaces[0].set_state(MapKeyspaceState::Dropping);
        for keyspace in [1, 2] {
            let (id, state) = (keyspace.into(), MapShardState::Creating.into());
            map.put_shard(MapShard { id, keyspace, state, ..MapShard::default() });
        }
        finish_changes(&mut map);
        assert!(map.keyspace(1).is_none());
        assert_eq!(map.keyspace_shards, [MapShard { id: 2, keyspace: 2, ..MapShard::default() }]);
    }
}
