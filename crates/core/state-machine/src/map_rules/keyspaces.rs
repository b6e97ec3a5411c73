//! The rules for keyspaces: their definitions, and how they are created, altered and dropped.

use std::collections::BTreeSet;

use quorate_proto::keyspace::{DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_ID, is_valid_name};
use quorate_proto::limits::{
    BOUNDARY_BYTES_MAX, HOLDS_MAX, KEYSPACES_MAX, LANES_MAX, LIST_VALUES_MAX, READERS_MAX,
    REPLICAS_MAX,
};
use quorate_proto::v1::{ClusterMap, MapKeyspace, MapShard, Partitioner, Placement};
use quorate_proto::version::KEYSPACE_LEVEL;

use super::InvalidMap;

/// Returns whether a shard has a field or state that [`KEYSPACE_LEVEL`] introduced.
pub(crate) fn requires_keyspace_level(shard: &MapShard) -> bool {
    shard.keyspace != DEFAULT_KEYSPACE_ID
        || !shard.start.is_empty()
        || !shard.end.is_empty()
        || shard.is_creating()
        || shard.min_revision != 0
        || shard.replicas.iter().any(|replica| replica.reader)
}

/// Returns whether a map has anything that [`KEYSPACE_LEVEL`] introduced.
pub(super) fn are_used(map: &ClusterMap) -> bool {
    map.next_keyspace_id != 0
        || !map.keyspaces.is_empty()
        || map.all_shards().chain(map.standby()).any(requires_keyspace_level)
}

/// Returns the shards of the keyspaces that are being dropped.
pub(super) fn dropping_shards(map: &ClusterMap) -> BTreeSet<u64> {
    let dropping = map.keyspaces.iter().filter(|keyspace| keyspace.is_dropping());
    dropping.flat_map(|keyspace| map.shards_in(keyspace.id)).map(|shard| shard.id).collect()
}

pub(super) fn check(map: &ClusterMap) -> Result<(), InvalidMap> {
    rule!(map.keyspaces.is_sorted_by(|a, b| a.id < b.id), "its keyspaces are out of order");
    let count = map.all_keyspaces().skip(1).count();
    rule!(count <= KEYSPACES_MAX, "it has {count} named keyspaces; the limit is {KEYSPACES_MAX}");
    let mut names = BTreeSet::new();
    for keyspace in map.all_keyspaces() {
        let MapKeyspace { id, name, .. } = keyspace;
        if *id == DEFAULT_KEYSPACE_ID {
            let is_intact = name == DEFAULT_KEYSPACE
                && keyspace.partitioner() == Partitioner::Hash
                && !keyspace.is_dropping();
            rule!(is_intact, "the default keyspace is renamed, repartitioned or dropped");
        } else {
            rule!(*id < map.next_keyspace_id, "keyspace id {id} was never assigned");
        }
        rule!(is_valid_name(name), "keyspace {id} has an invalid name");
        rule!(names.insert(name), "two keyspaces are named {name}");
        check_partitioning(keyspace)?;
        check_holds(keyspace)?;
        let of_partitions = keyspace.partitions.iter().flat_map(|it| &it.placement);
        for placement in keyspace.settings().placement.iter().chain(of_partitions) {
            check_placement(*id, placement)?;
        }
    }
    check_shards(map)
}

fn check_partitioning(keyspace: &MapKeyspace) -> Result<(), InvalidMap> {
    let MapKeyspace { id, lanes, partitions, .. } = keyspace;
    rule!(keyspace.partitioner != 0, "keyspace {id} has no partitioner");
    rule!(
        keyspace.crdt_type == 0
            || *id != DEFAULT_KEYSPACE_ID && keyspace.partitioner() == Partitioner::Hash,
        "keyspace {id} cannot have a CRDT type"
    );
    let is_whole = keyspace.crdt_type == 0 && keyspace.partitioner() == Partitioner::Hash;
    rule!(
        !keyspace.etcd || *id != DEFAULT_KEYSPACE_ID && is_whole,
        "keyspace {id} cannot serve the etcd API"
    );
    let (lane_counts, value_counts) = match keyspace.partitioner() {
        // The partitioner of a newer version.
        Partitioner::Unspecified => return Ok(()),
        Partitioner::Hash | Partitioner::Range => (0..=0, 0..=0),
        Partitioner::List => (0..=0, 1..=LIST_VALUES_MAX),
        Partitioner::RoundRobin => (1..=LANES_MAX, 0..=0),
    };
    rule!(lane_counts.contains(lanes), "keyspace {id} cannot have {lanes} lanes");
    let count = values(keyspace).count();
    rule!(value_counts.contains(&count), "keyspace {id} cannot list {count} values");
    rule!(
        partitions.is_sorted_by(|a, b| a.name < b.name)
            && partitions.iter().all(|it| is_valid_name(&it.name) && it.values.is_sorted()),
        "the partitions of keyspace {id} are misnamed or out of order"
    );
    let mut listed = BTreeSet::new();
    for value in values(keyspace) {
        let is_valid = (1..BOUNDARY_BYTES_MAX).contains(&value.len()) && !value.contains('/');
        rule!(is_valid, "keyspace {id} lists an invalid value");
        rule!(listed.insert(value), "keyspace {id} lists a value twice");
    }
    Ok(())
}

fn check_holds(keyspace: &MapKeyspace) -> Result<(), InvalidMap> {
    let MapKeyspace { id, holds, .. } = keyspace;
    let (count, limit) = (holds.len(), if keyspace.crdt_type == 0 { HOLDS_MAX } else { 0 });
    rule!(count <= limit, "keyspace {id} has {count} holds; the limit is {limit}");
    rule!(
        holds.is_sorted_by(|a, b| a.name < b.name)
            && holds.iter().all(|it| is_valid_name(&it.name)),
        "the holds of keyspace {id} are misnamed or out of order"
    );
    Ok(())
}

fn check_placement(id: u32, placement: &Placement) -> Result<(), InvalidMap> {
    let replicas = placement.replicas;
    rule!(
        replicas == 0 || replicas % 2 == 1 && replicas <= REPLICAS_MAX,
        "keyspace {id} wants {replicas} replicas; the number must be odd and at most {REPLICAS_MAX}"
    );
    let readers: u64 = placement.readers.iter().map(|it| u64::from(it.count)).sum();
    rule!(
        readers <= u64::from(READERS_MAX),
        "keyspace {id} wants {readers} read replicas; the limit is {READERS_MAX}"
    );
    Ok(())
}

fn check_shards(map: &ClusterMap) -> Result<(), InvalidMap> {
    for MapShard { keyspace, .. } in map.standby() {
        let is_crdt = map.keyspace(*keyspace).is_some_and(|it| it.crdt_type != 0);
        rule!(!is_crdt, "the shards of CRDT keyspace {keyspace} cannot split or merge");
    }
    for MapKeyspace { id, .. } in map.keyspaces.iter().filter(|it| it.etcd) {
        rule!(map.shards_in(*id).len() <= 1, "etcd keyspace {id} has several shards");
    }
    for (shards, is_default) in [(&map.shards, true), (&map.keyspace_shards, false)] {
        for MapShard { id, keyspace, .. } in shards {
            let is_in_place = (*keyspace == DEFAULT_KEYSPACE_ID) == is_default;
            rule!(is_in_place, "shard {id} is in the wrong list for keyspace {keyspace}");
        }
    }
    rule!(
        map.keyspace_shards.is_sorted_by(|a, b| a.sort_key() < b.sort_key()),
        "the shards of its keyspaces are out of order"
    );
    for shard in map.all_shards().chain(map.standby()) {
        let MapShard { id, keyspace, .. } = *shard;
        rule!(map.keyspace(keyspace).is_some(), "shard {id} is in unknown keyspace {keyspace}");
        rule!(
            !shard.is_creating() || map.move_of(id).is_none() && map.resharding_of(id).is_none(),
            "shard {id} is moved, split or merged while it is being created"
        );
    }
    Ok(())
}

pub(super) fn check_successor(old: &ClusterMap, new: &ClusterMap) -> Result<(), InvalidMap> {
    let version = old.cluster_version;
    rule!(
        version >= KEYSPACE_LEVEL || !are_used(new),
        "cluster version {version} has no keyspaces or read replicas"
    );
    for before in &old.keyspaces {
        let id = before.id;
        match new.keyspace(id) {
            Some(after) => check_alteration(before, after)?,
            None => rule!(before.is_dropping(), "keyspace {id} is removed without a drop"),
        }
    }
    for id in new.keyspaces.iter().map(|it| it.id).filter(|id| old.keyspace(*id).is_none()) {
        rule!(id >= old.next_keyspace_id, "keyspace id {id} was used before");
    }
    // The children of a split or merge enter the map as standby shards.
    for shard in new.keyspace_shards.iter().filter(|shard| shard.id >= old.next_shard_id) {
        rule!(shard.is_creating(), "shard {} appears without being created", shard.id);
    }
    Ok(())
}

fn check_alteration(before: &MapKeyspace, after: &MapKeyspace) -> Result<(), InvalidMap> {
    let id = before.id;
    rule!(
        (&before.name, before.partitioner, before.lanes)
            == (&after.name, after.partitioner, after.lanes),
        "the name, partitioner or lanes of keyspace {id} change"
    );
    rule!(before.crdt_type == after.crdt_type, "the CRDT type of keyspace {id} changes");
    rule!(before.etcd == after.etcd, "keyspace {id} becomes or ceases to be an etcd keyspace");
    rule!(after.is_dropping() || !before.is_dropping(), "the drop of keyspace {id} is undone");
    // Shards adopt a mode only with a greater epoch.
    rule!(
        before.mode_epoch < after.mode_epoch
            || (before.mode, before.mode_epoch) == (after.mode, after.mode_epoch),
        "the mode of keyspace {id} changes without a greater epoch"
    );
    rule!(before.min_revision <= after.min_revision, "the revisions of keyspace {id} go back");
    let listed: BTreeSet<&String> = values(after).collect();
    rule!(values(before).all(|it| listed.contains(it)), "keyspace {id} loses a listed value");
    Ok(())
}

pub(super) fn check_shard_follows(before: &MapShard, after: &MapShard) -> Result<(), InvalidMap> {
    let id = before.id;
    let is_default = [before, after].iter().all(|it| it.keyspace == DEFAULT_KEYSPACE_ID);
    rule!(is_default || before.span() == after.span(), "the keys of shard {id} change");
    // Replicas that were created from different maps would start at different indexes.
    rule!(before.min_revision == after.min_revision, "the first revision of shard {id} changes");
    // A voter that had lost its state would start afresh, and could vote twice in a term.
    rule!(before.is_creating() || !after.is_creating(), "shard {id} is created again");
    // The best survivor may be a read replica.
    for replica in after.replicas.iter().filter(|_| !after.is_recovering()) {
        let id = replica.replica_id;
        let flips =
            before.replicas.iter().any(|it| it.replica_id == id && it.reader != replica.reader);
        rule!(!flips, "replica {id} becomes or ceases to be a read replica; it needs a new id");
    }
    Ok(())
}

fn values(keyspace: &MapKeyspace) -> impl Iterator<Item = &String> {
    keyspace.partitions.iter().flat_map(|partition| &partition.values)
}
