//! The view as the Monitor service sends it.

use std::cmp::Reverse;

use quorate_proto::duration::std_duration;
use quorate_proto::v1::{
    ClusterHealth, ClusterMap, GetOverviewResponse, NodeOverview, ShardOverview,
};

use super::{ClusterView, META, NodeView, ShardView, Unavailability};

impl ClusterView {
    /// Returns the overview, without the status and the gossip of each node.
    pub fn overview(&self) -> GetOverviewResponse {
        let Some(map) = &self.map else { return GetOverviewResponse::default() };
        let mut problems = self.problems_with_remedies();
        problems.sort_by_key(|it| Reverse(it.severity));
        let mut nodes =
            Vec::from_iter(self.nodes.iter().filter_map(|it| self.node_overview(map, it)));
        nodes.sort_by_key(|it| it.node.as_ref().map(|node| node.id));
        let outage =
            self.shards.iter().find(|it| it.id == META).and_then(|it| it.unavailable.as_ref());
        GetOverviewResponse {
            cluster_name: map.cluster_name.clone(),
            health: Some(ClusterHealth { problems: Vec::new(), ..self.health() }),
            problems,
            tolerance: self.describe_tolerance(),
            nodes,
            shards: self.shards.iter().map(|it| shard_overview(map, it)).collect(),
            keys: self.user_shards().map(|it| it.keys).sum(),
            bytes: self.user_shards().map(|it| it.bytes).sum(),
            meta_serves: outage.is_none(),
            meta_leaderless_for: match outage {
                Some(&Unavailability::NoLeader { since: Some(since) }) => since.try_into().ok(),
                _ => None,
            },
            ..Default::default()
        }
    }

    fn node_overview(&self, map: &ClusterMap, node: &NodeView) -> Option<NodeOverview> {
        let id = node.id?;
        let peers =
            self.nodes.iter().filter_map(|it| it.status.as_ref().ok()).flat_map(|it| &it.peers);
        let silences = peers.filter(|it| it.node_id == id).filter_map(|it| it.silent_for);
        let held =
            self.user_shards().filter(|it| it.voters.contains(&id) || it.readers.contains(&id));
        Some(NodeOverview {
            node: Some(map.node(id)?.clone()),
            problem: node.problem.clone().unwrap_or_default(),
            silent_for: node.status.as_ref().err().and_then(|_| silences.min_by_key(std_duration)),
            replicas: held.count() as u32,
            leaders: self.user_shards().filter(|it| it.leader == Some(id)).count() as u32,
            ..Default::default()
        })
    }
}

fn shard_overview(map: &ClusterMap, shard: &ShardView) -> ShardOverview {
    let keyspace = map.shard(shard.id).and_then(|it| map.keyspace(it.keyspace));
    let nodes = map.replicas_of(shard.id).iter().filter(|it| !it.is_lost()).map(|it| it.node_id);
    ShardOverview {
        shard: shard.id,
        keyspace: keyspace.map(|it| it.name.clone()).unwrap_or_default(),
        voters: shard.voters.clone(),
        learners: nodes.filter(|it| !shard.voters.contains(it)).collect(),
        leader_node_id: shard.leader.unwrap_or(0),
        term: shard.term,
        commit: shard.commit,
        lag: shard.lag.map(|(entries, _)| entries),
        keys: shard.keys,
        bytes: shard.bytes,
        serves: shard.unavailable.is_none(),
        moving: shard.moves || map.resharding_of(shard.id).is_some(),
    }
}
