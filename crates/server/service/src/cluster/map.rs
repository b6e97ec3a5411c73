//! The cluster map as GetMap sends it: whole, as changes, or limited to what the caller may see.

use std::collections::BTreeSet;

use quorate_auth::Principal;
use quorate_proto::map::CHANGES_KNOWN;
use quorate_proto::v1::{ClusterMap, GetMapRequest, GetMapResponse, MapShard, Right};
use quorate_router::node_context::NodeContext;

/// The value of [`CHANGES_KNOWN`] in versions without keyspaces.
const CHANGES_WITHOUT_KEYSPACES: u32 = 19;

/// Returns the fields that bring the caller's map up to date, or `None` if this node has no map.
pub(super) fn update(
    node_ctx: &NodeContext,
    request: &GetMapRequest,
    viewer: Option<&Principal>,
) -> Option<GetMapResponse> {
    let current = node_ctx.map.get()?;
    let map = current.proto();
    let mut response = GetMapResponse { map_epoch: map.epoch, ..GetMapResponse::default() };
    // After a rollback, the caller's epoch names another map than it does here.
    let is_successor = map.descends_from(request.history_mark);
    if is_successor && request.newer_than != 0 && request.newer_than >= map.epoch {
        return Some(response);
    }
    let changes_used = match map.keyspaces.is_empty() && map.next_keyspace_id == 0 {
        true => CHANGES_WITHOUT_KEYSPACES,
        false => CHANGES_KNOWN,
    };
    if let Some(partial) = viewer.and_then(|viewer| partial_for(map, viewer)) {
        response.map = Some(partial);
    } else if is_successor
        && request.changes_known >= changes_used
        && let Some(earlier) = node_ctx.map.earlier(request.newer_than)
    {
        response.cluster_id = map.cluster_id.clone();
        response.changes_from = request.newer_than;
        response.changes = earlier.proto().changes_to(map);
    } else {
        response.map = Some(map.clone());
    }
    Some(response)
}

/// Returns the map without the keyspaces that `viewer` may not see, or `None` if it sees all.
///
/// A monitor needs every shard to judge the cluster's health, so it keeps them, without their
/// boundaries.
pub(crate) fn partial_for(map: &ClusterMap, viewer: &Principal) -> Option<ClusterMap> {
    let hidden = map.keyspaces.iter().filter(|keyspace| !viewer.can_see(&keyspace.name));
    let hidden: BTreeSet<u32> = hidden.map(|keyspace| keyspace.id).collect();
    let mut omissions = map.keyspaces.iter().flat_map(|it| &it.mirror_omissions);
    if hidden.is_empty() && omissions.all(|it| viewer.can_see(&it.keyspace)) {
        return None;
    }
    let is_hidden = |shard: &MapShard| hidden.contains(&shard.keyspace);
    let mut partial = ClusterMap { partial: true, ..map.clone() };
    partial.keyspaces.retain(|keyspace| !hidden.contains(&keyspace.id));
    for keyspace in &mut partial.keyspaces {
        keyspace.mirror_omissions.retain(|it| viewer.can_see(&it.keyspace));
    }
    if viewer.has(Right::Monitor) {
        let standby = partial.reshardings.iter_mut().flat_map(|it| &mut it.standby);
        for shard in partial.keyspace_shards.iter_mut().chain(standby).filter(|it| is_hidden(it)) {
            shard.start.clear();
            shard.end.clear();
        }
    } else {
        partial.keyspace_shards.retain(|shard| !is_hidden(shard));
        partial.reshardings.retain(|it| !it.standby.iter().any(is_hidden));
        partial.moves.retain(|it| !map.shard(it.shard).is_some_and(is_hidden));
        partial.events.clear();
    }
    Some(partial)
}
