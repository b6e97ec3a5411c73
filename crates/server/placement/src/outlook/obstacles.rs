//! Explains to operators why the cluster does not reach its desired placement.

use std::collections::BTreeSet;

use quorate_proto::v1::{MapNode, MapNodeState};

use super::Scene;
use crate::planner::{NodeState, Step, Stuck};
use crate::resharding::{hindrance, kind, obstacle};
use crate::survey::{holds_replicas, named, node_names, nodes_are};
use crate::tolerance::{Faults, add_space, domains, start_nodes, start_vacant, zone_blocker};
use crate::zones::is_in;

impl Scene<'_> {
    pub(super) fn obstacles(&self, steps: &[Step], stuck: &[(u64, Stuck)]) -> Vec<String> {
        let mut all = Vec::new();
        for why in [Stuck::NoMajority, Stuck::NoRoom, Stuck::NoThirdNode] {
            let groups: Vec<u64> = stuck.iter().filter(|it| it.1 == why).map(|it| it.0).collect();
            all.extend((!groups.is_empty()).then(|| match why {
                Stuck::NoMajority => {
                    let groups = named(&groups);
                    format!(
                        "{groups} cannot change until a majority of replicas is healthy and \
                         reachable"
                    )
                }
                Stuck::NoRoom | Stuck::NoThirdNode => self.no_target(&groups, why),
            }));
        }
        all.extend(self.stalled_moves(steps));
        let mut held = self.survey.answers.values().flat_map(|answer| &answer.replicas);
        if !self.survey.repairs && held.any(|held| held.damaged) {
            all.push("damaged replicas are not rebuilt while --repair-after is 0ms".to_owned());
        }
        all.extend(self.map.reshardings.iter().filter_map(|one| {
            let why = obstacle(self.map, self.survey, one)
                .or_else(|| hindrance(self.map, self.survey, &one.parents))?;
            Some(format!("the {} of {} is blocked: {why}", kind(one), named(&one.parents)))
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
        if self.policy.balancing && !self.balances() {
            let is_silent = |id: &u64| {
                self.nodes.iter().any(|it| it.id == *id && it.state == NodeState::Silent)
            };
            let nodes = node_names(&self.unreachable().filter(is_silent).collect());
            all.push(format!("balancing waits until all nodes respond (unreachable: {nodes})"));
        }
        if steps.is_empty() && self.map.moves.is_empty() && self.map.reshardings.is_empty() {
            all.extend(self.zone_risk());
        }
        all
    }

    fn unreachable(&self) -> impl Iterator<Item = u64> {
        let nodes = self.map.nodes.iter().filter(|node| !node.is_gone()).map(|node| node.id);
        nodes.filter(|id| !self.survey.answers.contains_key(id))
    }

    /// Explains why the nodes that lack a replica of these groups cannot take one.
    fn no_target(&self, groups: &[u64], why: Stuck) -> String {
        let [mut down, mut vacant, mut excluded, mut full] = [const { BTreeSet::new() }; 4];
        for node in &self.map.nodes {
            let holds = |group| self.groups[group].iter().any(|it| it.node_id == node.id);
            let cause = match node.state() {
                _ if groups.iter().all(holds) => continue,
                MapNodeState::Removed | MapNodeState::Leaving => continue,
                MapNodeState::Vacant => &mut vacant,
                _ if !is_in(node, &self.policy.replica_zones) => &mut excluded,
                _ if !self.survey.answers.contains_key(&node.id) => &mut down,
                _ if why == Stuck::NoRoom => &mut full,
                _ => continue,
            };
            cause.insert(node.id);
        }
        let excluded = nodes_are(&excluded)
            .map(|nodes| format!("{nodes} excluded by `kvctl cluster set replica-zones`"));
        let causes = [start_nodes(&down), start_vacant(&vacant), add_space(&full), excluded];
        let causes: Vec<String> = causes.into_iter().flatten().collect();
        let names = named(groups);
        if !causes.is_empty() {
            return format!("too few nodes can take a replica of {names}: {}", causes.join(", "));
        }
        let less = if groups == [0] {
            ""
        } else {
            ", or lower the count with `kvctl cluster set replicas`"
        };
        format!("too few nodes have space for {names}; start another one with --join{less}")
    }

    /// Explains why planned or started moves make no progress.
    fn stalled_moves(&self, steps: &[Step]) -> Vec<String> {
        let planned = steps.iter().map(|step| step.shard);
        let mut leaderless: Vec<u64> =
            self.map.moves.iter().map(|one| one.shard).chain(planned).collect();
        leaderless.retain(|group| {
            let mut held = self.groups[group].iter().filter_map(|it| self.survey.held(*group, it));
            held.all(|held| held.leads_in == 0)
        });
        leaderless.sort_unstable();
        let leaderless = (!leaderless.is_empty())
            .then(|| format!("{} cannot change without a leader", named(&leaderless)));
        let is_full = |id: &u64| self.survey.answers.get(id).is_some_and(|it| it.free_bytes == 0);
        let moves = self.map.moves.iter();
        let targets =
            moves.filter_map(|it| Some(self.map.replica(it.shard, it.add_replica_id)?.node_id));
        leaderless.into_iter().chain(add_space(&targets.filter(is_full).collect())).collect()
    }

    /// Reports groups that depend on one zone although the cluster has the nodes to avoid that.
    fn zone_risk(&self) -> Option<String> {
        let is_complete = |group: &u64| self.groups[group].iter().all(|it| it.is_voter());
        let groups: Vec<u64> = self.at_zone_risk.iter().copied().filter(is_complete).collect();
        let largest = groups.iter().map(|id| self.survey.bytes(*id, self.groups[id])).max()?;
        if !domains(self.map, |_| true).can_spread(self.map.replicas_wanted as usize) {
            return None;
        }
        let mut faults = Faults { unreachable: self.unreachable().collect(), ..Faults::default() };
        for (node, answer) in &self.survey.answers {
            let held = answer.replicas.iter().map(|held| held.bytes).sum();
            faults.check_disk(*node, held, answer.free_bytes, largest);
        }
        let blocker = zone_blocker(self.map, &faults);
        Some(format!("{} would not survive the loss of a zone: {blocker}", named(&groups)))
    }
}
