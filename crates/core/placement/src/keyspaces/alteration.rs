//! Changes the settings and partitions of a keyspace.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{
    AlterKeyspaceRequest, ClusterMap, Failure, KeyspaceSettings, ListPartition, MapKeyspace,
    Partitioner, Placement,
};

use super::creation::{ETCD_RETENTION_BYTES, add_shards, value_ranges};
use super::validate::{self, quoted, require};
use super::{find, put, quota, refused, shard_count};
use crate::reports::NodeReports;

/// Applies the request. Each newly listed value gets one shard.
pub(crate) fn alter(
    map: &mut ClusterMap,
    reports: &NodeReports,
    request: &AlterKeyspaceRequest,
) -> Result<String, Failure> {
    let old = find(map, &request.name)?.clone();
    let MapKeyspace { id, ref name, .. } = old;
    if old.is_dropping() {
        return refused(format!("keyspace {name} is being dropped, and cannot be altered"));
    }
    let mut new = altered(&old, request)?;
    if new.settings() == old.settings() && new.partitions == old.partitions {
        return Ok(format!("keyspace {name} already has these settings"));
    }
    if new.settings().max_bytes != old.settings().max_bytes {
        // A new quota applies at once, without hysteresis.
        new.over_quota = false;
        new.over_quota = quota::is_exceeded(map, reports, &new);
    }
    let existing: BTreeSet<_> = value_ranges(&old).map(|range| range.start).collect();
    let added: Vec<_> = value_ranges(&new).filter(|it| !existing.contains(&it.start)).collect();
    let mut message = format!("keyspace {name} is altered");
    if !added.is_empty() {
        message += &format!(" and gains {}", shard_count(added.len()));
    }
    if new.over_quota {
        message += "; it is over its quota";
    }
    if old.records_changes() && !new.records_changes() {
        message += "; its change history is deleted, which ends its watches";
    }
    // Other settings can change even while the placement cannot be satisfied.
    let changes_placement =
        new.settings().placement != old.settings().placement || new.partitions != old.partitions;
    let counts = replica_counts(map, id);
    put(map, new);
    if replica_counts(map, id).iter().zip(&counts).any(|(new, old)| new < old) {
        message += "; surplus replicas are deleted, so it tolerates fewer failures";
    }
    if changes_placement {
        add_shards(map, reports, id, &added, 1)?;
    }
    Ok(message)
}

fn replica_counts(map: &ClusterMap, keyspace: u32) -> Vec<u32> {
    map.shards_in(keyspace).iter().map(|shard| map.placement_of(shard).replicas).collect()
}

fn altered(old: &MapKeyspace, request: &AlterKeyspaceRequest) -> Result<MapKeyspace, Failure> {
    require!(
        !request.fields.is_empty() || !request.partitions.is_empty(),
        "fields",
        "the request names no setting or partition to change; see `kvctl keyspace alter --help`"
    );
    require!(
        request.partitions.is_empty() || old.partitioner() == Partitioner::List,
        "partitions",
        "only list keyspaces have named partitions, and {} is a {} keyspace",
        old.name,
        old.partitioner().name()
    );
    validate::partitions(&request.partitions)?;
    let mut new = old.clone();
    let mut fields: BTreeSet<&str> = request.fields.iter().map(String::as_str).collect();
    assign_values(&mut new.partitions, &request.partitions);
    for given in &request.partitions {
        let Some(partition) = new.partitions.iter_mut().find(|it| it.name == given.name) else {
            continue;
        };
        let prefix = format!("partitions.{}.placement", given.name);
        if !copy_placement(&mut fields, &prefix, &mut partition.placement, given.placement.as_ref())
            && given.placement.is_some()
        {
            partition.placement.clone_from(&given.placement);
        }
    }
    let mut given = request.settings.clone().unwrap_or_default();
    if old.etcd && given.retention_bytes == 0 {
        given.retention_bytes = ETCD_RETENTION_BYTES;
    }
    copy_settings(&mut fields, new.settings.get_or_insert_default(), &given);
    require!(
        fields.is_empty(),
        "fields",
        "{} is not a field that can be altered; use max_bytes, ack, async_lag, default_read, \
         retention, retention_bytes, serve_unconfirmed, delete_in_parts, placement, or a part of \
         it such as placement.replicas",
        quoted(fields.first().unwrap_or(&""))
    );
    validate::keyspace(&new)?;
    check_still_pinned(old, &new, request)?;
    Ok(new)
}

/// A mistyped partition name must not copy pinned data out of its region, so moving a value to a
/// partition without required labels has to clear them explicitly.
fn check_still_pinned(
    old: &MapKeyspace,
    new: &MapKeyspace,
    request: &AlterKeyspaceRequest,
) -> Result<(), Failure> {
    let is_pinned = |it: &&ListPartition| it.placement.iter().any(|it| !it.required.is_empty());
    let pinned = old.partitions.iter().filter(is_pinned);
    let sources: BTreeMap<&String, &String> =
        pinned.flat_map(|it| it.values.iter().map(|value| (value, &it.name))).collect();
    for ListPartition { name, values, .. } in new.partitions.iter().filter(|it| !is_pinned(it)) {
        let source = values.iter().filter_map(|value| sources.get(value)).find(|it| **it != name);
        if let Some(source) = source
            && !request.fields.contains(&format!("partitions.{name}.placement.required"))
        {
            return refused(format!(
                "this would move data from the pinned partition {source} to {name}, which is not \
                 pinned; add --place {name}:LABELS, or --clear {name}:place to confirm"
            ));
        }
    }
    Ok(())
}

/// Adds or moves values to the given partitions, and removes other partitions left without any.
fn assign_values(partitions: &mut Vec<ListPartition>, given: &[ListPartition]) {
    let assigned: BTreeSet<&String> = given.iter().flat_map(|it| &it.values).collect();
    partitions.retain_mut(|partition| {
        partition.values.retain(|value| !assigned.contains(value));
        !partition.values.is_empty() || given.iter().any(|it| it.name == partition.name)
    });
    for ListPartition { name, values, .. } in given {
        let position = partitions.partition_point(|partition| partition.name < *name);
        if partitions.get(position).is_none_or(|partition| partition.name != *name) {
            partitions.insert(position, ListPartition { name: name.clone(), ..Default::default() });
        }
        partitions[position].values.extend_from_slice(values);
        partitions[position].values.sort();
    }
}

/// Copies the settings named in `fields`, and removes their names from it.
fn copy_settings(fields: &mut BTreeSet<&str>, to: &mut KeyspaceSettings, from: &KeyspaceSettings) {
    copy_placement(fields, "placement", &mut to.placement, from.placement.as_ref());
    fields.retain(|field| {
        match *field {
            "ack" => to.ack = from.ack,
            "async_lag" => to.async_lag = from.async_lag,
            "serve_unconfirmed" => to.serve_unconfirmed = from.serve_unconfirmed,
            "delete_in_parts" => to.delete_in_parts = from.delete_in_parts,
            "max_bytes" => to.max_bytes = from.max_bytes,
            // Never absent, or the default retention would turn the history on again.
            "retention" => to.retention = Some(from.retention.unwrap_or_default()),
            "retention_bytes" => to.retention_bytes = from.retention_bytes,
            "default_max_staleness" => to.default_max_staleness = from.default_max_staleness,
            "default_read" => {
                to.default_read = from.default_read;
                to.default_max_staleness = from.default_max_staleness;
            }
            _ => return true,
        }
        false
    });
}

/// Like [`copy_settings`], for the placement at the path `prefix`. Returns whether any was named.
fn copy_placement(
    fields: &mut BTreeSet<&str>,
    prefix: &str,
    to: &mut Option<Placement>,
    from: Option<&Placement>,
) -> bool {
    let (mut new, from) = (to.clone().unwrap_or_default(), from.cloned().unwrap_or_default());
    let mut is_named = false;
    let mut take = |part: &str| {
        let found = fields.remove(format!("{prefix}{part}").as_str());
        is_named |= found;
        found
    };
    if take("") {
        new = from.clone();
    }
    new = Placement {
        replicas: if take(".replicas") { from.replicas } else { new.replicas },
        required: if take(".required") { from.required } else { new.required },
        leaders: if take(".leaders") { from.leaders } else { new.leaders },
        spread: if take(".spread") { from.spread } else { new.spread },
        readers: if take(".readers") { from.readers } else { new.readers },
    };
    if is_named {
        *to = Some(new).filter(|placement| *placement != Placement::default());
    }
    is_named
}
