//! Checks the placements of keyspaces against the cluster's nodes.

use std::collections::BTreeSet;

use quorate_proto::v1::{ClusterMap, MapShard};

use crate::matching::Matching;
use crate::pools::{Pool, Pools, inactive_shards, label_names};
use crate::reports::{NodeReports, node_names, nodes_are};
use crate::tolerance::{eligible, unreachable_hint, usable_nodes};

/// The remedy for a lack of suitable nodes.
pub(crate) const ADD_NODES: &str = "start nodes with --join, label nodes with `kvctl node label`";

/// Checks that the members can hold every shard of a keyspace, whether or not they are reachable.
///
/// A keyspace that only inherits the cluster's replication factor is accepted on a cluster with
/// fewer nodes, and grows with it like the default keyspace.
///
/// # Errors
/// The constraint that cannot be met, and the remedy.
pub fn check_satisfiable(map: &ClusterMap, keyspace: u32) -> Result<(), String> {
    let nodes: BTreeSet<u64> = eligible(map).map(|node| node.id).collect();
    let pools = Pools::of(map);
    let mut pools = pools.all.iter().filter(|pool| pool.keyspace_id() == keyspace);
    match pools.find_map(|pool| unmet_constraint(map, pool, &nodes)) {
        Some(cause) => Err(format!("{cause}; {ADD_NODES}, or choose another placement")),
        None => Ok(()),
    }
}

fn unmet_constraint(map: &ClusterMap, pool: &Pool<'_>, nodes: &BTreeSet<u64>) -> Option<String> {
    if nodes.is_empty() || has_own_needs(pool) && missing_nodes(pool, nodes) > 0 {
        return Some(describe_shortage(map, pool, nodes));
    }
    let allowed = || eligible(map).filter(|node| pool.allows(node.id));
    let leaders = &pool.placement.leaders;
    if !allowed().any(|node| node.matches(leaders)) {
        let labels = label_names(leaders);
        return Some(format!("no node that may hold {pool} has the leader labels {labels}"));
    }
    let label = pool.spread_label()?;
    (!allowed().any(|node| node.labels.contains_key(label)))
        .then(|| format!("no node that may hold {pool} has the label {label:?} to spread over"))
}

/// A pool that has too few nodes.
pub(crate) struct Shortage {
    pub cause: String,
    pub remedy: String,
}

/// Finds a pool that lacks more nodes after a change than before it. An existing shortage must not
/// block unrelated changes, or those that reduce it.
pub(crate) fn new_shortage(
    before: &ClusterMap,
    after: &ClusterMap,
    reports: &NodeReports,
) -> Option<Shortage> {
    let (old_pools, (old_nodes, _)) = (Pools::of(before), usable_nodes(before, reports));
    let (pools, (nodes, absent)) = (Pools::of(after), usable_nodes(after, reports));
    let pool = pools.active().filter(|pool| has_own_needs(pool)).find(|pool| {
        let old = old_pools.of_group(pool.shards[0].id);
        missing_nodes(pool, &nodes) > old.map_or(0, |old| missing_nodes(old, &old_nodes))
    })?;
    let down =
        unreachable_hint(after, &absent).map(|down| format!(", and {down}")).unwrap_or_default();
    Some(Shortage {
        cause: describe_shortage(after, pool, &nodes) + &down,
        remedy: format!("{ADD_NODES}, or {}", pool.alter_hint()),
    })
}

/// Describes a pool from which a change takes a reachable node, and which then counts on an
/// unreachable one in its place.
pub(crate) fn new_reliance_on_absent(
    before: &ClusterMap,
    after: &ClusterMap,
    reports: &NodeReports,
) -> Option<String> {
    let by_presence = |map| -> (BTreeSet<u64>, BTreeSet<u64>) {
        eligible(map).map(|node| node.id).partition(|id| reports.by_node.contains_key(id))
    };
    let (old_pools, (old_nodes, _)) = (Pools::of(before), by_presence(before));
    let (pools, (nodes, absent)) = (Pools::of(after), by_presence(after));
    let pool = pools.active().find(|pool| {
        let (old, missing) = (old_pools.of_group(pool.shards[0].id), missing_nodes(pool, &nodes));
        missing > old.map_or(0, |old| missing_nodes(old, &old_nodes))
            && missing > missing_nodes(pool, &(&nodes | &absent))
    })?;
    Some(format!(
        "{}, as {} unreachable",
        describe_shortage(after, pool, &nodes),
        nodes_are(&absent)?
    ))
}

/// Counts the shards that have a voter on a node without the required labels, or whose read
/// replicas differ from their placement.
#[must_use]
pub fn count_misplaced_shards(map: &ClusterMap) -> usize {
    let inactive = inactive_shards(map);
    let count = |pool: &Pool<'_>| {
        let slots = pool.reader_slots();
        let is_misplaced = |shard: &MapShard| {
            let present = || shard.replicas.iter().filter(|it| !it.is_lost());
            let readers = || present().filter(|it| it.reader).map(|it| it.node_id);
            let has_readers =
                readers().count() == slots.len() && Matching::of(&slots, readers()).unfilled() == 0;
            present().any(|it| !it.reader && !pool.allows(it.node_id))
                || !has_readers && map.resharding_of(shard.id).is_none()
        };
        pool.shards.iter().filter(|it| !inactive.contains(&it.id) && is_misplaced(it)).count()
    };
    Pools::of(map).all.iter().map(count).sum()
}

/// Returns whether the pool needs other nodes than the cluster's replication factor does.
fn has_own_needs(pool: &Pool<'_>) -> bool {
    pool.constrains_voters() || !pool.placement.readers.is_empty()
}

/// Returns how many of a shard's replicas cannot be placed on `nodes`.
fn missing_nodes(pool: &Pool<'_>, nodes: &BTreeSet<u64>) -> usize {
    let voters = &pool.nodes_with(&pool.placement.required) & nodes;
    let leaders = &pool.nodes_with(&pool.placement.leaders) & &voters;
    let mut slots = vec![voters; pool.replicas()];
    if let Some(first) = slots.first_mut().filter(|_| !leaders.is_empty()) {
        *first = leaders;
    }
    slots.extend(pool.reader_slots());
    Matching::of(&slots, nodes.iter().copied()).unfilled()
}

fn describe_shortage(map: &ClusterMap, pool: &Pool<'_>, nodes: &BTreeSet<u64>) -> String {
    let voters = &pool.nodes_with(&pool.placement.required) & nodes;
    let lack = match voters.len() {
        0 => "but no node qualifies".to_owned(),
        count if count < pool.replicas() => {
            format!("but only {} can hold one", node_names(&voters))
        }
        _ => format!(
            "and {}, each on its own node, but there is no node for {} of them",
            pool.describe_readers(),
            missing_nodes(pool, nodes)
        ),
    };
    let is_confined = map.policy.as_ref().is_some_and(|policy| !policy.replica_zones.is_empty());
    let zones = if is_confined { " within `kvctl cluster set replica-zones`" } else { "" };
    format!("{pool} needs {}, {lack}{zones}", pool.describe_voters())
}
