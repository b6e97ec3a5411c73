//! Explains to operators why the cluster does not reach its desired placement.

use std::collections::BTreeSet;

use quorate_proto::v1::{MapNode, MapNodeState};

use super::ScheduleBuilder;
use crate::planner::{BlockedReason, Liveness, PlanStep};
use crate::reports::{group_names, holds_replicas, node_names, nodes_are};
use crate::resharding::{copy_blocker, kind, stall_reason};
use crate::tolerance::{
    Faults, disk_full_hint, domains, unreachable_hint, vacant_hint, zone_blocker,
};
use crate::zones::is_in;

impl ScheduleBuilder<'_> {
    pub(super) fn obstacles(
        &self,
        steps: &[PlanStep],
        blocked: &[(u64, BlockedReason)],
    ) -> Vec<String> {
        let mut all = Vec::new();
        for why in [BlockedReason::NoMajority, BlockedReason::NoSpace, BlockedReason::NoThirdNode] {
            let groups: Vec<u64> = blocked.iter().filter(|it| it.1 == why).map(|it| it.0).collect();
            all.extend((!groups.is_empty()).then(|| match why {
                BlockedReason::NoMajority => {
                    let groups = group_names(&groups);
                    format!(
                        "{groups} cannot change until a majority of replicas is healthy and \
                         reachable"
                    )
                }
                BlockedReason::NoSpace | BlockedReason::NoThirdNode => self.no_target(&groups, why),
            }));
        }
        all.extend(self.stalled_moves(steps));
        let mut reported = self.reports.by_node.values().flat_map(|report| &report.replicas);
        if !self.reports.repair_enabled && reported.any(|reported| reported.damaged) {
            all.push("damaged replicas are not rebuilt while --repair-after is 0ms".to_owned());
        }
        all.extend(self.map.reshardings.iter().filter_map(|one| {
            let why = stall_reason(self.map, self.reports, one)
                .or_else(|| copy_blocker(self.map, self.reports, &one.parents))?;
            Some(format!("the {} of {} is blocked: {why}", kind(one), group_names(&one.parents)))
        }));
        let holds = |id| holds_replicas(self.map, id);
        all.extend(self.unreachable().filter(|id| holds(*id)).map(|id| {
            format!(
                "n{id} holds replicas and is unreachable; start it, or run `kvctl node remove \
                 {id}`"
            )
        }));
        let vacant = self.map.nodes.iter().filter(|node| node.state() == MapNodeState::Vacant);
        all.extend(vacant.filter(|node| holds(node.id)).map(|MapNode { id, .. }| {
            format!("n{id} waits to be started with an empty data directory")
        }));
        if self.policy.balancing && !self.should_balance() {
            let is_unreachable = |id: &u64| {
                self.nodes.iter().any(|it| it.id == *id && it.state == Liveness::Unreachable)
            };
            let nodes = node_names(&self.unreachable().filter(is_unreachable).collect());
            all.push(format!("balancing waits until all nodes respond (unreachable: {nodes})"));
        }
        if steps.is_empty() && self.map.moves.is_empty() && self.map.reshardings.is_empty() {
            all.extend(self.zone_risk());
        }
        all
    }

    fn unreachable(&self) -> impl Iterator<Item = u64> {
        let nodes = self.map.nodes.iter().filter(|node| !node.is_gone()).map(|node| node.id);
        nodes.filter(|id| !self.reports.by_node.contains_key(id))
    }

    /// Explains why the nodes that lack a replica of these groups cannot take one.
    fn no_target(&self, groups: &[u64], reason: BlockedReason) -> String {
        let [mut down, mut vacant, mut excluded, mut full] = [const { BTreeSet::new() }; 4];
        for node in &self.map.nodes {
            let holds = |group| self.groups[group].iter().any(|it| it.node_id == node.id);
            let cause = match node.state() {
                _ if groups.iter().all(holds) => continue,
                MapNodeState::Removed | MapNodeState::Leaving => continue,
                MapNodeState::Vacant => &mut vacant,
                _ if !is_in(node, &self.policy.replica_zones) => &mut excluded,
                _ if !self.reports.by_node.contains_key(&node.id) => &mut down,
                _ if reason == BlockedReason::NoSpace => &mut full,
                _ => continue,
            };
            cause.insert(node.id);
        }
        let excluded = nodes_are(&excluded)
            .map(|nodes| format!("{nodes} excluded by `kvctl cluster set replica-zones`"));
        let causes =
            [unreachable_hint(&down), vacant_hint(&vacant), disk_full_hint(&full), excluded];
        let causes: Vec<String> = causes.into_iter().flatten().collect();
        let names = group_names(groups);
        if !causes.is_empty() {
            return format!("too few nodes can take a replica of {names}: {}", causes.join(", "));
        }
        let less = if groups == [0] {
            ""
        } else {
            ", or lower the count with `kvctl cluster set replicas`"
        };
        format!("too few nodes can hold {names}; start another one with --join{less}")
    }

    /// Explains why planned or started moves make no progress.
    fn stalled_moves(&self, steps: &[PlanStep]) -> Vec<String> {
        let planned = steps.iter().map(|step| step.shard);
        let mut leaderless: Vec<u64> =
            self.map.moves.iter().map(|one| one.shard).chain(planned).collect();
        leaderless.retain(|group| {
            let mut reported =
                self.groups[group].iter().filter_map(|it| self.reports.replica(*group, it));
            reported.all(|reported| reported.leads_in == 0)
        });
        leaderless.sort_unstable();
        let leaderless = (!leaderless.is_empty())
            .then(|| format!("{} cannot change without a leader", group_names(&leaderless)));
        let is_full = |id: &u64| self.reports.by_node.get(id).is_some_and(|it| it.free_bytes == 0);
        let moves = self.map.moves.iter();
        let targets =
            moves.filter_map(|it| Some(self.map.replica(it.shard, it.add_replica_id)?.node_id));
        leaderless.into_iter().chain(disk_full_hint(&targets.filter(is_full).collect())).collect()
    }

    /// Reports groups that depend on one zone although the cluster has the nodes to avoid that.
    fn zone_risk(&self) -> Option<String> {
        let is_complete = |group: &u64| self.groups[group].iter().all(|it| it.is_voter());
        let groups: Vec<u64> = self.at_zone_risk.iter().copied().filter(is_complete).collect();
        let largest = groups.iter().map(|id| self.reports.bytes(*id, self.groups[id])).max()?;
        if !domains(self.map, |_| true).can_spread(self.map.replicas_wanted as usize) {
            return None;
        }
        let mut faults = Faults { unreachable: self.unreachable().collect(), ..Faults::default() };
        for (node, report) in &self.reports.by_node {
            let reported = report.replicas.iter().map(|reported| reported.bytes).sum();
            faults.check_disk(*node, reported, report.free_bytes, largest);
        }
        let blocker = zone_blocker(self.map, &faults);
        Some(format!("{} would not survive the loss of a zone: {blocker}", group_names(&groups)))
    }
}
