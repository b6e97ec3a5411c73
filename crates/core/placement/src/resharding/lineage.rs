//! Queries and bounds the lineage, which would grow without end where shards split and merge.

use std::collections::BTreeSet;

use quorate_proto::v1::{ClusterMap, ShardLineage};
use quorate_proto::version::BOUNDARY_LEVEL;

/// How many lines of former shards are kept. They let a session token that has not been used for a
/// while drop its parts for those shards.
const FORMER_LINES_KEPT: usize = 2_048;

/// Lines are removed this many at a time.
const PRUNED_AT_ONCE: usize = 256;

/// Returns where a shard comes from, unless it was created with its keyspace.
pub(crate) fn origin(map: &ClusterMap, shard: u64) -> Option<&ShardLineage> {
    Some(&map.lineage[map.lineage.binary_search_by_key(&shard, |line| line.child).ok()?])
}

/// Returns whether a shard or one of its ancestors is the result of a merge.
pub(super) fn has_merged(map: &ClusterMap, shard: u64) -> bool {
    std::iter::successors(origin(map, shard), |line| origin(map, line.parent))
        .any(|line| line.second_parent != 0)
}

/// Removes the oldest lines of former shards. Those of recoveries stay, because they identify the
/// tokens that have seen lost writes.
pub(super) fn prune(map: &mut ClusterMap) {
    if map.cluster_version < BOUNDARY_LEVEL || map.lineage.len() < FORMER_LINES_KEPT {
        return;
    }
    let current: BTreeSet<u64> = map.all_shards().chain(map.standby()).map(|it| it.id).collect();
    let is_former = |line: &ShardLineage| line.lost_from == 0 && !current.contains(&line.child);
    let former = Vec::from_iter(map.lineage.iter().filter(|it| is_former(it)).map(|it| it.child));
    if former.len() >= FORMER_LINES_KEPT + PRUNED_AT_ONCE {
        let first_kept = former[former.len() - FORMER_LINES_KEPT];
        let kept = map.lineage.iter().filter(|line| line.child >= first_kept || !is_former(line));
        // A token that leaves a parent must learn of both its children.
        let parents = BTreeSet::from_iter(kept.map(|line| line.parent));
        map.lineage.retain(|line| parents.contains(&line.parent));
    }
}
