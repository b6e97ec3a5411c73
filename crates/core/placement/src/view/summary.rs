//! The summary line and the problem list of `status`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{
    MapNodeState, MapShard, NodePhase, Problem, ShardingProblem, ShardingProblemKind,
};
use quorate_util::units::format_rounded;

use super::remedies::Cause;
use super::{ClusterView, Divergence, META, NodeView, ShardView, Unavailability};
use crate::gaps::{self, Gap};
use crate::groups_at_zone_risk;
use crate::maintenance;
use crate::recovery::kept;

/// The maximum number of shard problems in the summary. Further ones are only counted.
const GROUPS_NAMED_MAX: usize = 3;

impl ClusterView {
    /// Returns the summary line, such as `7 of 8 shards serve; shard 3 has no leader for 4 s (needs
    /// 2 of n1 n2 n3; has n2)`.
    pub fn summary(&self) -> String {
        if self.responding() == 0 {
            let refusing = self.refusing().map(|sentence| format!(": {sentence}"));
            return format!("no node answers{}", refusing.unwrap_or_default());
        }
        let total = self.user_shards().count();
        if total == 0 {
            return format!("{}; the cluster has no map yet", self.nodes_summary());
        }
        let serving = self.serving();
        let mut parts = vec![format!("{serving} of {total} shards serve")];
        let mut groups = self.diverged();
        groups.extend(self.unavailable_shards());
        let more = groups.split_off(groups.len().min(GROUPS_NAMED_MAX));
        parts.extend(groups);
        if !more.is_empty() {
            parts.push(format!("{} more problems", more.len()));
        }
        if parts.len() == 1 || self.responding() < self.nodes.len() {
            parts.push(self.nodes_summary());
        }
        parts.extend(self.storage_summary());
        match self.writable_without_quorum() {
            0 => {}
            1 => parts.push("1 CRDT shard accepts updates without a quorum".into()),
            count => parts.push(format!("{count} CRDT shards accept updates without a quorum")),
        }
        parts.join("; ")
    }

    /// Summarizes the nodes: `1 of 3 nodes answers; n2 n3 cannot be reached from here`.
    fn nodes_summary(&self) -> String {
        // Once the members are known, a silent endpoint that is none of them is not a node.
        let is_node = |it: &&NodeView| it.id.is_some() || it.status.is_ok() || self.map.is_none();
        let (responding, total) = (self.responding(), self.nodes.iter().filter(is_node).count());
        let nodes = if total == 1 { "node" } else { "nodes" };
        let verb = if responding == 1 { "answers" } else { "answer" };
        let message = format!("{responding} of {total} {nodes} {verb}");
        let hidden = self.named(|node| node.reachable_via_peers);
        let hidden = hidden.map(|names| format!("{names} cannot be reached from here"));
        let parts = [Some(message), hidden, self.refusing()];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    /// Lists the nodes that reject this client: `n2 refuses this client`.
    fn refusing(&self) -> Option<String> {
        let refusing = self.nodes.iter().filter(|node| node.refused).count();
        let verb = if refusing == 1 { "refuses" } else { "refuse" };
        match self.named(|node| node.refused) {
            Some(names) => Some(format!("{names} {verb} this client")),
            // The node's id is unknown.
            None => (refusing > 0).then(|| "its node refuses this client".to_owned()),
        }
    }

    /// Returns the names of the matching nodes, if there are any.
    fn named(&self, is_one: impl Fn(&NodeView) -> bool) -> Option<String> {
        let ones = self.nodes.iter().filter(|node| is_one(node));
        let mut ids: Vec<u64> = ones.filter_map(|node| node.id).collect();
        ids.sort_unstable();
        (!ids.is_empty()).then(|| node_names(&ids))
    }

    /// Lists the nodes whose storage failed: `n2 could not open its storage`.
    fn storage_summary(&self) -> Option<String> {
        let failed = self.nodes.iter().filter(|node| {
            let status = node.status.as_ref();
            status.is_ok_and(|status| status.phase() == NodePhase::StorageFailed)
        });
        let mut failed: Vec<u64> = failed.filter_map(|node| node.id).collect();
        failed.sort_unstable();
        let its = if failed.len() == 1 { "its" } else { "their" };
        let names = (!failed.is_empty()).then(|| node_names(&failed))?;
        Some(format!("{names} could not open {its} storage"))
    }

    /// Returns all problems, the most severe first.
    pub fn problems(&self) -> Vec<String> {
        self.problems_with_remedies().into_iter().map(|it| it.description).collect()
    }

    pub(super) fn problems_with_remedies(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |cause: Cause, all: Vec<String>| {
            problems.extend(all.into_iter().map(|it| cause.problem(it)));
        };
        add(Cause::Diverged, self.diverged());
        add(Cause::Unavailable, self.unavailable_shards());
        for node in &self.nodes {
            if let Some((id, until_ms)) = node.id.zip(node.maintenance_until_ms) {
                let state = if node.is_down() { ", and is down" } else { "" };
                add(Cause::Maintenance, vec![maintenance::describe(id, until_ms) + state]);
                if node.is_down() {
                    continue;
                }
            }
            let described = node.problem.iter().map(|problem| match node.id {
                Some(id) => format!("n{id} ({}) {problem}", node.address),
                None => format!("{} {problem}", node.address),
            });
            add(Cause::of_node(node), described.collect());
        }
        add(
            Cause::Removable,
            self.nodes.iter().filter_map(|node| self.removal_hint(node)).collect(),
        );
        add(Cause::Unstable, self.unstable_nodes());
        add(Cause::Clock, self.clock_problems());
        for status in self.nodes.iter().filter_map(|node| node.status.as_ref().ok()) {
            add(
                Cause::Warning,
                status.warnings.iter().map(|it| format!("n{} {it}", status.node_id)).collect(),
            );
        }
        for shard in &self.shards {
            let describe = |(node, what): &(u64, &str)| {
                format!("the replica of {} on n{node} {what}", shard.name())
            };
            add(Cause::Replica, shard.unhealthy.iter().map(describe).collect());
        }
        add(Cause::Journal, self.journal_problems());
        add(Cause::Change, self.changes());
        add(Cause::VersionHeld, self.version_hold().into_iter().collect());
        add(Cause::UnderReplicated, self.map.iter().filter_map(kept::describe).collect());
        add(Cause::Keyspace, self.keyspace_problems());
        let mut by_factor: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
        for shard in self.under_replicated() {
            by_factor.entry(shard.replicas_wanted).or_default().push(shard.id);
        }
        // Removed nodes stay in the map, so this cluster has never had another.
        let is_single = self.map.as_ref().is_some_and(|map| map.nodes.len() == 1);
        let cause = if is_single { Cause::SingleNode } else { Cause::UnderReplicated };
        for (wanted, thin) in by_factor {
            let (names, has) = (shards(&thin), if thin.len() == 1 { "has" } else { "have" });
            let text = format!("UNDER_REPLICATED: {names} {has} fewer than {wanted} replicas");
            add(cause, vec![text]);
        }
        let at_risk = self.map.as_ref().map(groups_at_zone_risk).unwrap_or_default();
        if !at_risk.is_empty() {
            let groups = group_names(&at_risk);
            let text = format!("ZONE_RISK: {groups} would not survive the loss of a zone");
            add(Cause::ZoneRisk, vec![text]);
        }
        for problem in self.sharding_problems() {
            let (cause, prefix) = match problem.kind() {
                ShardingProblemKind::OversizedShard => (Cause::OversizedShard, "OVERSIZED_SHARD: "),
                ShardingProblemKind::UnevenLoad => (Cause::UnevenLoad, "UNEVEN_LOAD: "),
                ShardingProblemKind::ShardLimit => (Cause::ShardLimit, "SHARD_LIMIT: "),
                // A kind from a later release.
                ShardingProblemKind::Unspecified => (Cause::Warning, ""),
            };
            add(cause, vec![format!("{prefix}{}", problem.description)]);
        }
        for Gap { kind, keyspace, detail } in self.map.iter().flat_map(gaps::find) {
            let text = format!("{}: keyspace {keyspace} {detail}", kind.name().to_uppercase());
            add(Cause::Gap(kind), vec![text]);
        }
        problems
    }

    /// Names the nodes that keep the cluster version from rising.
    fn version_hold(&self) -> Option<String> {
        let held = |node: &NodeView| node.status.as_ref().map_or(0, |it| it.held_cluster_version);
        let names = self.named(|node| held(node) > 0)?;
        let version = self.nodes.iter().map(held).max()?;
        Some(format!(
            "VERSION_HELD: the cluster stays at version {version} (--hold-cluster-version on \
             {names})"
        ))
    }

    /// Returns what the leader of the meta group reports. A deposed one may still report its own.
    fn sharding_problems(&self) -> &[ShardingProblem] {
        let leader = self.shards.iter().find(|it| it.id == META).and_then(|it| it.leader);
        let mut statuses = self.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        statuses.find(|it| Some(it.node_id) == leader).map_or(&[], |it| &it.sharding_problems)
    }

    /// Suggests removing a member that is down and has no replicas left. Repair moves a dead node's
    /// replicas away, but leaves the node in the map.
    fn removal_hint(&self, node: &NodeView) -> Option<String> {
        let id = node.id.filter(|_| node.is_down() && self.responding() > 0)?;
        let map = self.map.as_ref()?;
        let mut replicas = map.groups().flat_map(|(_, replicas)| replicas);
        let is_removable = map.node(id)?.state() == MapNodeState::Unspecified
            && node.maintenance_until_ms.is_none()
            && replicas.all(|replica| replica.node_id != id);
        is_removable.then(|| {
            format!("n{id} holds no replicas; if it will not return, run `kvctl node remove {id}`")
        })
    }

    /// Describes the membership changes and moves in progress.
    fn changes(&self) -> Vec<String> {
        let Some(map) = &self.map else { return Vec::new() };
        let nodes = map.nodes.iter().filter_map(|node| match node.state() {
            MapNodeState::Leaving => Some(format!("n{} is being decommissioned", node.id)),
            MapNodeState::Vacant if !node.name.is_empty() => {
                Some(format!("n{} ({}) waits for an empty data directory", node.id, node.name))
            }
            MapNodeState::Vacant => Some(format!("n{} waits for an empty data directory", node.id)),
            MapNodeState::Unspecified | MapNodeState::Removed => None,
        });
        let moves = map.moves.iter().map(|one| {
            format!("{} moves ({}); `kvctl moves` shows how far", shards(&[one.shard]), one.why)
        });
        nodes.chain(moves).collect()
    }

    /// Describes the keyspaces that reject some or all requests.
    fn keyspace_problems(&self) -> Vec<String> {
        let Some(map) = &self.map else { return Vec::new() };
        let problems = map.keyspaces.iter().filter_map(|keyspace| {
            let (name, shards) = (&keyspace.name, map.shards_in(keyspace.id));
            if keyspace.is_dropping() {
                Some(format!("keyspace {name} is being dropped"))
            } else if shards.iter().any(MapShard::is_creating) {
                Some(format!("keyspace {name} has shards that are being created"))
            } else {
                keyspace.over_quota.then(|| {
                    format!(
                        "OVER_QUOTA: keyspace {name} rejects writes other than deletes (kvctl \
                         keyspace alter {name} --max-bytes)"
                    )
                })
            }
        });
        problems.collect()
    }

    fn under_replicated(&self) -> impl Iterator<Item = &ShardView> {
        self.user_shards().filter(|shard| shard.under_replicated)
    }

    /// Describes diverged shards. This is the most severe problem, because reads may be wrong.
    fn diverged(&self) -> Vec<String> {
        let diverged = self.shards.iter().filter_map(|shard| {
            let Divergence { index, sides } = shard.diverged.as_ref()?;
            let sides: Vec<String> = sides.iter().map(|nodes| node_names(nodes)).collect();
            let sides = sides.join(" | ");
            let name = shard.name();
            Some(format!("DIVERGED: the replicas of {name} differ at index {index} ({sides})"))
        });
        diverged.collect()
    }

    /// Describes the unavailable shards, grouped by cause and voters.
    fn unavailable_shards(&self) -> Vec<String> {
        type Kind<'a> = (std::mem::Discriminant<Unavailability>, &'a [u64], &'a [u64], Option<u64>);
        let mut groups: Vec<(Kind, Vec<&ShardView>)> = Vec::new();
        for shard in &self.shards {
            let Some(unavailable) = &shard.unavailable else { continue };
            let leader = match unavailable {
                Unavailability::LeaderUnreachable { leader }
                | Unavailability::NoQuorum { leader } => Some(*leader),
                Unavailability::NoLeader { .. } | Unavailability::NoReplicaReachable => None,
            };
            let kind = (
                std::mem::discriminant(unavailable),
                &shard.voters[..],
                &shard.present[..],
                leader,
            );
            match groups.iter_mut().find(|(known, members)| {
                *known == kind && members[0].id != META && shard.id != META
            }) {
                Some((_, members)) => members.push(shard),
                None => groups.push((kind, vec![shard])),
            }
        }
        let cuts = self.cuts();
        groups.into_iter().filter_map(|(_, members)| describe_outage(&members, &cuts)).collect()
    }
}

impl ShardView {
    /// Returns the shard's name for use in messages.
    pub fn name(&self) -> String {
        shards(&[self.id])
    }
}

/// Describes shards that are unavailable for the same reason, with the longest outage among them.
fn describe_outage(members: &[&ShardView], cuts: &[(u64, u64)]) -> Option<String> {
    let shard = members.iter().max_by_key(|shard| &shard.unavailable)?;
    let ids: Vec<u64> = members.iter().map(|shard| shard.id).collect();
    let (names, has) = (shards(&ids), if ids.len() == 1 { "has" } else { "have" });
    let is = if ids.len() == 1 { "is" } else { "are" };
    let quorum = shard.voters.len() / 2 + 1;
    let needs = |present: &[u64]| match &shard.voters[..] {
        [] => String::new(),
        voters => {
            let present = Vec::from_iter(present.iter().copied().filter(|it| voters.contains(it)));
            let among = cuts.iter().filter(|(a, b)| present.contains(a) && present.contains(b));
            let links: String =
                among.map(|(a, b)| format!(" n{a}-n{b}")).collect::<Vec<_>>().concat();
            let but = if links.is_empty() { "" } else { ", but no link" };
            let present = if present.is_empty() { "none".into() } else { node_names(&present) };
            format!(" (needs {quorum} of {}; has {present}{but}{links})", node_names(voters))
        }
    };
    Some(match shard.unavailable.as_ref()? {
        Unavailability::NoLeader { since } => {
            let since = since.map(|since| format!(" for {}", format_rounded(since)));
            format!("{names} {has} no leader{}{}", since.unwrap_or_default(), needs(&shard.present))
        }
        Unavailability::LeaderUnreachable { leader } => {
            format!("{names} {is} led by n{leader}, which does not answer")
        }
        Unavailability::NoQuorum { leader } => {
            let led = format!("{names} {is} led by n{leader}, which hears from no quorum");
            format!("{led}{}", needs(&shard.present))
        }
        Unavailability::NoReplicaReachable => {
            format!("{names} {has} no replica that answers{}", needs(&[]))
        }
    })
}

/// Formats shard ids: `shard 3`, `shards 3 5 7`, `shards 1–8`, `the meta group`.
fn shards(ids: &[u64]) -> String {
    match ids {
        [META] => "the meta group".into(),
        [id] => format!("shard {id}"),
        ids => {
            let mut runs: BTreeMap<u64, u64> = BTreeMap::new();
            for &id in ids {
                match runs.last_entry() {
                    Some(mut run) if *run.get() + 1 == id => *run.get_mut() = id,
                    _ => {
                        runs.insert(id, id);
                    }
                }
            }
            let runs = runs.into_iter().map(|(first, last)| match last - first {
                0 => format!("{first}"),
                1 => format!("{first} {last}"),
                _ => format!("{first}–{last}"),
            });
            format!("shards {}", runs.collect::<Vec<_>>().join(" "))
        }
    }
}

/// Formats group ids: `the meta group and shards 1–8`.
pub fn group_names(ids: &BTreeSet<u64>) -> String {
    match &Vec::from_iter(ids.iter().copied())[..] {
        [META, rest @ ..] if !rest.is_empty() => format!("the meta group and {}", shards(rest)),
        ids => shards(ids),
    }
}

/// Formats node ids: `n1 n2 n3`.
pub fn node_names(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("n{id}")).collect::<Vec<_>>().join(" ")
}
