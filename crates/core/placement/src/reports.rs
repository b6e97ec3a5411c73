//! The nodes' reports about their replicas, and helpers that name groups and nodes in messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::raft::v1::{AssessResponse, HeldReplica, SplitKeyOffer, SurveyResponse};
use quorate_proto::v1::{ClusterMap, MapReplica};

use crate::load::ShardLoad;
use crate::planner::usable_bytes;

/// The reports of all reachable nodes at one time, with the settings for acting on them.
#[derive(Clone, Debug, Default)]
pub struct NodeReports {
    /// The reports, by node id.
    pub by_node: BTreeMap<u64, SurveyResponse>,
    /// The nodes that have been unreachable for `--repair-after`, whose replicas are rebuilt.
    pub lost: BTreeSet<u64>,
    /// The nodes that would be lost but for gossip, and whether each is alive now.
    pub repair_deferred: BTreeMap<u64, bool>,
    /// The nodes that gossip reports as down.
    pub down: BTreeSet<u64>,
    /// The time of the reports, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether damaged replicas are rebuilt.
    pub repair_enabled: bool,
    /// When shards are split and merged.
    pub limits: ShardLimits,
    /// The requests of each shard.
    pub load: BTreeMap<u64, ShardLoad>,
    /// Whether an uneven load is being spread.
    pub is_spreading: bool,
    /// The shards to split for their load.
    pub too_busy: BTreeSet<u64>,
    /// For how long each shard has been empty or idle.
    pub quiet: BTreeMap<u64, QuietTimes>,
    /// Where leaders offer to split their shards, by shard and whether it is for load.
    pub split_offers: BTreeMap<(u64, bool), SplitKeyOffer>,
    /// The details for a shard recovery, by node id.
    pub assessments: BTreeMap<u64, AssessResponse>,
}

/// The settings for automatic splits and merges. 0 disables each.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardLimits {
    /// The size above which a shard is split.
    pub split_bytes: u64,
    /// The requests per second above which a shard is split even if the nodes are evenly loaded.
    pub split_load: u64,
    /// The size up to which two shards are merged.
    pub merge_bytes: u64,
    /// For fault tests: small shards merge at this age, whatever their load.
    pub merge_delay: Option<Duration>,
}

/// For how long a shard has been in each state without interruption.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuietTimes {
    /// Without keys.
    pub empty: Duration,
    /// Small enough to be merged, and with too few requests to matter for the balance.
    pub idle: Duration,
}

impl NodeReports {
    /// Returns a replica's report, if its node sent one.
    #[must_use]
    pub fn replica(&self, group: u64, replica: &MapReplica) -> Option<&HeldReplica> {
        let reported = &self.by_node.get(&replica.node_id)?.replicas;
        let at = reported.binary_search_by_key(&group, |reported| reported.shard).ok()?;
        Some(&reported[at]).filter(|reported| reported.replica_id == replica.replica_id)
    }

    /// Returns whether a replica is reported, and is neither lost nor damaged.
    #[must_use]
    pub fn is_healthy(&self, group: u64, replica: &MapReplica) -> bool {
        !replica.is_lost() && self.replica(group, replica).is_some_and(|reported| !reported.damaged)
    }

    /// Returns whether a replica is healthy but has applied nothing, so it cannot seed a repair.
    pub(crate) fn is_empty(&self, group: u64, replica: &MapReplica) -> bool {
        self.is_healthy(group, replica)
            && self.replica(group, replica).is_some_and(|it| it.applied == 0)
    }

    /// Returns whether a replica is healthy and not empty.
    pub(crate) fn has_data(&self, group: u64, replica: &MapReplica) -> bool {
        self.is_healthy(group, replica) && !self.is_empty(group, replica)
    }

    /// Whether a node has been unreachable for `--repair-after`, and still is.
    pub(crate) fn is_lost(&self, node: u64) -> bool {
        self.lost.contains(&node) && !self.by_node.contains_key(&node)
    }

    /// Returns whether more than half of these replicas are healthy and hold the group's state.
    /// Read replicas are not counted.
    pub(crate) fn has_majority<'a>(
        &self,
        group: u64,
        replicas: impl Iterator<Item = &'a MapReplica>,
    ) -> bool {
        let counts = |it| self.is_healthy(group, it) && !self.is_empty(group, it);
        replicas.filter(|it| !it.reader).map(|it| if counts(it) { 1 } else { -1 }).sum::<i32>() > 0
    }

    /// Returns whether a replica is damaged, but still votes and is repaired by its node.
    pub(crate) fn is_repaired_in_place(&self, group: u64, replica: &MapReplica) -> bool {
        !replica.is_lost() && self.replica(group, replica).is_some_and(|it| it.log_intact)
    }

    /// Like [`NodeReports::has_majority`], but a damaged replica counts if its log is intact and a
    /// healthy one has the state.
    pub(crate) fn has_voting_majority<'a>(
        &self,
        group: u64,
        replicas: impl Iterator<Item = &'a MapReplica>,
    ) -> bool {
        let (mut margin, mut has_state) = (0, false);
        for voter in replicas.filter(|it| !it.reader) {
            let has_data = self.has_data(group, voter);
            has_state |= has_data;
            margin += if has_data || self.is_repaired_in_place(group, voter) { 1 } else { -1 };
        }
        has_state && margin > 0
    }

    /// Returns whether a group has a majority, which during a move takes both sets of voters.
    pub(crate) fn can_elect(&self, map: &ClusterMap, group: u64, replicas: &[MapReplica]) -> bool {
        let ids = map.move_of(group).map_or([0, 0], |it| [it.add_replica_id, it.remove_replica_id]);
        let without = |id| replicas.iter().filter(move |it| it.replica_id != id);
        ids.into_iter().all(|id| self.has_voting_majority(group, without(id)))
    }

    /// Compares a replica's digest with the one that a majority of `all` agrees on. Returns the
    /// newest index at which both exist, and whether they are equal. Read replicas have no vote.
    #[must_use]
    pub fn compare_digest(
        &self,
        group: u64,
        all: &[MapReplica],
        replica: &MapReplica,
    ) -> Option<(u64, bool)> {
        let voters = all.iter().filter(|it| !it.reader);
        let count = voters.clone().count();
        let healthy = voters.filter_map(|it| self.replica(group, it)).filter(|it| !it.damaged);
        let is_agreed =
            |mark| healthy.clone().filter(|it| it.digests.contains(mark)).count() * 2 > count;
        self.replica(group, replica)?.digests.iter().find_map(|own| {
            let mut marks = healthy.clone().flat_map(|it| &it.digests);
            let agreed = marks.find(|mark| mark.applied == own.applied && is_agreed(mark))?;
            Some((own.applied, agreed == own))
        })
    }

    /// Returns the term and node of the group's newest reported leader.
    #[must_use]
    pub fn leader(&self, map: &ClusterMap, group: u64) -> Option<(u64, u64)> {
        let led = |it: &MapReplica| Some((self.replica(group, it)?.leads_in, it.node_id));
        map.replicas_of(group).iter().filter_map(led).max().filter(|(term, _)| *term > 0)
    }

    /// Returns the node that an operator has chosen to lead a group.
    pub(crate) fn pinned_leader(&self, group: u64, replicas: &[MapReplica]) -> Option<u64> {
        let is_pinned = |it: &&MapReplica| self.replica(group, it).is_some_and(|held| held.pinned);
        replicas.iter().find(is_pinned).map(|replica| replica.node_id)
    }

    /// Returns whether a node is reachable, and has room for a further replica of this size.
    pub(crate) fn has_room(&self, node: u64, bytes: u64) -> bool {
        self.by_node.get(&node).is_some_and(|report| {
            let held: u64 = report.replicas.iter().map(total_bytes).sum();
            report.free_bytes > 0 && held + bytes <= usable_bytes(held + report.free_bytes)
        })
    }

    /// Returns the index of the shard's seal, if any of these replicas has applied it.
    #[must_use]
    pub fn seal(&self, shard: u64, replicas: &[MapReplica]) -> Option<u64> {
        replicas
            .iter()
            .filter_map(|it| self.replica(shard, it))
            .map(|it| it.sealed_at)
            .find(|at| *at > 0)
    }

    /// Returns the bytes of the keys and values in the largest of these replicas.
    pub(crate) fn user_bytes(&self, group: u64, replicas: &[MapReplica]) -> u64 {
        let reported = replicas.iter().filter_map(|it| self.replica(group, it));
        reported.map(|it| it.bytes).max().unwrap_or(0)
    }

    /// Returns the bytes that a copy of the largest of these replicas needs.
    #[must_use]
    pub fn bytes(&self, group: u64, replicas: &[MapReplica]) -> u64 {
        let reported = replicas.iter().filter_map(|it| self.replica(group, it));
        reported.map(total_bytes).max().unwrap_or(0)
    }
}

/// Returns the size of a replica, including its intents, decisions and expiry index.
#[must_use]
pub fn total_bytes(replica: &HeldReplica) -> u64 {
    replica.bytes.saturating_add(replica.other_bytes)
}

/// Formats groups as `shard 3` or `the meta group and 7 more shards`.
pub(crate) fn group_names(groups: &[u64]) -> String {
    match groups {
        [] => "no shard".to_owned(),
        [0] => "the meta group".to_owned(),
        [shard] => format!("shard {shard}"),
        [first, second] => format!("{} and {}", group_names(&[*first]), group_names(&[*second])),
        [first, more @ ..] => format!("{} and {} more shards", group_names(&[*first]), more.len()),
    }
}

/// Formats node ids as `n1 n2`.
pub(crate) fn node_names(nodes: &BTreeSet<u64>) -> String {
    nodes.iter().map(|id| format!("n{id}")).collect::<Vec<_>>().join(" ")
}

/// Returns `n1 is` or `n1 n2 are`, or `None` if there are no nodes.
pub(crate) fn nodes_are(nodes: &BTreeSet<u64>) -> Option<String> {
    let verb = if nodes.len() == 1 { "is" } else { "are" };
    (!nodes.is_empty()).then(|| format!("{} {verb}", node_names(nodes)))
}

/// Returns the groups that have a replica on `node`.
pub(crate) fn groups_on(map: &ClusterMap, node: u64) -> Vec<u64> {
    let there = map.groups().filter(|(_, of)| of.iter().any(|replica| replica.node_id == node));
    there.map(|(group, _)| group).collect()
}

/// Returns whether the map places any replica on the node.
pub(crate) fn holds_replicas(map: &ClusterMap, node: u64) -> bool {
    map.groups().flat_map(|(_, replicas)| replicas).any(|replica| replica.node_id == node)
}
