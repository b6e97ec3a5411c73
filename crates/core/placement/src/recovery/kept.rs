//! Kept copies: the survivors from which a recovery did not continue.
//!
//! A recovered shard has one replica, so a second loss would take all of it. The other survivors
//! are tombstoned, which stops them, but their nodes keep their state while the shard lists it. A
//! later recovery copies it into a new replica. A renewal passes the list on, and a shard with such
//! a list neither splits nor merges, so each copy has the span of its shard.

use std::collections::BTreeSet;

use quorate_proto::map::voters;
use quorate_proto::raft::v1::SurvivingLog;
use quorate_proto::v1::{ClusterMap, MapKeptCopy, MapReplica, MapShard};

use super::has_labels;
use crate::reports::{NodeReports, group_names, node_names};

/// Replaces a replica by a kept copy. An empty replica is only removed.
pub fn add(shard: &mut MapShard, replica: &MapReplica, log: &SurvivingLog) {
    let MapReplica { replica_id, node_id, .. } = *replica;
    let SurvivingLog { last_term, last_index, log_time, keys, .. } = *log;
    shard.replicas.retain(|it| it.replica_id != replica_id);
    shard.kept.retain(|it| it.replica_id != replica_id);
    let copy =
        MapKeptCopy { shard: shard.id, replica_id, node_id, last_term, last_index, log_time, keys };
    shard.kept.extend((last_index > 0).then_some(copy));
}

/// Returns the best copy whose last term and index are above `than`. Every recovery continues from
/// the newest log in a higher term, so this order holds across recoveries.
#[must_use]
pub fn newer_than(
    map: &ClusterMap,
    shard: &MapShard,
    than: Option<(u64, u64)>,
) -> Option<MapKeptCopy> {
    let newer = shard.kept.iter().filter(|it| Some((it.last_term, it.last_index)) > than);
    newer
        .max_by_key(|it| (it.last_term, it.last_index, has_labels(map, shard, it.node_id)))
        .copied()
}

/// Describes a copy as a log in which nothing is committed: it has no entry of the present shard.
pub(super) fn log_of(copy: &MapKeptCopy) -> SurvivingLog {
    let MapKeptCopy { last_term, last_index, log_time, keys, .. } = *copy;
    SurvivingLog { last_term, last_index, log_time, keys, ..SurvivingLog::default() }
}

/// Returns the nodes that keep a copy of a shard.
pub(super) fn nodes(shard: &MapShard) -> BTreeSet<u64> {
    shard.kept.iter().map(|copy| copy.node_id).collect()
}

/// Tells operators which copies are kept, if any.
pub(crate) fn describe(map: &ClusterMap) -> Option<String> {
    let shards = map.all_shards().filter(|shard| !shard.kept.is_empty());
    let ids = Vec::from_iter(shards.clone().map(|shard| shard.id));
    let (names, nodes) = (group_names(&ids), node_names(&shards.flat_map(nodes).collect()));
    (!ids.is_empty()).then(|| {
        format!(
            "copies of {names} from before a recovery stay on {nodes} until all replicas are back"
        )
    })
}

/// Gives up the copy from which the last recovery could not create a replica.
pub(super) fn forget_unusable(shard: &mut MapShard, reports: &NodeReports) {
    let voter = voters(&shard.replicas).find_map(|it| reports.replica(shard.id, it));
    if shard.is_recovering() && voter.is_some_and(|it| it.damaged) {
        let source = shard.recovery.and_then(|it| it.source);
        shard.kept.retain(|copy| Some(*copy) != source);
    }
}

/// Lets the nodes delete the copies of the shards that have all their replicas again.
pub(super) fn release(map: &mut ClusterMap, reports: &NodeReports) {
    let due = map.all_shards().filter(|it| !it.kept.is_empty() && is_replicated(map, reports, it));
    for shard in Vec::from_iter(due.cloned()) {
        let (id, nodes) = (shard.id, node_names(&nodes(&shard)));
        map.note(format!(
            "shard {id} has its replicas again, so the copies on {nodes} are deleted"
        ));
        map.put_shard(MapShard { kept: Vec::new(), ..shard });
    }
}

fn is_replicated(map: &ClusterMap, reports: &NodeReports, shard: &MapShard) -> bool {
    let (id, wanted) = (shard.id, map.placement_of(shard));
    let filled = shard.replicas.iter().filter(|it| reports.has_data(id, it));
    let readers: u32 = wanted.readers.iter().map(|set| set.count).sum();
    shard.recovery.is_none()
        && map.resharding_of(id).is_none()
        && map.move_of(id).is_none()
        && filled.clone().filter(|it| it.is_voter()).count() >= wanted.replicas as usize
        && filled.filter(|it| it.reader).count() >= readers as usize
}
