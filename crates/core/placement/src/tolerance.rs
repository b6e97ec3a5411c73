//! Which node and zone failures a cluster survives, and what prevents a better placement.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{ClusterMap, MapNode, MapNodeState, MapReplica};

use crate::planner::{DISK_USAGE_PERCENT_MAX, usable_bytes};
use crate::pools::{Pool, Pools, inactive_shards};
use crate::reports::{NodeReports, holds_replicas, node_names, nodes_are};
use crate::zones::{Domains, is_in, zone_of};

/// Current faults, which the map does not record. The default is a cluster without faults.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Nodes that are down.
    pub unreachable: BTreeSet<u64>,
    /// Nodes that have no disk space for another replica.
    pub full: BTreeSet<u64>,
    /// Missing, empty or damaged replicas on reachable nodes, as (node, group).
    pub unusable: BTreeSet<(u64, u64)>,
    /// Pairs of running nodes whose link fails in at least one direction.
    pub cuts: BTreeSet<(u64, u64)>,
}

impl Faults {
    /// Marks a node as full if it cannot add `needed` bytes to the `held` bytes of its replicas.
    /// `free` excludes the disk's reserve.
    pub fn check_disk(&mut self, node: u64, held: u64, free: u64, needed: u64) {
        if free == 0 || held.saturating_add(needed) > usable_bytes(held.saturating_add(free)) {
            self.full.insert(node);
        }
    }

    fn is_cut(&self, a: u64, b: u64) -> bool {
        self.cuts.contains(&(a, b)) || self.cuts.contains(&(b, a))
    }

    /// Returns whether one of the `live` voters reaches enough of them to lead.
    fn has_quorum(&self, live: &[u64], quorum: usize) -> bool {
        live.iter().any(|a| live.iter().filter(|b| !self.is_cut(*a, **b)).count() >= quorum)
    }

    /// Returns the size of the smallest set of `live` voters whose loss leaves no quorum.
    fn fatal_losses(&self, live: &[u64], quorum: usize) -> usize {
        if !self.has_quorum(live, quorum) {
            return 0;
        }
        if !live.iter().any(|a| live.iter().any(|b| self.is_cut(*a, *b))) {
            return live.len() + 1 - quorum;
        }
        // A group has at most seven voters, so every order of losses can be tried.
        let after = |lost: &u64| self.fatal_losses(&without(live, |it| it == *lost), quorum);
        1 + live.iter().map(after).min().unwrap_or(0)
    }
}

fn without(nodes: &[u64], is_lost: impl Fn(u64) -> bool) -> Vec<u64> {
    nodes.iter().copied().filter(|node| !is_lost(*node)).collect()
}

/// The failures after which every group still has a quorum. Group 0 is the meta group.
/// Read replicas, and shards that are being created or dropped, do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tolerance {
    /// How many arbitrary nodes may fail.
    pub node_failures: usize,
    /// Groups that already have no quorum.
    pub without_quorum: BTreeSet<u64>,
    /// Each node that is a single point of failure, with the groups that depend on it.
    pub critical_nodes: BTreeMap<u64, BTreeSet<u64>>,
    /// Every zone, with the groups that have no quorum without it.
    pub zones: BTreeMap<String, BTreeSet<u64>>,
}

impl Tolerance {
    /// Computes which failures the cluster survives in addition to `faults`.
    #[must_use]
    pub fn of(map: &ClusterMap, faults: &Faults) -> Self {
        Self::ignoring(map, faults, &inactive_shards(map))
    }

    fn ignoring(map: &ClusterMap, faults: &Faults, ignored: &BTreeSet<u64>) -> Self {
        let nodes = map.nodes.iter().filter(|node| !node.is_gone());
        let zones: BTreeMap<_, _> = nodes.filter_map(|it| Some((it.id, zone_of(it)?))).collect();
        let mut result = Self {
            node_failures: usize::MAX,
            zones: zones.values().map(|zone| ((*zone).to_owned(), BTreeSet::new())).collect(),
            ..Self::default()
        };
        for (group, replicas) in map.groups().filter(|(group, _)| !ignored.contains(group)) {
            // A lost voter counts towards the quorum until it is removed; a lost learner never did.
            let learner = map.move_of(group).map(|it| it.add_replica_id);
            let is_member = |it: &&MapReplica| {
                it.is_voter() || it.is_lost() && !it.reader && Some(it.replica_id) != learner
            };
            let quorum = replicas.iter().filter(is_member).count() / 2 + 1;
            let is_live = |node: &u64| {
                !faults.unreachable.contains(node) && !faults.unusable.contains(&(*node, group))
            };
            let voters = replicas.iter().filter(|it| it.is_voter()).map(|it| it.node_id);
            let live: Vec<u64> = voters.filter(is_live).collect();
            let fatal_losses = faults.fatal_losses(&live, quorum);
            result.node_failures = result.node_failures.min(fatal_losses.saturating_sub(1));
            if fatal_losses == 0 {
                result.without_quorum.insert(group);
            } else if fatal_losses == 1 {
                for node in &live {
                    if !faults.has_quorum(&without(&live, |it| it == *node), quorum) {
                        result.critical_nodes.entry(*node).or_default().insert(group);
                    }
                }
            }
            for (zone, groups) in &mut result.zones {
                let outside = without(&live, |node| zones.get(&node) == Some(&zone.as_str()));
                if !faults.has_quorum(&outside, quorum) {
                    groups.insert(group);
                }
            }
        }
        result
    }

    /// Explains what keeps the cluster from surviving the loss of any one node or zone, with the
    /// remedies. The arguments are those given to [`Tolerance::of`].
    #[must_use]
    pub fn blockers(&self, map: &ClusterMap, faults: &Faults) -> Vec<String> {
        if self.node_failures > 0 && self.zones.values().all(BTreeSet::is_empty) {
            return Vec::new();
        }
        let placed = Self::of(map, &Faults::default());
        let mut blockers = Vec::new();
        if placed != *self {
            blockers.extend(unreachable_hint(map, &faults.unreachable));
            if !faults.cuts.is_empty() {
                let links = Vec::from_iter(faults.cuts.iter().map(|(a, b)| format!("n{a}-n{b}")));
                blockers.push(format!(
                    "links are down: {} (check the network and the peer addresses)",
                    links.join(", ")
                ));
            }
            let nodes: BTreeSet<u64> = faults.unusable.iter().map(|(node, _)| *node).collect();
            if !nodes.is_empty() {
                let nodes = node_names(&nodes);
                blockers.push(format!("replicas on {nodes} must catch up or be rebuilt"));
            }
        }
        // Cluster-wide remedies do not help a keyspace that its own placement limits.
        let mut ignored = inactive_shards(map);
        for pool in Pools::of(map).active() {
            let shards = || pool.shards.iter().map(|shard| shard.id);
            let is_at_risk = |id| placed.zones.values().any(|groups| groups.contains(&id));
            if let Some(limit) = placement_limit(map, pool)
                && (pool.replicas() == 1 || shards().any(is_at_risk))
            {
                blockers.push(format!("{pool} {limit}; {}", pool.alter_hint()));
                ignored.extend(shards());
            }
        }
        let placed = Self::ignoring(map, &Faults::default(), &ignored);
        let of_placement = if placed.node_failures == 0 {
            Some(replica_blocker(map, faults))
        } else {
            placed.zones.values().any(|it| !it.is_empty()).then(|| zone_blocker(map, faults))
        };
        blockers.extend(of_placement.filter(|it| !blockers.contains(it)));
        blockers
    }
}

/// Returns the groups that are placed so that the loss of one zone leaves them without a quorum.
/// A cluster that is confined to one zone does not aim to survive its loss, and has none. Nor does
/// a keyspace whose own placement rules that out.
#[must_use]
pub fn groups_at_zone_risk(map: &ClusterMap) -> BTreeSet<u64> {
    if domains(map, |_| true).count() < 2 {
        return BTreeSet::new();
    }
    let mut ignored = inactive_shards(map);
    for pool in Pools::of(map).active().filter(|pool| placement_limit(map, pool).is_some()) {
        ignored.extend(pool.shards.iter().map(|shard| shard.id));
    }
    Tolerance::ignoring(map, &Faults::default(), &ignored).zones.into_values().flatten().collect()
}

/// Describes how the pool's own placement keeps it from surviving the loss of a node or zone.
fn placement_limit(map: &ClusterMap, pool: &Pool<'_>) -> Option<String> {
    if pool.replicas() == 1 && map.replicas_wanted > 1 {
        return Some("has one replica".to_owned());
    }
    if let Some(label) = pool.spread_label() {
        return Some(format!("is spread over the label {label:?} instead of zones"));
    }
    let mut nodes = pool.nodes_with(&pool.placement.required);
    for (count, labels) in pool.readers() {
        if eligible(map).filter(|node| node.matches(labels)).count() <= count {
            nodes = &nodes - &pool.nodes_with(labels);
        }
    }
    let is_limited = domains(map, |_| true).can_spread(map.replicas_wanted as usize)
        && !domains(map, |id| nodes.contains(id)).can_spread(pool.replicas());
    is_limited.then(|| format!("has too few zones for its {}", pool.describe_voters()))
}

/// The nodes that the policy allows to hold shards.
pub(crate) fn eligible(map: &ClusterMap) -> impl Iterator<Item = &MapNode> {
    let zones = map.policy.as_ref().map_or(&[][..], |policy| &policy.replica_zones);
    map.nodes.iter().filter(move |node| node.is_member() && is_in(node, zones))
}

/// Returns the nodes that can hold replicas, and the members that do not count because they are
/// lost and hold nothing.
pub(crate) fn usable_nodes(
    map: &ClusterMap,
    reports: &NodeReports,
) -> (BTreeSet<u64>, BTreeSet<u64>) {
    eligible(map).map(|it| it.id).partition(|id| !reports.is_lost(*id) || holds_replicas(map, *id))
}

/// The failure domains of the eligible nodes that `include` accepts.
pub(crate) fn domains(map: &ClusterMap, include: impl Fn(&u64) -> bool) -> Domains {
    Domains::of(eligible(map).filter(|node| include(&node.id)).map(zone_of))
}

const MOVING: &str = "replicas are being moved; `kvctl moves` shows the progress";

/// The cause and remedy for unreachable nodes, if there are any.
pub(crate) fn unreachable_hint(map: &ClusterMap, nodes: &BTreeSet<u64>) -> Option<String> {
    let them = if nodes.len() == 1 { "it" } else { "them" };
    let is_planned = nodes.iter().all(|id| map.is_in_maintenance(*id));
    let remedy = if is_planned { "start" } else { "start or replace" };
    Some(format!("{} unreachable ({remedy} {them})", nodes_are(nodes)?))
}

/// The cause and remedy for full nodes, if there are any.
pub(crate) fn disk_full_hint(nodes: &BTreeSet<u64>) -> Option<String> {
    let nodes = nodes_are(nodes)?;
    Some(format!(
        "{nodes} short of disk space (replicas may fill {DISK_USAGE_PERCENT_MAX}% of it; add space)"
    ))
}

/// The cause and remedy for nodes that have no data directory, if there are any.
pub(crate) fn vacant_hint(nodes: &BTreeSet<u64>) -> Option<String> {
    Some(format!("{} waiting to be started with an empty data directory", nodes_are(nodes)?))
}

/// Explains why a group has too few voters to survive the loss of a node.
fn replica_blocker(map: &ClusterMap, faults: &Faults) -> String {
    let (nodes, raise) = (eligible(map).count(), "run `kvctl cluster set replicas 3`");
    let add = format!("3 nodes must be able to hold replicas, not {nodes}; add nodes with --join");
    let vacant = map.nodes.iter().filter(|node| node.state() == MapNodeState::Vacant);
    let vacant = vacant_hint(&vacant.map(|node| node.id).collect());
    match (nodes < 3, map.replicas_wanted < 3) {
        (true, true) => format!("{add}, then {raise}"),
        (true, false) => vacant.unwrap_or(add),
        (false, true) => format!("each shard has one replica; {raise}"),
        (false, false) if !map.moves.is_empty() => MOVING.to_owned(),
        (false, false) => vacant
            .or_else(|| unreachable_hint(map, &faults.unreachable))
            .or_else(|| disk_full_hint(&faults.full))
            .unwrap_or_else(|| "replicas are missing; `kvctl moves` shows the repair".to_owned()),
    }
}

/// Explains why a group still depends on one zone.
pub(crate) fn zone_blocker(map: &ClusterMap, faults: &Faults) -> String {
    let (policy, wanted) = (map.policy.clone().unwrap_or_default(), map.replicas_wanted as usize);
    let allowed = domains(map, |_| true);
    if !allowed.can_spread(wanted) {
        let members = map.nodes.iter().filter(|node| node.is_member());
        return if Domains::of(members.map(zone_of)).can_spread(wanted) {
            let zones = policy.replica_zones.join(",");
            format!("replicas are confined to {zones}; widen `kvctl cluster set replica-zones`")
        } else if allowed.count() < 3 {
            format!("nodes are needed in 3 zones, not {}; add some with --join", allowed.count())
        } else {
            format!(
                "a zone may hold at most {} of {wanted} replicas; add nodes to the smaller zones \
                 with --join",
                wanted / 2
            )
        };
    }
    let is_up = |id: &u64| !faults.unreachable.contains(id);
    let down = unreachable_hint(map, &faults.unreachable);
    if let Some(down) = down.clone().filter(|_| !domains(map, is_up).can_spread(wanted)) {
        return down;
    }
    let fits = domains(map, |id| is_up(id) && !faults.full.contains(id)).can_spread(wanted);
    if policy.balance_off && !policy.balancing {
        "balancing is off; run `kvctl balance now` or `kvctl balance on`".to_owned()
    } else if !map.moves.is_empty() {
        MOVING.to_owned()
    } else if let Some(full) = disk_full_hint(&faults.full).filter(|_| !fits) {
        full
    } else if policy.balancing {
        down.unwrap_or_else(|| MOVING.to_owned())
    } else {
        "the next balancing round has not started; run `kvctl balance now`".to_owned()
    }
}
