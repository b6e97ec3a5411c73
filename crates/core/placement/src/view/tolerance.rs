//! The fault tolerance of the cluster, given the faults that its nodes report.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{ClusterMap, DiskLevel, ReplicaHealth};

use super::{ClusterView, group_names};
use crate::{Faults, Tolerance};

impl ClusterView {
    /// Returns which further failures the cluster survives and what blocks an improvement, or
    /// `None` without a map or a response.
    pub fn tolerance(&self) -> Option<(Tolerance, Vec<String>)> {
        let map = self.map.as_ref().filter(|_| self.responding() > 0)?;
        let faults = self.faults(map);
        let mut tolerance = Tolerance::of(map, &faults);
        let blockers = tolerance.blockers(map, &faults);
        // Whatever keeps a group from serving, a further loss will not end it.
        for group in self.unavailable_groups() {
            tolerance.node_failures = 0;
            tolerance.zones.values_mut().for_each(|at_risk| at_risk.extend([group]));
        }
        Some((tolerance, blockers))
    }

    /// Returns [`Self::tolerance`] as sentences.
    pub fn describe_tolerance(&self) -> Vec<String> {
        let Some((tolerance, blockers)) = self.tolerance() else { return Vec::new() };
        let mut facts = if !tolerance.without_quorum.is_empty() {
            vec![format!("none: no quorum is left in {}", group_names(&tolerance.without_quorum))]
        } else if tolerance.node_failures == 0 && tolerance.critical_nodes.is_empty() {
            vec![format!("none: no leader serves {}", group_names(&self.unavailable_groups()))]
        } else {
            [vec![node_failures(&tolerance)], zone_failures(&tolerance)].concat()
        };
        facts.extend(blockers.iter().map(|blocker| format!("cause: {blocker}")));
        facts
    }

    /// Returns the groups that do not serve.
    pub fn unavailable_groups(&self) -> BTreeSet<u64> {
        self.shards.iter().filter(|shard| shard.unavailable.is_some()).map(|it| it.id).collect()
    }

    fn faults(&self, map: &ClusterMap) -> Faults {
        let (mut faults, mut usable) = (Faults::default(), BTreeMap::new());
        let largest = self.shards.iter().map(|shard| shard.bytes).max().unwrap_or(0);
        for node in &self.nodes {
            let Some(id) = node.id else { continue };
            let Ok(status) = &node.status else {
                // A node that only this client cannot use still votes.
                faults.unreachable.extend(node.is_down().then_some(id));
                continue;
            };
            // A node with a full disk drops new log entries.
            let is_full = status.disk.as_ref().is_some_and(|it| it.level() == DiskLevel::Critical);
            let replicas = status.replicas.iter().filter(|_| node.takes_part() && !is_full);
            let intact = replicas.filter(|it| {
                !matches!(it.health(), ReplicaHealth::Damaged | ReplicaHealth::Installing)
                    && it.applied > 0
            });
            usable.insert(id, intact.map(|replica| replica.shard).collect::<BTreeSet<u64>>());
            if let Some(disk) = &status.disk {
                let held = status.replicas.iter().map(|replica| replica.bytes).sum();
                let free = disk.free_bytes.saturating_add(disk.reusable_bytes);
                faults.check_disk(id, held, free.saturating_sub(disk.reserve_bytes), largest);
            }
        }
        for (group, replicas) in map.groups() {
            let nodes = replicas.iter().filter(|it| it.is_voter()).map(|it| it.node_id);
            let lacks_it = |node: &u64| usable.get(node).is_some_and(|it| !it.contains(&group));
            faults.unusable.extend(nodes.filter(lacks_it).map(|node| (node, group)));
        }
        faults.cuts.extend(self.cuts());
        self.add_silent_followers(&mut faults);
        faults
    }

    /// Adds the replicas that do not respond to a serving leader, unless the cause is known.
    fn add_silent_followers(&self, faults: &mut Faults) {
        let serving = self.shards.iter().filter(|shard| shard.unavailable.is_none());
        let leaders = BTreeSet::from_iter(serving.filter_map(|it| Some((it.leader?, it.id))));
        for status in self.nodes.iter().filter_map(|node| node.status.as_ref().ok()) {
            let leader = status.node_id;
            for led in status.replicas.iter().filter(|it| leaders.contains(&(leader, it.shard))) {
                for node in led.progress.iter().filter(|it| !it.active).map(|it| it.node_id) {
                    if led.voters.iter().any(|voter| voter.node_id == node)
                        && !faults.unreachable.contains(&node)
                        && !faults.cuts.contains(&(node.min(leader), node.max(leader)))
                    {
                        faults.unusable.insert((node, led.shard));
                    }
                }
            }
        }
    }
}

fn node_failures(tolerance: &Tolerance) -> String {
    match tolerance.node_failures {
        0 => {
            let critical = &tolerance.critical_nodes;
            let nodes: Vec<String> = critical.keys().map(|id| format!("n{id}")).collect();
            let groups: BTreeSet<u64> = critical.values().flatten().copied().collect();
            let (nodes, groups) = (nodes.join(" or "), group_names(&groups));
            format!("does not survive the loss of {nodes}; at risk: {groups}")
        }
        1 => "survives the loss of any one node".to_owned(),
        count => format!("survives the loss of any {count} nodes"),
    }
}

fn zone_failures(tolerance: &Tolerance) -> Vec<String> {
    let (mut safe, mut lines) = (Vec::new(), Vec::new());
    for (zone, groups) in &tolerance.zones {
        if groups.is_empty() {
            safe.push(zone.as_str());
        } else {
            let groups = group_names(groups);
            lines.push(format!("does not survive the loss of zone {zone}; at risk: {groups}"));
        }
    }
    let zones = match &safe[..] {
        [] => return lines,
        [zone] => format!("zone {zone}"),
        zones => format!("any one of these zones: {}", zones.join(", ")),
    };
    lines.insert(0, format!("survives the loss of {zones}"));
    lines
}
