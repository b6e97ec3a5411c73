//! Drops keyspaces: seals their shards, and then removes them from the map.

use std::collections::BTreeSet;

use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::v1::{
    ClusterMap, DropKeyspaceRequest, Failure, MapKeyspace, MapKeyspaceState, MapShard,
};

use super::{find, put, refused, retire_revisions, shard_count};
use crate::reports::{NodeReports, group_names};
use crate::{moves, resharding};

/// Marks a keyspace as DROPPING, and stops its moves, splits and merges.
pub(crate) fn start_drop(
    map: &mut ClusterMap,
    reports: &NodeReports,
    request: &DropKeyspaceRequest,
) -> Result<String, Failure> {
    let mut keyspace = find(map, &request.name)?.clone();
    let (id, name) = (keyspace.id, &request.name);
    if id == DEFAULT_KEYSPACE_ID {
        return refused("the default keyspace cannot be dropped; delete its keys instead".into());
    }
    keyspace.set_state(MapKeyspaceState::Dropping);
    keyspace.drop_forced |= request.even_so;
    let stuck = unsealed(map, reports, id).filter(|shard| !has_majority(reports, shard));
    let stuck: Vec<u64> = stuck.map(|shard| shard.id).collect();
    if !stuck.is_empty() && !keyspace.drop_forced {
        return refused(format!(
            "keyspace {name} cannot be dropped safely: no majority of the replicas of {} is \
             reachable, and they may still accept writes; restore their nodes, or pass --even-so \
             if they are down",
            group_names(&stuck)
        ));
    }
    put(map, keyspace);
    let shards: BTreeSet<u64> = map.shards_in(id).iter().map(|shard| shard.id).collect();
    moves::cancel(map, |movement, _| shards.contains(&movement.shard));
    for op in map.reshardings.clone() {
        // After the switch, the children are the shards to seal.
        if op.parents.iter().any(|parent| shards.contains(parent)) {
            resharding::end(map, op.id(), "its keyspace is being dropped");
        }
    }
    Ok(format!("keyspace {name} is dropped, with its {}", shard_count(shards.len())))
}

/// Returns the shards that may still accept writes. No map has ever routed to a CREATING shard.
fn unsealed<'a>(
    map: &'a ClusterMap,
    reports: &'a NodeReports,
    keyspace: u32,
) -> impl Iterator<Item = &'a MapShard> {
    let shards = map.shards_in(keyspace).iter().filter(|shard| !shard.is_creating());
    shards.filter(|shard| reports.seal(shard.id, &shard.replicas).is_none())
}

fn has_majority(reports: &NodeReports, shard: &MapShard) -> bool {
    let members = shard.replicas.iter().filter(|it| it.is_voter() || it.is_lost());
    reports.has_majority(shard.id, members)
}

/// Returns the shards that drops are waiting to seal.
#[must_use]
pub fn to_seal(map: &ClusterMap, reports: &NodeReports) -> Vec<u64> {
    let dropping = map.keyspaces.iter().filter(|keyspace| keyspace.is_dropping());
    dropping.flat_map(|it| unsealed(map, reports, it.id)).map(|shard| shard.id).collect()
}

/// Completes each drop whose shards are sealed. A forced drop skips those that cannot be.
pub(super) fn remove_sealed(map: &mut ClusterMap, reports: &NodeReports) {
    let can_seal =
        |shard: &MapShard| has_majority(reports, shard) && reports.leader(map, shard.id).is_some();
    let is_due = |keyspace: &&MapKeyspace| {
        keyspace.is_dropping()
            && unsealed(map, reports, keyspace.id).all(|it| keyspace.drop_forced && !can_seal(it))
    };
    let due: Vec<u32> = map.keyspaces.iter().filter(is_due).map(|keyspace| keyspace.id).collect();
    for id in due {
        retire_revisions(map, reports, id);
        remove(map, id);
    }
}

/// Removes every trace of a keyspace, which makes the nodes delete its replicas.
fn remove(map: &mut ClusterMap, id: u32) {
    map.keyspaces.retain(|keyspace| keyspace.id != id);
    let removed = map.keyspace_shards.extract_if(.., |shard| shard.keyspace == id);
    let mut shards: BTreeSet<u64> = removed.map(|shard| shard.id).collect();
    map.moves.retain(|movement| !shards.contains(&movement.shard));
    map.reshardings.retain(|op| !op.shards().any(|shard| shards.contains(&shard)));
    // Children have higher ids than their parents, so one backward pass finds all ancestors.
    for line in map.lineage.iter().rev() {
        if shards.contains(&line.child) {
            shards.extend([line.parent, line.second_parent]);
        }
    }
    map.lineage.retain(|line| !shards.contains(&line.child));
    moves::rebalance(map);
}
