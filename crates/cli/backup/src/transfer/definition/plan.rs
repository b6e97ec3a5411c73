//! Derives the request that makes a keyspace resemble its source.

use std::collections::BTreeSet;

use quorate_client::AdminRequest;
use quorate_client::api::{
    AlterKeyspaceRequest, ClusterMap, CreateKeyspaceRequest, KeyspaceMode, KeyspaceSettings,
    KeyspaceStatus, ListPartition, MapKeyspace, MapShard, Partitioner,
};
use quorate_client::escape::controls;
use quorate_client::limits::SHARDS_MAX;

use super::placement::{fit, layers};
use crate::transfer::cluster::find;
use crate::transfer::error::{Error, Result};

/// The options of [`Cluster::ensure_keyspace`](crate::transfer::Cluster::ensure_keyspace).
#[derive(Clone, Copy, Debug, Default)]
pub struct DefineOptions {
    /// Drop the required labels that no node has, instead of failing.
    pub ignore_placement: bool,
    /// Change an existing keyspace only by adding listed values.
    pub keep_settings: bool,
    /// Check the change without making it.
    pub dry_run: bool,
    /// The mode of a new keyspace. Below cluster version 6, it may start active instead.
    pub mode: KeyspaceMode,
}

/// Returns the request, if one is needed, and a sentence for each difference that will remain.
pub(super) fn plan(
    map: &ClusterMap,
    name: &str,
    source: &KeyspaceStatus,
    options: DefineOptions,
) -> Result<(Option<AdminRequest>, Vec<String>)> {
    let wanted = MapKeyspace { name: name.into(), ..source.keyspace.clone().unwrap_or_default() };
    let mut planner = Planner { map, options, notes: Vec::new() };
    let request = match find(map, name, None) {
        Ok(existing) => planner.alter(existing, wanted)?.map(AdminRequest::AlterKeyspace),
        Err(_) => Some(AdminRequest::CreateKeyspace(planner.create(wanted, &source.shards)?)),
    };
    let notes = planner.notes.iter().map(|note| controls(format!("keyspace {name}: {note}")));
    Ok((request, notes.collect()))
}

/// Returns the shards that start at a boundary of the user's. A new keyspace gets only these,
/// because it would never merge across the others.
pub fn user_shards(shards: &[MapShard]) -> impl Iterator<Item = &MapShard> {
    shards.iter().filter(|shard| shard.boundary == 0)
}

/// Returns how many of its `wanted` shards a new keyspace gets beside the `existing` ones.
#[must_use]
pub fn reduced_shard_count(wanted: usize, existing: usize) -> usize {
    let room = (SHARDS_MAX as usize).saturating_sub(existing);
    // Other keyspaces may follow.
    if wanted <= room { wanted } else { (room / 2).max(1) }
}

/// Like [`plan`], for a keyspace that takes its source's place. It gets every setting except the
/// placement, which describes the nodes of one cluster.
pub(super) fn plan_settings(
    existing: &MapKeyspace,
    source: &MapKeyspace,
) -> (AlterKeyspaceRequest, Vec<String>) {
    let (old, new) = (existing.settings(), source.settings());
    let mut fields = changed_fields(old, new);
    // An etcd keyspace cannot do without its change history.
    let keeps_history = existing.etcd && !source.etcd;
    fields.retain(|it| !(it == "placement" || keeps_history && it.starts_with("retention")));
    let mut notes = Vec::from_iter(describe_change(&fields));
    if layers(existing)[0] != layers(source)[0] || existing.partitions != source.partitions {
        notes.push("it keeps its own placement, which differs from the source's".into());
    }
    // Clearing it would refuse the watches that the source serves on demand.
    if new.retention.is_none() && old.retention.is_some() {
        notes.push("it keeps its own --retention, because the source sets none".into());
    }
    let (name, settings) = (existing.name.clone(), Some(new.clone()));
    (AlterKeyspaceRequest { name, fields, settings, ..Default::default() }, notes)
}

fn describe_change(fields: &[String]) -> Option<String> {
    let flags = fields.join(", --").replace('_', "-");
    (!fields.is_empty()).then(|| format!("it gets the source's --{flags}"))
}

struct Planner<'a> {
    map: &'a ClusterMap,
    options: DefineOptions,
    notes: Vec<String>,
}

impl Planner<'_> {
    fn fit(&mut self, wanted: &mut MapKeyspace) -> Result<()> {
        self.notes.extend(fit(self.map, wanted, self.options.ignore_placement)?);
        Ok(())
    }

    fn create(
        &mut self,
        mut wanted: MapKeyspace,
        shards: &[MapShard],
    ) -> Result<CreateKeyspaceRequest> {
        self.fit(&mut wanted)?;
        if wanted.is_crdt() {
            // A cluster with authentication requires an explicit choice.
            wanted.settings.get_or_insert_default().serve_unconfirmed.get_or_insert(false);
        }
        let mut request = CreateKeyspaceRequest {
            name: wanted.name,
            partitioner: wanted.partitioner,
            lanes: wanted.lanes,
            partitions: wanted.partitions,
            settings: wanted.settings,
            crdt_type: wanted.crdt_type,
            etcd: wanted.etcd,
            mode: self.options.mode.into(),
            dry_run: self.options.dry_run,
            ..Default::default()
        };
        let shards = Vec::from_iter(user_shards(shards));
        match request.partitioner() {
            Partitioner::RoundRobin => {}
            Partitioner::Range => {
                let step = shards.len().div_ceil(self.shard_count(shards.len()).max(1)).max(1);
                let starts = shards.iter().step_by(step).map(|shard| shard.start.clone());
                request.split_at = starts.filter(|start| !start.is_empty()).collect();
            }
            Partitioner::Unspecified | Partitioner::Hash | Partitioner::List => {
                let values: usize = request.partitions.iter().map(|it| it.values.len()).sum();
                request.shards = (self.shard_count(shards.len()) / values.max(1)) as u32;
            }
        }
        Ok(request)
    }

    fn shard_count(&mut self, wanted: usize) -> usize {
        let count = reduced_shard_count(wanted, self.map.all_shards().count());
        if count < wanted {
            self.notes.push(format!(
                "it starts with fewer than {wanted} shards, because a cluster has at most \
                 {SHARDS_MAX}"
            ));
        }
        count
    }

    fn alter(
        &mut self,
        existing: &MapKeyspace,
        mut wanted: MapKeyspace,
    ) -> Result<Option<AlterKeyspaceRequest>> {
        let DefineOptions { keep_settings, ignore_placement, dry_run, .. } = self.options;
        check_compatible(existing, &wanted, keep_settings)?;
        let has_own_placement = layers(existing).iter().any(|it| *it != Default::default());
        let keeps_placement = keep_settings || has_own_placement;
        if has_own_placement && !keep_settings && layers(existing) != layers(&wanted) {
            self.notes.push("it keeps its own placement, which differs from the source's".into());
        }
        if existing.partitioner() != wanted.partitioner() {
            let [ours, theirs] = [existing, &wanted].map(|it| it.partitioner().name());
            let is_pinned = layers(&wanted)[1..].iter().any(|it| !it.required.is_empty());
            if is_pinned && !keeps_placement && !ignore_placement {
                let reason = format!("a {ours} keyspace has no partitions with required labels");
                return Err(Error::Placement { keyspace: wanted.name, reason });
            }
            if !keep_settings {
                self.notes.push(format!("it is partitioned by {ours}, and the source by {theirs}"));
            }
            wanted.partitions.clear();
        }
        let mut extended = Vec::new();
        if keeps_placement {
            wanted.settings.get_or_insert_default().placement =
                existing.settings().placement.clone();
            extended = keep_new_partitions(existing, &mut wanted.partitions);
        }
        if !keeps_placement || !wanted.partitions.is_empty() {
            self.fit(&mut wanted)?;
        }
        let mut fields = changed_fields(existing.settings(), wanted.settings());
        fields.retain(|field| if field == "placement" { !keeps_placement } else { !keep_settings });
        let mut replaced = changed_fields(&KeyspaceSettings::default(), existing.settings());
        replaced.retain(|field| fields.contains(field));
        self.notes.extend(describe_change(&replaced));
        let mut partitions = [wanted.partitions, extended].concat();
        partitions.retain(|partition| !existing.partitions.contains(partition));
        Ok((!fields.is_empty() || !partitions.is_empty()).then(|| AlterKeyspaceRequest {
            name: wanted.name,
            fields,
            partitions,
            settings: wanted.settings,
            dry_run,
            ..Default::default()
        }))
    }
}

/// Whether all keys start with a listed value shows only on import. So a list keyspace takes the
/// keys of another kind only with `keep_settings`, where the operator has chosen its definition.
fn check_compatible(
    existing: &MapKeyspace,
    wanted: &MapKeyspace,
    keep_settings: bool,
) -> Result<()> {
    let is_list = |it: &MapKeyspace| it.partitioner() == Partitioner::List;
    if (existing.crdt_type, existing.lanes) == (wanted.crdt_type, wanted.lanes)
        && (existing.etcd || !wanted.etcd)
        && (keep_settings || !is_list(existing) || is_list(wanted))
    {
        return Ok(());
    }
    let [ours, theirs] = [existing, wanted].map(|it| match it.lanes {
        0 if it.etcd => "an etcd keyspace".to_owned(),
        0 if it.is_crdt() => format!("a CRDT keyspace of type {}", it.crdt_type().name()),
        0 => format!("a {} keyspace", it.partitioner().name()),
        lanes => format!("a round-robin keyspace with --lanes {lanes}"),
    });
    let reason = format!("it is {ours}, and the source is {theirs}; use another name");
    Err(Error::Incompatible { keyspace: existing.name.clone(), reason })
}

/// Reduces `partitions` to the values and partitions that `existing` lacks. Returns the additions
/// to its own partitions, without a placement.
fn keep_new_partitions(
    existing: &MapKeyspace,
    partitions: &mut Vec<ListPartition>,
) -> Vec<ListPartition> {
    let listed: BTreeSet<&String> = existing.partitions.iter().flat_map(|it| &it.values).collect();
    partitions.retain_mut(|partition| {
        partition.values.retain(|value| !listed.contains(value));
        !partition.values.is_empty()
    });
    let exists = |new: &mut ListPartition| existing.partitions.iter().any(|it| it.name == new.name);
    partitions.extract_if(.., exists).map(|it| ListPartition { placement: None, ..it }).collect()
}

fn changed_fields(old: &KeyspaceSettings, new: &KeyspaceSettings) -> Vec<String> {
    // Exhaustive, so that a new setting cannot be forgotten.
    let KeyspaceSettings {
        ref placement,
        ack,
        async_lag,
        default_read,
        default_max_staleness: bound,
        max_bytes,
        serve_unconfirmed,
        retention,
        retention_bytes,
        delete_in_parts,
    } = *new;
    let fields = [
        (
            "placement",
            placement.clone().unwrap_or_default() != old.placement.clone().unwrap_or_default(),
        ),
        ("ack", ack != old.ack),
        ("async_lag", async_lag != old.async_lag),
        ("default_read", (default_read, bound) != (old.default_read, old.default_max_staleness)),
        ("max_bytes", max_bytes != old.max_bytes),
        ("serve_unconfirmed", serve_unconfirmed.unwrap_or(false) != old.serve_unconfirmed()),
        // An absent retention stands for the cluster's default.
        ("retention", retention.is_some() && retention != old.retention),
        ("retention_bytes", retention_bytes != old.retention_bytes),
        ("delete_in_parts", delete_in_parts != old.delete_in_parts),
    ];
    fields.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name.to_owned()).collect()
}
