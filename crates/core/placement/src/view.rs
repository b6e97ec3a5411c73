//! A view of the cluster, merged from the status reports of its nodes.
//!
//! Each node reports its own status, so no quorum is needed. Where reports differ, the higher term
//! or epoch wins. kvctl and the nodes both take their verdicts from here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::duration::std_duration;
use quorate_proto::v1::{
    ClusterHealth, ClusterMap, DiskLevel, GetStatusResponse, MapKeyspace, MapNodeState, NodePhase,
    ReplicaHealth, ReplicaRole, ReplicaStatus,
};

mod clocks;
mod gray;
mod journals;
mod links;
mod overview;
mod remedies;
mod summary;
#[cfg(any(test, debug_assertions))]
#[doc(hidden)]
pub mod testing;
mod tolerance;

pub use summary::{group_names, node_names};

/// The group that replicates the cluster map.
pub const META: u64 = 0;

/// The result of requesting the status from one address.
#[derive(Clone, Debug)]
pub struct NodeResponse {
    /// The node, if it is known.
    pub id: Option<u64>,
    /// The address, as given or from the map.
    pub address: String,
    /// The status, or an error message.
    pub status: Result<GetStatusResponse, String>,
    /// Whether the node rejected this client, because of overload or its credentials.
    pub refused: bool,
}

/// The state of the cluster according to its reachable nodes.
#[derive(Debug)]
pub struct ClusterView {
    /// The nodes, those with problems first.
    pub nodes: Vec<NodeView>,
    /// The shards in order of their ids, the meta group first.
    pub shards: Vec<ShardView>,
    /// The newest known map.
    pub map: Option<ClusterMap>,
}

/// The state of one node.
#[derive(Debug)]
pub struct NodeView {
    /// The node's id, or `None` for an unreachable address that is not in the map.
    pub id: Option<u64>,
    /// The address at which its status was requested.
    pub address: String,
    /// The status, or an error message.
    pub status: Result<GetStatusResponse, String>,
    /// A description of the node's problem, to be printed after its name.
    pub problem: Option<String>,
    /// Whether the node is unreachable from this client, but connected to a reachable node.
    pub reachable_via_peers: bool,
    /// Whether the node rejected this client, because of overload or its credentials.
    pub refused: bool,
    /// Whether the node is being decommissioned.
    pub is_leaving: bool,
    /// When the node's maintenance ends, in Unix milliseconds, if it has one.
    pub maintenance_until_ms: Option<u64>,
    /// How far the node's wall clock is ahead of the median, in milliseconds, if known.
    pub clock_ahead_ms: Option<i64>,
}

impl NodeView {
    /// Returns whether neither this client nor any reachable node can reach the node.
    fn is_down(&self) -> bool {
        self.status.is_err() && !self.reachable_via_peers && !self.refused
    }

    /// Returns whether the node's replicas can vote, now and from now on.
    fn takes_part(&self) -> bool {
        self.status.as_ref().map_or(!self.is_down(), |status| {
            status.live
                && !matches!(
                    status.phase(),
                    NodePhase::Forming | NodePhase::Draining | NodePhase::StorageFailed
                )
        })
    }
}

/// The state of one shard.
#[derive(Debug)]
pub struct ShardView {
    /// The shard's id; 0 is the meta group.
    pub id: u64,
    /// The node ids of the voters, sorted.
    pub voters: Vec<u64>,
    /// The node ids of the read replicas.
    pub readers: Vec<u64>,
    /// The nodes that reported a replica of this shard.
    pub present: Vec<u64>,
    /// The leader's node id, as reported by the leader or, if only this client cannot reach it, by
    /// its followers.
    pub leader: Option<u64>,
    /// The highest reported term.
    pub term: u64,
    /// The highest reported commit index.
    pub commit: u64,
    /// The applied index of the leader, else of the replica that is furthest ahead.
    pub applied: u64,
    /// The lag of the voter that is furthest behind, in entries, and its node, or `None` if the
    /// progress of a voter is not known.
    pub lag: Option<(u64, u64)>,
    /// Number of keys.
    pub keys: u64,
    /// Size of keys and values in bytes.
    pub bytes: u64,
    /// The nodes with an unhealthy replica, each with a description.
    pub unhealthy: Vec<(u64, &'static str)>,
    /// Evidence that the replicas have diverged, if any.
    pub diverged: Option<Divergence>,
    /// Why the shard is unavailable, or `None` if it is available.
    pub unavailable: Option<Unavailability>,
    /// The replication factor of the shard, or 0 if it is unknown.
    pub replicas_wanted: usize,
    /// Whether the shard has fewer replicas than the replication factor.
    pub under_replicated: bool,
    /// Whether one of the replicas is being moved.
    pub moves: bool,
}

/// Replicas that hold different rows after applying the same entries, so that some return wrong
/// data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The lowest index at which their digests differ.
    pub index: u64,
    /// The nodes grouped by their digest at that index, largest group first.
    pub sides: Vec<Vec<u64>>,
}

/// The reason why a shard is unavailable.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unavailability {
    /// No reported replica leads or knows the leader.
    NoLeader {
        /// How long it has had no leader, as far as a replica knows.
        since: Option<Duration>,
    },
    /// The replicas name a leader that neither this client nor any reachable node can reach.
    LeaderUnreachable {
        /// The node of that leader.
        leader: u64,
    },
    /// The leader is in contact with fewer than a majority of the voters.
    NoQuorum {
        /// The leader.
        leader: u64,
    },
    /// No replica is reachable.
    NoReplicaReachable,
}

impl ClusterView {
    /// Merges the nodes' reports with the latest known map.
    pub fn new(responses: Vec<NodeResponse>, map: Option<ClusterMap>) -> ClusterView {
        let connected = connected(&responses);
        let mut nodes = nodes(responses, &connected);
        for node in &mut nodes {
            let known = map.as_ref().zip(node.id).and_then(|(map, id)| map.node(id));
            node.is_leaving = known.is_some_and(|known| known.state() == MapNodeState::Leaving);
            node.maintenance_until_ms =
                known.map(|it| it.maintenance_until_ms).filter(|ms| *ms != 0);
        }
        let replicas = replicas(&nodes);
        let mut ids: BTreeSet<u64> = replicas.keys().copied().collect();
        if let Some(map) = &map {
            // Omit the parents and children of splits and merges that own no keys.
            ids.retain(|id| map.resharding_of(*id).is_none() && map.children_of(*id).is_empty());
            ids.insert(META);
            ids.extend(map.all_shards().map(|shard| shard.id));
            ids.retain(|id| *id == META || !is_out_of_service(map, *id));
        }
        let none = Vec::new();
        let shards = ids
            .into_iter()
            .map(|id| shard(id, replicas.get(&id).unwrap_or(&none), map.as_ref(), &connected))
            .collect();
        ClusterView { nodes, shards, map }
    }

    /// Returns the shards that hold keys: all but the meta group.
    pub fn user_shards(&self) -> impl Iterator<Item = &ShardView> {
        self.shards.iter().filter(|shard| shard.id != META)
    }

    /// Returns the number of available shards, excluding the meta group.
    pub fn serving(&self) -> usize {
        self.user_shards().filter(|shard| shard.unavailable.is_none()).count()
    }

    /// Returns the pairs of running nodes whose link is broken, lower id first.
    fn cuts(&self) -> Vec<(u64, u64)> {
        links::cuts(&self.nodes).into_keys().collect()
    }

    /// Returns the number of nodes that reported their status.
    pub fn responding(&self) -> usize {
        self.nodes.iter().filter(|node| node.status.is_ok()).count()
    }

    /// Returns the name of a node, if it has one.
    pub fn name_of(&self, node: &NodeView) -> Option<&str> {
        Some(self.map.as_ref()?.node(node.id?)?.name.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns the verdicts as a node reports them.
    pub fn health(&self) -> ClusterHealth {
        let silent = self.nodes.iter().filter(|it| it.status.is_err()).filter_map(|it| it.id);
        ClusterHealth {
            healthy: self.healthy(),
            summary: self.summary(),
            problems: self.problems(),
            shards: self.user_shards().count() as u64,
            serving_shards: self.serving() as u64,
            silent_node_ids: Vec::from_iter(BTreeSet::from_iter(silent)),
            node_failures_tolerated: self.tolerance().map_or(0, |(it, _)| it.node_failures as u64),
        }
    }

    /// Returns whether shards exist, all are available, and none is known to have diverged.
    pub fn healthy(&self) -> bool {
        let is_healthy =
            |shard: &ShardView| shard.unavailable.is_none() && shard.diverged.is_none();
        self.user_shards().next().is_some() && self.shards.iter().all(is_healthy)
    }
}

/// Returns whether a shard is still being created, or its keyspace is being or has been dropped.
fn is_out_of_service(map: &ClusterMap, id: u64) -> bool {
    let Some(shard) = map.shard(id) else { return id < map.next_shard_id };
    shard.is_creating() || map.keyspace(shard.keyspace).is_some_and(MapKeyspace::is_dropping)
}

/// Returns 0 if the map does not show the shard's keyspace.
fn replicas_wanted(map: &ClusterMap, id: u64) -> usize {
    let shard = map.shard(id).filter(|shard| map.keyspace(shard.keyspace).is_some());
    shard.map_or(0, |shard| map.placement_of(shard).replicas as usize)
}

/// How long a peer connection may be idle and still count as evidence that the peer is alive.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Returns the nodes from which a reachable node has heard recently.
fn connected(responses: &[NodeResponse]) -> BTreeSet<u64> {
    let peers = responses.iter().filter_map(|response| response.status.as_ref().ok());
    peers
        .flat_map(|status| &status.peers)
        .filter(|peer| {
            let silent_for = peer.silent_for.as_ref().map(std_duration);
            peer.connected && silent_for.is_none_or(|silent| silent < SILENCE_MAX)
        })
        .map(|peer| peer.node_id)
        .collect()
}

/// Returns the nodes, those with problems first.
fn nodes(responses: Vec<NodeResponse>, connected: &BTreeSet<u64>) -> Vec<NodeView> {
    let clocks = clocks::ahead_of_median(&responses);
    let mut nodes: Vec<NodeView> = responses
        .into_iter()
        .map(|NodeResponse { id, address, status, refused }| {
            // A node that has lost its directory responds at the address of the member that it was.
            let status = status.and_then(|status| match (id, status.node_id) {
                (Some(_), 0) => Err(format!("an empty node is in its place, {}", status.detail)),
                _ => Ok(status),
            });
            let unreached = status.is_err() && !refused;
            let reachable_via_peers = unreached && id.is_some_and(|id| connected.contains(&id));
            let problem = match &status {
                Err(why) if refused => Some(format!("is up and refuses this client: {why}")),
                Err(why) if reachable_via_peers => {
                    Some(format!("cannot be reached from here: {why}"))
                }
                status => problem(status),
            };
            let clock_ahead_ms = id.and_then(|id| clocks.get(&id).copied());
            NodeView {
                id,
                address,
                problem,
                status,
                reachable_via_peers,
                refused,
                is_leaving: false,
                maintenance_until_ms: None,
                clock_ahead_ms,
            }
        })
        .collect();
    links::add_problems(&mut nodes);
    gray::add_problems(&mut nodes);
    let clock_is_right = |node: &NodeView| !node.clock_ahead_ms.is_some_and(clocks::is_skewed);
    nodes.sort_by_key(|node| {
        (node.problem.is_none(), clock_is_right(node), node.id.unwrap_or(u64::MAX))
    });
    nodes
}

fn problem(status: &Result<GetStatusResponse, String>) -> Option<String> {
    let status = match status {
        Ok(status) => status,
        Err(why) => return Some(format!("does not answer: {why}")),
    };
    let with_detail = |what: &str| match status.detail.as_str() {
        "" => what.to_owned(),
        detail => format!("{what}: {detail}"),
    };
    if !status.live {
        return Some(with_detail("is stuck"));
    }
    match status.phase() {
        NodePhase::Forming if status.node_id == 0 => return Some(with_detail("has no id")),
        NodePhase::Forming => return Some(with_detail("waits for the cluster to form")),
        NodePhase::Starting => return Some(with_detail("is starting")),
        NodePhase::Draining => return Some(with_detail("is shutting down")),
        NodePhase::StorageFailed => return Some(with_detail("could not open its storage")),
        NodePhase::Ready | NodePhase::Unspecified => {}
    }
    match status.disk.as_ref().map(|disk| (disk.level(), disk.writes_refused)) {
        Some((DiskLevel::Critical, _)) => {
            let cause = "its disk is full, so its replicas have stopped until it has space";
            return Some(format!("rejects all writes, even deletes: {cause}"));
        }
        Some((DiskLevel::Low, _) | (_, true)) => {
            return Some("accepts only deletes: its disk is full up to the reserve".into());
        }
        Some((DiskLevel::Ok | DiskLevel::Unspecified, false)) | None => {}
    }
    (!status.ready).then(|| with_detail("is not ready"))
}

/// Groups the reported replicas by shard.
fn replicas(nodes: &[NodeView]) -> BTreeMap<u64, Vec<(u64, &ReplicaStatus)>> {
    let mut replicas: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    for node in nodes {
        let Ok(status) = &node.status else { continue };
        for replica in &status.replicas {
            replicas.entry(replica.shard).or_default().push((status.node_id, replica));
        }
    }
    replicas
}

fn shard(
    id: u64,
    replicas: &[(u64, &ReplicaStatus)],
    map: Option<&ClusterMap>,
    connected: &BTreeSet<u64>,
) -> ShardView {
    let term = replicas.iter().map(|(_, replica)| replica.term).max().unwrap_or(0);
    // A leader of an older term has been deposed and has not noticed it yet.
    let leader = replicas
        .iter()
        .find(|(_, replica)| replica.role() == ReplicaRole::Leader && replica.term == term);
    let newest = leader.or_else(|| replicas.iter().max_by_key(|(_, replica)| replica.commit));
    let voters = voters(id, newest.map(|(_, replica)| *replica), map);
    let mut present: Vec<u64> = replicas.iter().map(|(node, _)| *node).collect();
    present.sort_unstable();
    let furthest = leader.or_else(|| replicas.iter().max_by_key(|(_, replica)| replica.applied));
    let commit = replicas.iter().map(|(_, replica)| replica.commit).max().unwrap_or(0);
    let log_start = map.and_then(|map| map.shard(id)).map_or(0, |shard| shard.min_revision);
    let wanted = map.map_or(0, |map| replicas_wanted(map, id));
    let members = map.map_or(&[][..], |map| map.replicas_of(id));
    let lost = members.iter().filter(|it| it.is_lost() && !it.reader).count();
    let leader_if_available = leader_if_available(&voters, replicas, leader.copied(), connected);
    ShardView {
        id,
        leader: leader_if_available.as_ref().ok().copied().or(leader.map(|(node, _)| *node)),
        term,
        commit,
        applied: furthest.map_or(0, |(_, replica)| replica.applied),
        lag: lag(commit, &voters, replicas, leader.map(|(_, replica)| *replica))
            .map(|(entries, node)| (entries.min(commit.saturating_sub(log_start)), node)),
        keys: furthest.map_or(0, |(_, replica)| replica.keys),
        bytes: furthest.map_or(0, |(_, replica)| replica.bytes),
        unhealthy: replicas
            .iter()
            .filter_map(|(node, replica)| Some((*node, health_problem(replica.health())?)))
            .collect(),
        diverged: diverged(replicas),
        unavailable: leader_if_available.err(),
        readers: members.iter().filter(|it| it.reader).map(|it| it.node_id).collect(),
        replicas_wanted: wanted,
        under_replicated: id != META && !voters.is_empty() && voters.len() < wanted + lost,
        moves: map.is_some_and(|map| map.move_of(id).is_some()),
        voters,
        present,
    }
}

/// Returns the voters' node ids from the group's own configuration, or else from the map.
fn voters(id: u64, replica: Option<&ReplicaStatus>, map: Option<&ClusterMap>) -> Vec<u64> {
    let of_map = || {
        let map = map?;
        if id == META {
            return Some(&map.meta_replicas);
        }
        map.shard(id).map(|shard| &shard.replicas)
    };
    let own = replica.map(|replica| &replica.voters).filter(|voters| !voters.is_empty());
    let mut voters: Vec<u64> = own
        .or_else(of_map)
        .map(|of| {
            of.iter().filter(|member| member.is_voter()).map(|member| member.node_id).collect()
        })
        .unwrap_or_default();
    voters.sort_unstable();
    voters
}

/// Returns the largest lag of any voter and its node id, if all voters' progress is known. Uses
/// each voter's own report, or else the leader's match index.
fn lag(
    commit: u64,
    voters: &[u64],
    replicas: &[(u64, &ReplicaStatus)],
    leader: Option<&ReplicaStatus>,
) -> Option<(u64, u64)> {
    let place = |voter: u64| {
        let own = replicas.iter().find(|(node, _)| *node == voter);
        own.map(|(_, replica)| replica.applied).or_else(|| {
            let progress = leader?.progress.iter().find(|progress| progress.node_id == voter)?;
            // A new leader takes a voter that has not responded to have no entries at all.
            Some(progress.matched).filter(|matched| *matched > 0)
        })
    };
    let lags = voters.iter().map(|voter| Some((commit.saturating_sub(place(*voter)?), *voter)));
    lags.collect::<Option<Vec<_>>>()?.into_iter().max_by_key(|(lag, _)| *lag)
}

/// Compares the digests of replicas at each index for which at least two report one. The reports
/// are from different times, which does not matter: the digest at an index never changes.
fn diverged(replicas: &[(u64, &ReplicaStatus)]) -> Option<Divergence> {
    let mut at: BTreeMap<u64, BTreeMap<&[u8], BTreeSet<u64>>> = BTreeMap::new();
    for (node, replica) in replicas {
        // A replica that is known to be damaged is reported as damaged instead.
        if replica.health() == ReplicaHealth::Damaged {
            continue;
        }
        let marks = replica.marks.iter().map(|mark| (mark.applied, &mark.digest));
        let newest = (replica.digest_applied, &replica.digest);
        for (index, digest) in marks.chain([newest]).filter(|(_, digest)| !digest.is_empty()) {
            at.entry(index).or_default().entry(digest).or_default().insert(*node);
        }
    }
    let (index, by_digest) = at.into_iter().find(|(_, by_digest)| by_digest.len() > 1)?;
    let mut sides: Vec<Vec<u64>> =
        by_digest.into_values().map(|nodes| nodes.into_iter().collect()).collect();
    sides.sort_by_key(|nodes| (std::cmp::Reverse(nodes.len()), nodes[0]));
    Some(Divergence { index, sides })
}

fn health_problem(health: ReplicaHealth) -> Option<&'static str> {
    match health {
        ReplicaHealth::Ok | ReplicaHealth::Unspecified => None,
        ReplicaHealth::Scrubbing => Some("is being checked"),
        ReplicaHealth::Installing => Some("receives a snapshot"),
        ReplicaHealth::Damaged => Some("is damaged"),
    }
}

/// Returns the leader's node id, or the reason why the shard is unavailable.
fn leader_if_available(
    voters: &[u64],
    replicas: &[(u64, &ReplicaStatus)],
    leader: Option<(u64, &ReplicaStatus)>,
    connected: &BTreeSet<u64>,
) -> Result<u64, Unavailability> {
    if replicas.is_empty() {
        return Err(Unavailability::NoReplicaReachable);
    }
    let Some((leader, status)) = leader else {
        // The replica with the newest term knows the current leader best.
        let reported = replicas
            .iter()
            .filter(|(_, replica)| replica.leader_node_id != 0)
            .max_by_key(|(_, replica)| replica.term)
            .map(|(_, replica)| replica.leader_node_id);
        if let Some(leader) = reported
            && !replicas.iter().any(|(node, _)| *node == leader)
        {
            // The shard is available if only this client cannot reach the leader.
            let heard = connected.contains(&leader);
            return if heard {
                Ok(leader)
            } else {
                Err(Unavailability::LeaderUnreachable { leader })
            };
        }
        // A replica that was cut off earlier has missed the leaders since.
        let since = replicas.iter().filter_map(|(_, replica)| replica.leaderless_for.as_ref());
        return Err(Unavailability::NoLeader { since: since.map(std_duration).min() });
    };
    let is_active = |progress: &&quorate_proto::v1::ReplicaProgress| {
        progress.active && voters.contains(&progress.node_id) && progress.node_id != leader
    };
    let active = status.progress.iter().filter(is_active).count() + 1;
    if active <= voters.len() / 2 { Err(Unavailability::NoQuorum { leader }) } else { Ok(leader) }
}

#[cfg(test)]
mod tests;
