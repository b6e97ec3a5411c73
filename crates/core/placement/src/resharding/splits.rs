//! Chooses the shards to split because they are too large or too busy.
//!
//! Each shard's leader offers a key or hash that divides its bytes or requests. Without a balanced
//! offer the shard stays whole, so neither a hot key nor a large hash tag causes useless copies.

use std::collections::BTreeSet;

use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::FindSplitKeyRequest;
use quorate_proto::v1::{BoundaryOrigin, ClusterMap, MapShard};
use quorate_proto::version::BOUNDARY_LEVEL;

use super::limits::{CopyLimits, space_for};
use super::lineage::has_merged;
use super::{SplitPoint, add, copy_blocker, count_shards, is_at_rest, may_grow, partitioner};
use crate::policy::rebalance;
use crate::reports::NodeReports;

/// A split that is due.
#[derive(Clone, Copy)]
struct Due<'a> {
    shard: &'a MapShard,
    by_load: bool,
}

/// Returns whether the shard's keyspace and range allow a split.
pub(crate) fn can_split(map: &ClusterMap, shard: &MapShard) -> bool {
    shard.first < shard.last
        && map.keyspace(shard.keyspace).is_none_or(|it| !it.is_crdt() && !it.etcd)
}

/// Returns the shard's size as a multiple of the limit, if it exceeds that.
pub(crate) fn exceeds_size(reports: &NodeReports, shard: &MapShard) -> Option<f64> {
    let (bytes, limit) =
        (reports.user_bytes(shard.id, &shard.replicas), reports.limits.split_bytes);
    (limit > 0 && bytes > limit).then(|| bytes as f64 / limit as f64)
}

/// Returns whether the remaining shards are kept for splits of large shards, and for keyspaces.
pub(crate) fn is_near_shard_limit(map: &ClusterMap) -> bool {
    count_shards(map) * 10 >= SHARDS_MAX * 9
}

/// Returns by how much to exceed the usual copy rate in the split of a shard of this size. It
/// doubles with each eighth of the limit, so a shard that grows quickly is not left far behind.
#[must_use]
pub fn speedup(bytes: u64, split_bytes: u64) -> f64 {
    let excess = bytes.saturating_sub(split_bytes) as f64 / split_bytes as f64;
    if split_bytes == 0 { 1.0 } else { (excess * 8.0).min(16.0).exp2() }
}

/// Returns the free space that an automatic split needs on each node.
pub(crate) fn split_space(reports: &NodeReports, shard: &MapShard) -> u64 {
    space_for(reports.bytes(shard.id, &shard.replicas))
}

/// Describes what prevents the shard's nodes from splitting it.
pub(crate) fn split_blocker(
    map: &ClusterMap,
    reports: &NodeReports,
    shard: &MapShard,
) -> Option<String> {
    copy_blocker(map, reports, &[shard.id]).or_else(|| {
        let needed = split_space(reports, shard);
        let is_short = |node: &u64| reports.by_node[node].free_bytes < needed;
        let node = voters(&shard.replicas).map(|voter| voter.node_id).find(is_short)?;
        Some(format!("n{node} lacks the {needed} bytes of free space that a split needs"))
    })
}

/// Returns the splits that nothing but other copies could delay, the most urgent first.
fn due<'a>(map: &'a ClusterMap, reports: &NodeReports) -> Vec<Due<'a>> {
    let mut all = Vec::new();
    let may_grow = may_grow(map);
    for shard in map.all_shards().filter(|_| may_grow) {
        let by_size = exceeds_size(reports, shard).map(|urgency| (urgency, false));
        let by_load = reports.too_busy.contains(&shard.id).then(|| {
            let load = reports.load.get(&shard.id).map_or(0.0, |load| load.total);
            (load / reports.limits.split_load.max(1) as f64, true)
        });
        if by_size.or(by_load).is_some()
            && can_split(map, shard)
            && is_at_rest(map, shard)
            && split_blocker(map, reports, shard).is_none()
        {
            let causes = by_size.into_iter().chain(by_load);
            all.extend(causes.map(|(urgency, by_load)| (urgency, Due { shard, by_load })));
        }
    }
    all.sort_by(|a, b| b.0.total_cmp(&a.0));
    all.into_iter().map(|(_, due)| due).collect()
}

/// Returns the oversized shards that will be split as soon as their turn comes.
pub(crate) fn awaiting_split(map: &ClusterMap, reports: &NodeReports) -> BTreeSet<u64> {
    let large =
        due(map, reports).into_iter().filter(|it| !it.by_load && is_offered(map, reports, it));
    let may_divide =
        |id: &u64| reports.split_offers.get(&(*id, false)).is_none_or(|it| it.balanced);
    large.map(|it| it.shard.id).filter(may_divide).collect()
}

/// Returns whether the shard's leader can make an offer. An older one offers only keys.
fn is_offered(map: &ClusterMap, reports: &NodeReports, due: &Due<'_>) -> bool {
    partitioner(map, due.shard).splits_by_key()
        || reports
            .leader(map, due.shard.id)
            .is_some_and(|(_, node)| reports.by_node[&node].feature_level >= BOUNDARY_LEVEL)
}

/// A merge whose parents are still being moved copies nothing, and so delays no split.
fn copy_limits<'a>(map: &ClusterMap, reports: &'a NodeReports) -> CopyLimits<'a> {
    CopyLimits::new(map, reports, |op| op.has_begun() || op.parents.len() == 1)
}

/// Returns the requests for the offers that [`super::advance`] needs in
/// [`NodeReports::split_offers`].
#[must_use]
pub fn split_requests(map: &ClusterMap, reports: &NodeReports) -> Vec<FindSplitKeyRequest> {
    let limits = copy_limits(map, reports);
    let may_start =
        |it: &Due<'_>| is_offered(map, reports, it) && limits.allows(map, &[it.shard.id]);
    let request = |Due { shard, by_load }| FindSplitKeyRequest {
        shard: shard.id,
        by_load,
        ..Default::default()
    };
    due(map, reports).into_iter().filter(may_start).map(request).collect()
}

/// Starts the splits that have a balanced offer.
pub(super) fn add_due(map: &mut ClusterMap, reports: &NodeReports) {
    let mut limits = copy_limits(map, reports);
    let offered = due(map, reports).into_iter().filter_map(|Due { shard, by_load }| {
        let offer = reports.split_offers.get(&(shard.id, by_load)).filter(|it| it.balanced)?;
        let at = match partitioner(map, shard).splits_by_key() {
            true => SplitPoint::Key(&offer.key),
            false => SplitPoint::Hash(offer.hash),
        };
        at.is_inside(shard).then(|| (shard.clone(), at, by_load))
    });
    for (shard, at, by_load) in Vec::from_iter(offered) {
        if map.resharding_of(shard.id).is_some()
            || !may_grow(map)
            || !limits.admit(map, &[shard.id])
        {
            continue;
        }
        let origin = match by_load {
            _ if map.cluster_version < BOUNDARY_LEVEL => BoundaryOrigin::Unspecified,
            true => BoundaryOrigin::Load,
            false if has_merged(map, shard.id) => BoundaryOrigin::RecurringSize,
            false => BoundaryOrigin::Size,
        };
        let message = add(map, &[shard], Some((at, origin)));
        map.note(format!("{message} ({})", if by_load { "too busy" } else { "too large" }));
        rebalance(map);
    }
}
