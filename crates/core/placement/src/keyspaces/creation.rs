//! Creates keyspaces and their shards.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::hash::even_range;
use quorate_proto::keyspace::list_value_span;
use quorate_proto::lane::Lane;
use quorate_proto::limits::{KEYSPACES_MAX, LANES_MAX, SHARDS_MAX, TTL_MAX};
use quorate_proto::v1::{
    ClusterMap, CreateKeyspaceRequest, Failure, KeyspaceMode, MapKeyspace, MapReplica, MapShard,
    MapShardState, Partitioner,
};

use super::validate::{self, invalid, require};
use super::{floors, put, refused, shard_count};
use crate::reports::NodeReports;
use crate::resharding::{check_boundary, count_shards};
use crate::{check_satisfiable, journals, place_new_shards};

/// The default number of hash shards, and of lanes.
const SHARDS_DEFAULT: u32 = 4;

/// The default change history of an etcd keyspace. Its clients expect only their own compactions.
const ETCD_RETENTION: Duration = TTL_MAX;
pub(super) const ETCD_RETENTION_BYTES: u64 = 1 << 30;

/// Adds a keyspace, with its shards in the CREATING state.
pub(crate) fn create(
    map: &mut ClusterMap,
    reports: &NodeReports,
    request: &CreateKeyspaceRequest,
) -> Result<String, Failure> {
    let (id, name) = (map.next_keyspace_id.max(1), &request.name);
    let keyspace = define(id, request)?;
    let partitioner = keyspace.partitioner();
    let ranges = key_ranges(&keyspace, request)?;
    check_available(map, name)?;
    map.next_keyspace_id = id + 1;
    let min_revision = keyspace.min_revision.max(floors::revision_floor(map, &keyspace));
    put(map, MapKeyspace { min_revision, ..keyspace });
    let per_range = match request.shards {
        0 if partitioner == Partitioner::Hash && !request.etcd => SHARDS_DEFAULT,
        shards => shards.max(1),
    };
    add_shards(map, reports, id, &ranges, per_range.into())?;
    if request.etcd {
        return Ok(format!(
            "keyspace {name} is created for the etcd API; nodes serve it with --etcd-listen \
             IP:PORT={name}"
        ));
    }
    let shards = shard_count(map.shards_in(id).len());
    Ok(format!("keyspace {name} is created with {} partitioning and {shards}", partitioner.name()))
}

fn define(id: u32, request: &CreateKeyspaceRequest) -> Result<MapKeyspace, Failure> {
    validate::keyspace_name(&request.name)?;
    let partitioner = partitioner(request)?;
    let lanes = match request.lanes {
        0 if partitioner == Partitioner::RoundRobin => SHARDS_DEFAULT,
        lanes => lanes,
    };
    require!(lanes <= LANES_MAX, "lanes", "a keyspace has at most {LANES_MAX} lanes, not {lanes}");
    let mut partitions = request.partitions.clone();
    partitions.sort_by(|a, b| a.name.cmp(&b.name));
    partitions.iter_mut().for_each(|partition| partition.values.sort());
    let mut keyspace = MapKeyspace {
        id,
        name: request.name.clone(),
        partitioner: partitioner.into(),
        lanes,
        partitions,
        settings: request.settings.clone(),
        crdt_type: request.crdt_type,
        etcd: request.etcd,
        mode: request.mode,
        mode_epoch: (request.mode() != KeyspaceMode::Active).into(),
        standby_epoch: (request.mode() == KeyspaceMode::Standby).into(),
        ..MapKeyspace::default()
    };
    if request.etcd {
        require!(
            request.shards <= 1,
            "shards",
            "an etcd keyspace has one shard, because its clients expect one sequence of revisions; \
             omit --shards, and create several keyspaces to spread the load"
        );
        let settings = keyspace.settings.get_or_insert_default();
        settings.retention = settings.retention.or(ETCD_RETENTION.try_into().ok());
        if settings.retention_bytes == 0 {
            settings.retention_bytes = ETCD_RETENTION_BYTES;
        }
    }
    let can_start = match KeyspaceMode::try_from(request.mode) {
        Ok(KeyspaceMode::Promoting) | Err(_) => false,
        Ok(mode) => mode != KeyspaceMode::Standby || !keyspace.is_crdt(),
    };
    require!(
        can_start,
        "mode",
        "a keyspace starts active, read-only, restoring or, without a CRDT type, as a standby"
    );
    validate::keyspace(&keyspace)?;
    Ok(keyspace)
}

/// Returns the requested partitioner, and rejects options that it would ignore.
fn partitioner(request: &CreateKeyspaceRequest) -> Result<Partitioner, Failure> {
    use Partitioner::{Hash, List, Range, RoundRobin, Unspecified};
    require!(
        Partitioner::try_from(request.partitioner).is_ok(),
        "partitioner",
        "{} is not a partitioner; use hash, range, list or round-robin",
        request.partitioner
    );
    let chosen = if request.partitioner() == Unspecified { Hash } else { request.partitioner() };
    for (field, option, is_set, partitioners) in [
        ("shards", "--shards", request.shards != 0, &[Hash, List][..]),
        ("split_at", "--split-at", !request.split_at.is_empty(), &[Range]),
        ("lanes", "--lanes", request.lanes != 0, &[RoundRobin]),
        ("partitions", "a named partition", !request.partitions.is_empty(), &[List]),
    ] {
        require!(
            !is_set || partitioners.contains(&chosen),
            field,
            "{option} does not apply to a {} keyspace; omit it, or use --partition {}",
            chosen.name(),
            partitioners[0].name()
        );
    }
    require!(
        chosen != List || !request.partitions.is_empty(),
        "partitions",
        "a list keyspace needs at least one partition, as in --list eu=de,fr"
    );
    Ok(chosen)
}

fn check_available(map: &ClusterMap, name: &str) -> Result<(), Failure> {
    match map.keyspace_named(name) {
        Some(existing) if existing.is_dropping() => refused(format!(
            "keyspace {name} is still being dropped; `kvctl keyspace drop {name}` waits until its \
             name is free"
        )),
        Some(_) => refused(format!(
            "keyspace {name} already exists; choose another name, or change it with `kvctl \
             keyspace alter {name}`"
        )),
        None if map.all_keyspaces().count() > KEYSPACES_MAX => refused(format!(
            "a cluster has at most {KEYSPACES_MAX} named keyspaces; drop one first"
        )),
        None => Ok(()),
    }
}

/// Returns one template shard, with only its key bounds set, for each initial range of keys.
fn key_ranges(
    keyspace: &MapKeyspace,
    request: &CreateKeyspaceRequest,
) -> Result<Vec<MapShard>, Failure> {
    let template = |(start, end)| MapShard { start, end, ..MapShard::default() };
    Ok(match keyspace.partitioner() {
        Partitioner::Unspecified | Partitioner::Hash => vec![MapShard::default()],
        Partitioner::RoundRobin => {
            (0..keyspace.lanes).map(|lane| template(Lane(lane).span())).collect()
        }
        Partitioner::List => value_ranges(keyspace).collect(),
        Partitioner::Range => {
            let mut keys = BTreeSet::new();
            for key in &request.split_at {
                check_boundary(key)
                    .map_err(|why| invalid("split_at", format!("--split-at: {why}")))?;
                require!(keys.insert(key.clone()), "split_at", "--split-at names a key twice");
            }
            let open_end = || std::iter::once(Default::default());
            let starts = open_end().chain(keys.clone());
            starts.zip(keys.into_iter().chain(open_end())).map(template).collect()
        }
    })
}

/// Returns a template shard for each listed value.
pub(super) fn value_ranges(keyspace: &MapKeyspace) -> impl Iterator<Item = MapShard> {
    keyspace.partitions.iter().flat_map(|partition| &partition.values).map(|value| {
        let (start, end) = list_value_span(value);
        MapShard { start, end, ..MapShard::default() }
    })
}

/// Divides each of `ranges` by hash into `per_range` new shards, checks the placement of the whole
/// keyspace, and assigns the new replicas.
pub(super) fn add_shards(
    map: &mut ClusterMap,
    reports: &NodeReports,
    keyspace: u32,
    ranges: &[MapShard],
    per_range: u64,
) -> Result<(), Failure> {
    let existing = count_shards(map);
    let added = ranges.len() as u64 * per_range;
    if existing + added > SHARDS_MAX {
        return refused(format!(
            "a cluster has at most {SHARDS_MAX} shards, and this would add {added} to its \
             {existing}; ask for fewer, merge shards or drop a keyspace"
        ));
    }
    let first_id = map.next_shard_id;
    let min_revision = map.keyspace(keyspace).map_or(0, |it| it.min_revision);
    for range in ranges {
        for (first, last) in (0..per_range).map(|part| even_range(part, per_range)) {
            let (id, state) = (map.next_shard_id, MapShardState::Creating.into());
            map.next_shard_id += 1;
            let span = MapShard { keyspace, first, last, ..range.clone() };
            map.put_shard(MapShard { id, epoch: 1, state, min_revision, ..span });
        }
    }
    check_satisfiable(map, keyspace).or_else(refused)?;
    place_new_shards(map, reports);
    let mut new = map.shards_in(keyspace).iter().filter(|shard| shard.id >= first_id);
    new.try_for_each(|shard| check_reachable(shard, reports))
}

/// A new shard without a majority could neither start nor be moved.
fn check_reachable(shard: &MapShard, reports: &NodeReports) -> Result<(), Failure> {
    let nodes = shard.replicas.iter().map(|replica| replica.node_id);
    let down: Vec<String> =
        nodes.filter(|id| !reports.by_node.contains_key(id)).map(|id| format!("n{id}")).collect();
    if down.len() * 2 < shard.replicas.len() {
        return Ok(());
    }
    refused(format!(
        "a new shard would have no majority, because there is no response from {}; start these \
         nodes or choose another placement",
        down.join(" ")
    ))
}

/// Returns whether a replica of a new shard has applied its leader's first entry and, in a CRDT
/// keyspace, accepts updates. From then on it serves even if it is cut off. It must also have its
/// keyspace's mode and recording, so that its first write is refused or in the change history.
#[must_use]
pub fn has_started(
    map: &ClusterMap,
    reports: &NodeReports,
    shard: &MapShard,
    replica: &MapReplica,
) -> bool {
    let keyspace = map.keyspace(shard.keyspace);
    let records =
        keyspace.is_some_and(|it| it.records_changes() && it.mode() != KeyspaceMode::Restoring);
    let mode_epoch = keyspace.map_or(0, |it| it.mode_epoch);
    let reported = reports.replica(shard.id, replica);
    reported.is_some_and(|it| {
        it.applied > shard.min_revision && (it.recording || !records) && it.mode_epoch >= mode_epoch
    }) && (!journals::is_crdt(map, shard) || journals::is_open(reports, replica))
}

/// Ends the creation of `shards`, which makes them available to requests.
pub fn activate(map: &mut ClusterMap, shards: &BTreeSet<u64>) {
    // Once a list keyspace serves, new shards backdate their history. The first ones must not, if
    // earlier times may belong to another keyspace, so they start together.
    let is_incomplete = |keyspace: &&MapKeyspace| {
        let all = map.shards_in(keyspace.id);
        keyspace.partitioner() == Partitioner::List
            && keyspace.min_revision > 0
            && all.iter().all(MapShard::is_creating)
            && !all.iter().all(|shard| shards.contains(&shard.id))
    };
    let waiting: Vec<u32> = map.keyspaces.iter().filter(is_incomplete).map(|it| it.id).collect();
    let all = map.keyspace_shards.iter_mut();
    let creating = all.filter(|shard| shard.is_creating() && !waiting.contains(&shard.keyspace));
    for shard in creating.filter(|shard| shards.contains(&shard.id)) {
        shard.set_state(MapShardState::Unspecified);
    }
}
