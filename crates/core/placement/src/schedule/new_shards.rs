//! Gives new shards their first voters.

use quorate_proto::v1::ClusterMap;

use super::ScheduleBuilder;
use crate::first_map::voter;
use crate::planner::first_voters;
use crate::reports::NodeReports;
use crate::tolerance::eligible;

/// Gives voters to the shards that have none, on live nodes where the placement allows.
///
/// Each shard gets at least one if its keyspace passes [`crate::check_satisfiable`]. Read replicas
/// are added by moves once the shard is created.
pub fn place_new_shards(map: &mut ClusterMap, reports: &NodeReports) {
    let mut cluster = ScheduleBuilder::new(map, reports).cluster_model();
    let ids = map.nodes.iter().map(|node| node.id);
    let ineligible: Vec<u64> = ids.filter(|id| eligible(map).all(|node| node.id != *id)).collect();
    cluster.pools.iter_mut().for_each(|pool| pool.excluded.extend(&ineligible));
    let mut placed = first_voters(&cluster);
    for shard in &mut map.keyspace_shards {
        for node in placed.remove(&shard.id).unwrap_or_default() {
            shard.replicas.push(voter(map.next_replica_id, node));
            map.next_replica_id += 1;
        }
    }
}
