//! Validation of cluster maps and of changes to them.
//!
//! The proposer validates a change to report errors early. Apply validates it again, so that no
//! node can commit an invalid map.
//!
//! A map from a newer node may contain unknown states and roles. [`check`] accepts those, so the
//! map can be stored, forwarded and used for routing. [`check_change`] rejects them, because they
//! have no meaning at levels 1 and 2.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::{
    limits::{ID_BYTES, READERS_MAX, REPLICAS_MAX, SHARDS_MAX},
    map::voters,
    v1::{ClusterMap, MapMove, MapNode, MapNodeState, MapReplica, MapShard},
    version::{
        BOUNDARY_LEVEL, DELETE_IN_PARTS_LEVEL, KEPT_COPY_LEVEL, MAINTENANCE_LEVEL, MARK_LEVEL,
        NAME_LEVEL, RECOVERY_LEVEL, SETTINGS_LEVEL, SHAPE_LEVEL, SUCCESSION_LEVEL, TXN_LEVEL,
    },
};
use thiserror::Error;

/// The rule that a map violates.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct InvalidMap(String);

macro_rules! rule {
    ($holds:expr, $($message:tt)+) => {
        if !$holds {
            return Err(InvalidMap(format!($($message)+)));
        }
    };
}

// Declared after the macro, which they use.
mod coverage;
pub(crate) mod keyspaces;

/// Validates a map in isolation.
///
/// # Errors
/// The first violated rule.
pub fn check(map: &ClusterMap) -> Result<(), InvalidMap> {
    // A node would take the omitted replicas for removed, and delete them.
    rule!(!map.partial, "it omits keyspaces");
    rule!(map.epoch > 0, "its epoch is 0");
    rule!(
        map.cluster_id.len() == ID_BYTES,
        "its cluster id is {} bytes long",
        map.cluster_id.len()
    );
    rule!(map.history.len() == ID_BYTES, "its history is {} bytes long", map.history.len());
    rule!(map.cluster_version > 0, "its cluster version is 0");
    rule!(
        map.replicas_wanted % 2 == 1 && map.replicas_wanted <= REPLICAS_MAX,
        "{} replicas are wanted; the number must be odd and at most {REPLICAS_MAX}",
        map.replicas_wanted
    );
    let version = map.cluster_version;
    rule!(version >= MARK_LEVEL || map.runs().is_empty(), "cluster version {version} has no runs");
    let has_names = map.nodes.iter().any(|node| !node.name.is_empty());
    rule!(version >= NAME_LEVEL || !has_names, "cluster version {version} has no node names");
    let recovers = map.all_shards().any(|shard| shard.recovery.is_some());
    rule!(version >= RECOVERY_LEVEL || !recovers, "cluster version {version} recovers no shard");
    let keeps = map.all_shards().any(|shard| !shard.kept.is_empty());
    rule!(version >= KEPT_COPY_LEVEL || !keeps, "cluster version {version} keeps no copies");
    let has_origins = map.all_shards().chain(map.standby()).any(|shard| shard.boundary != 0);
    rule!(
        version >= BOUNDARY_LEVEL || !has_origins,
        "cluster version {version} has no origins of boundaries"
    );
    let deletes_in_parts = map.keyspaces.iter().any(|it| it.settings().delete_in_parts);
    rule!(
        version >= DELETE_IN_PARTS_LEVEL || !deletes_in_parts,
        "cluster version {version} has no deletions in parts"
    );
    let has_settings = map.stored_settings().next().is_some();
    rule!(version >= SETTINGS_LEVEL || !has_settings, "cluster version {version} has no settings");
    let maintains = map.nodes.iter().any(MapNode::is_in_maintenance);
    rule!(
        version >= MAINTENANCE_LEVEL || !maintains,
        "cluster version {version} has no maintenance"
    );
    check_nodes(&map.nodes)?;
    check_shards(map)?;
    keyspaces::check(map)?;
    coverage::check(map)?;
    check_replicas(map)?;
    check_moves(map)?;
    check_reshardings(map)?;
    check_lineage(map)
}

/// Validates the replacement of a whole map (levels 1 and 2). `old` is `None` for the first map.
///
/// # Errors
/// The first violated rule.
pub fn check_change(old: Option<&ClusterMap>, new: &ClusterMap) -> Result<(), InvalidMap> {
    check(new)?;
    check_base_features(new)?;
    let Some(old) = old else {
        rule!(new.epoch == 1, "the first map has epoch {}", new.epoch);
        return Ok(());
    };
    check_successor(old, new)
}

/// Validates an incremental change from `old` to `new` (level 3 and above).
///
/// # Errors
/// The first violated rule.
pub fn check_incremental(old: &ClusterMap, new: &ClusterMap) -> Result<(), InvalidMap> {
    let version = old.cluster_version;
    rule!(version >= SHAPE_LEVEL, "cluster version {version} has no incremental map changes");
    check(new)?;
    check_successor(old, new)?;
    keyspaces::check_successor(old, new)?;
    for node in old.nodes.iter().filter(|node| node.state() == MapNodeState::Removed) {
        rule!(new.node(node.id) == Some(node), "node {} was permanently removed", node.id);
    }
    // Nodes delete replicas that leave the map, so only a move, drop or recovery may remove one.
    let stay: BTreeSet<u64> =
        all_groups(new).flat_map(|(_, of)| of).map(|it| it.replica_id).collect();
    let mut exempt = keyspaces::dropping_shards(old);
    let shards = old.all_shards().chain(new.all_shards().filter(|_| version >= KEPT_COPY_LEVEL));
    exempt.extend(shards.filter(|it| it.is_recovering()).map(|it| it.id));
    for (group, replicas) in old.groups().filter(|(group, _)| !exempt.contains(group)) {
        for id in replicas.iter().map(|it| it.replica_id).filter(|id| !stay.contains(id)) {
            let ends = |one: &MapMove| {
                one.remove_replica_id == id || one.cancelled && one.add_replica_id == id
            };
            rule!(old.move_of(group).is_some_and(ends), "replica {id} is removed without a move");
        }
    }
    Ok(())
}

fn check_successor(old: &ClusterMap, new: &ClusterMap) -> Result<(), InvalidMap> {
    rule!(new.epoch == old.epoch + 1, "epoch {} does not follow epoch {}", new.epoch, old.epoch);
    rule!(new.cluster_id == old.cluster_id, "it belongs to another cluster");
    rule!(
        new.cluster_version >= old.cluster_version,
        "its cluster version falls from {} to {}",
        old.cluster_version,
        new.cluster_version
    );
    for (what, old, new) in [
        ("replica", old.next_replica_id, new.next_replica_id),
        ("shard", old.next_shard_id, new.next_shard_id),
        ("keyspace", old.next_keyspace_id.into(), new.next_keyspace_id.into()),
    ] {
        rule!(new >= old, "the next {what} id falls from {old} to {new}");
    }
    let version = old.cluster_version;
    rule!(
        version >= TXN_LEVEL || new.policy.as_ref().is_none_or(|it| it.accepted_time_ms == 0),
        "cluster version {version} has no accepted time"
    );
    rule!(
        version >= SUCCESSION_LEVEL || new.policy.iter().all(|it| it.revision_floors.is_empty()),
        "cluster version {version} has no revision floors"
    );
    check_shards_follow(old, new)?;
    check_replicas_follow(old, new)
}

/// Checks that a map uses only features of levels 1 and 2, apart from the first map's run.
fn check_base_features(map: &ClusterMap) -> Result<(), InvalidMap> {
    let is_plain = map.moves.is_empty()
        && map.reshardings.is_empty()
        && map.events.is_empty()
        && (map.policy.is_none() || map.epoch == 1 && !map.runs().is_empty());
    rule!(is_plain, "it has moves, events or a policy, which require an incremental change");
    rule!(!keyspaces::are_used(map), "it has keyspaces, which require an incremental change");
    for MapNode { id, state, .. } in &map.nodes {
        rule!(*state == 0, "node {id} has state {state}, which requires level 3");
    }
    for MapShard { id, state, .. } in &map.shards {
        rule!(*state == 0, "shard {id} has state {state}, which requires level 3");
    }
    for MapReplica { replica_id: id, role, .. } in map.groups().flat_map(|(_, replicas)| replicas) {
        rule!(*role == 0, "replica {id} has role {role}, which requires level 3");
    }
    for line in &map.lineage {
        let plain = line.second_parent == 0 && line.second_parent_index == 0;
        rule!(plain, "shard {} has a second parent, which requires level 3", line.child);
    }
    Ok(())
}

fn check_nodes(nodes: &[MapNode]) -> Result<(), InvalidMap> {
    rule!(!nodes.is_empty(), "it has no nodes");
    let (mut incarnations, mut names) = (BTreeSet::new(), BTreeSet::new());
    let mut before = 0;
    for node in nodes {
        let id = node.id;
        rule!(id > before, "node {id} is listed after node {before}; ids must grow from 1");
        before = id;
        let is_unique = node.name.is_empty() || node.is_removed() || names.insert(&node.name);
        rule!(is_unique, "node {id} has the name of another node");
        if !node.is_member() {
            continue;
        }
        rule!(!node.peer_address.is_empty(), "node {id} has no peer address");
        rule!(!node.client_address.is_empty(), "node {id} has no client address");
        rule!(
            node.incarnation.len() == ID_BYTES,
            "the incarnation of node {id} is not {ID_BYTES} bytes long"
        );
        rule!(
            incarnations.insert(&node.incarnation),
            "node {id} has the incarnation of another node"
        );
    }
    Ok(())
}

fn check_shards(map: &ClusterMap) -> Result<(), InvalidMap> {
    rule!(!map.shards.is_empty(), "it has no shards");
    let count = map.all_shards().count() as u64;
    rule!(count <= SHARDS_MAX, "it has {count} shards; the limit is {SHARDS_MAX}");
    let mut ids = BTreeSet::new();
    for MapShard { id, epoch, .. } in map.all_shards() {
        rule!(*id > 0 && *id < map.next_shard_id, "shard id {id} was never assigned");
        rule!(ids.insert(*id), "shard {id} is listed twice");
        rule!(*epoch > 0, "shard {id} has epoch 0");
    }
    Ok(())
}

fn check_replicas(map: &ClusterMap) -> Result<(), InvalidMap> {
    let nodes: BTreeSet<u64> = map.nodes.iter().map(|node| node.id).collect();
    let mut ids = BTreeSet::new();
    for (group, replicas) in map.groups() {
        let count = voters(replicas).count();
        rule!(
            (1..=REPLICAS_MAX as usize).contains(&count),
            "group {group} has {count} replicas that vote; it must have 1 to {REPLICAS_MAX}"
        );
        // A move lists the new reader beside the one that it replaces.
        let readers = replicas.iter().filter(|it| it.reader).count();
        let limit = if group == 0 { 0 } else { READERS_MAX as usize };
        rule!(
            readers <= limit || group != 0 && readers == limit + 1 && map.move_of(group).is_some(),
            "group {group} has {readers} read replicas; the limit is {limit}"
        );
        let mut hosts = BTreeSet::new();
        for replica in replicas {
            let MapReplica { replica_id: id, node_id: node, .. } = replica;
            rule!(
                *id > 0 && *id < map.next_replica_id,
                "replica id {id} of group {group} was never assigned"
            );
            rule!(ids.insert(*id), "replica {id} is listed twice");
            rule!(nodes.contains(node), "replica {id} is on node {node}, which is not in the map");
            rule!(!(replica.reader && replica.is_voter()), "read replica {id} is a voter");
            let alone = !replica.is_voter() || hosts.insert(*node);
            rule!(alone, "group {group} has two replicas on node {node}");
        }
    }
    Ok(())
}

fn check_moves(map: &ClusterMap) -> Result<(), InvalidMap> {
    let mut before = None;
    for MapMove { shard, add_replica_id: add, remove_replica_id: remove, .. } in &map.moves {
        rule!(before < Some(shard), "the move of group {shard} is duplicated or out of order");
        before = Some(shard);
        rule!(add != remove, "the move of group {shard} changes nothing");
        for id in [*add, *remove] {
            let is_there = id == 0 || map.replica(*shard, id).is_some();
            rule!(is_there, "group {shard} has no replica {id} to move");
        }
    }
    Ok(())
}

/// Returns all groups, including standby shards.
fn all_groups(map: &ClusterMap) -> impl Iterator<Item = (u64, &[MapReplica])> {
    map.groups().chain(map.standby().map(|shard| (shard.id, &shard.replicas[..])))
}

fn check_reshardings(map: &ClusterMap) -> Result<(), InvalidMap> {
    let mut named = BTreeSet::new();
    for one in &map.reshardings {
        for id in one.shards() {
            rule!(named.insert(id), "shard {id} is in two splits or merges");
            rule!(id < map.next_shard_id && map.shard(id).is_some(), "shard {id} does not exist");
            rule!(
                !one.has_begun() || map.move_of(id).is_none(),
                "shard {id} moves while it is split or merged"
            );
        }
        let range =
            |ids: &[u64]| Some((map.shard(*ids.first()?)?.first, map.shard(*ids.last()?)?.last));
        let (before, after) = (range(&one.parents), range(&one.children));
        rule!(before.is_some() && before == after, "shard {} does not fit its parents", one.id());
    }
    Ok(())
}

fn check_lineage(map: &ClusterMap) -> Result<(), InvalidMap> {
    let mut before = 0;
    for line in &map.lineage {
        let (child, parent) = (line.child, line.parent);
        rule!(child > before, "the lineage of shard {child} is listed after shard {before}'s");
        before = child;
        let assigned = child < map.next_shard_id;
        rule!(assigned, "the lineage names shard {child}, which was never assigned");
        rule!(parent > 0 && parent < child, "shard {child} cannot come from shard {parent}");
        let second = line.second_parent;
        rule!(
            second < child && second != parent,
            "shard {child} cannot come from shard {parent} and shard {second}"
        );
        rule!(
            line.map_epoch <= map.epoch,
            "shard {child} comes from a later epoch, {}",
            line.map_epoch
        );
    }
    Ok(())
}

fn check_shards_follow(old: &ClusterMap, new: &ClusterMap) -> Result<(), InvalidMap> {
    let known: BTreeMap<u64, &MapShard> =
        old.all_shards().chain(old.standby()).map(|shard| (shard.id, shard)).collect();
    for shard in new.all_shards().chain(new.standby()) {
        let id = shard.id;
        let Some(before) = known.get(&id) else {
            rule!(id >= old.next_shard_id, "shard id {id} was used before");
            continue;
        };
        rule!(shard.epoch >= before.epoch, "the epoch of shard {id} falls");
        let moved = shard.span() != before.span();
        rule!(
            !moved || shard.epoch > before.epoch,
            "the range of shard {id} changes and its epoch does not"
        );
        keyspaces::check_shard_follows(before, shard)?;
    }
    Ok(())
}

fn check_replicas_follow(old: &ClusterMap, new: &ClusterMap) -> Result<(), InvalidMap> {
    let known: BTreeMap<u64, (u64, u64)> = all_groups(old)
        .flat_map(|(group, replicas)| {
            replicas.iter().map(move |r| (r.replica_id, (group, r.node_id)))
        })
        .collect();
    for (group, replicas) in all_groups(new) {
        for MapReplica { replica_id: id, node_id: node, .. } in replicas {
            match known.get(id) {
                None => rule!(*id >= old.next_replica_id, "replica id {id} was used before"),
                Some(place) => {
                    rule!(
                        *place == (group, *node),
                        "replica {id} moves to another group or node; it needs a new id"
                    );
                }
            }
        }
    }
    Ok(())
}
