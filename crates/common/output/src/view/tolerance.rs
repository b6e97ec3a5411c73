//! The fault tolerance of the cluster, given the faults that its nodes report.

use std::collections::{BTreeMap, BTreeSet};

use quorate_placement::{Faults, Tolerance};

use super::ClusterView;
use crate::wire::{ClusterMap, ReplicaHealth};

impl ClusterView {
    /// Returns which further failures the cluster survives and what blocks an improvement, or
    /// `None` without a map or a response.
    pub fn tolerance(&self) -> Option<(Tolerance, Vec<String>)> {
        let map = self.map.as_ref().filter(|_| self.responding() > 0)?;
        let faults = self.faults(map);
        let tolerance = Tolerance::of(map, &faults);
        let blockers = tolerance.blockers(map, &faults);
        Some((tolerance, blockers))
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
            let replicas = status.replicas.iter();
            let intact =
                replicas.filter(|it| it.health() != ReplicaHealth::Damaged && it.applied > 0);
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
        faults
    }
}
