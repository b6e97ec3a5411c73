//! The size of the meta group and the nodes that may hold it.

use quorate_proto::v1::{MapNode, MapNodeState};

use super::{ScheduleBuilder, node_model};
use crate::first_map::META_VOTERS_MAX;
use crate::planner::{ClusterModel, Liveness, NodeModel, PoolModel, ShardModel};
use crate::pools::Pool;
use crate::reports::holds_replicas;
use crate::zones::{Domains, is_in};

impl ScheduleBuilder<'_> {
    /// Models the meta group as a cluster of one shard. It is confined to the replica zones only if
    /// they have three nodes, so that a label cannot make the map depend on one disk.
    pub(super) fn meta(&self, mut group: ShardModel) -> ClusterModel {
        let (all, zones) = (&self.map.nodes, &self.policy.replica_zones[..]);
        let zones =
            if all.iter().filter(|it| self.stays(it, zones)).count() < 3 { &[] } else { zones };
        let mut nodes: Vec<NodeModel> =
            all.iter().map(|node| node_model(node, self.reports, zones)).collect();
        // This plan does not see the shards that fill a disk.
        nodes.iter_mut().filter(|node| !self.has_space(node.id)).for_each(|node| node.capacity = 0);
        group.bytes = group.bytes.max(1);
        let replicas = self.meta_voters(&nodes, zones).min(self.zone_limit(&nodes));
        let pools = vec![PoolModel::with_replicas(replicas)];
        let is_manual = self.is_manual();
        ClusterModel { nodes, shards: vec![group], pools, is_manual, is_spreading: false }
    }

    /// Returns the highest replication factor of any keyspace. All of them depend on this group.
    fn shard_replicas(&self) -> usize {
        self.pools.active().map(Pool::replicas).fold(self.map.replicas_wanted as usize, usize::max)
    }

    /// Returns whether the meta group may change to survive the loss of a zone. Once the shards
    /// survive it, the meta group follows even if balancing is off, because they depend on it.
    pub(super) fn meta_follows_zones(&self) -> bool {
        let is_unreachable =
            |node: &NodeModel| node.state == Liveness::Unreachable && self.is_in_meta(node.id);
        (self.should_balance() || self.at_zone_risk.iter().all(|group| *group == 0))
            && !self.nodes.iter().any(is_unreachable)
    }

    fn is_in_meta(&self, node: u64) -> bool {
        self.map.meta_replicas.iter().any(|replica| replica.node_id == node)
    }

    fn has_space(&self, node: u64) -> bool {
        self.reports.by_node.get(&node).is_some_and(|report| report.free_bytes > 0)
    }

    /// Returns whether the node is in the meta group or could join it now.
    fn is_candidate(&self, node: u64) -> bool {
        self.is_in_meta(node) || self.has_space(node)
    }

    /// Returns whether the node remains in the cluster. Replicated shards need three nodes anyway,
    /// so with them the group waits for an absent node instead of shrinking below three voters.
    fn stays(&self, node: &MapNode, zones: &[String]) -> bool {
        let is_vacant = node.state() == MapNodeState::Vacant;
        let is_absent = is_vacant || self.reports.is_lost(node.id);
        (node.is_member() || is_vacant)
            && is_in(node, zones)
            && (!is_absent || self.shard_replicas() > 1 || holds_replicas(self.map, node.id))
    }

    /// Returns the desired number of voters. It grows with the live nodes, but shrinks only when
    /// nodes leave permanently.
    fn meta_voters(&self, nodes: &[NodeModel], zones: &[String]) -> usize {
        let of = |nodes: usize| if nodes == 4 { 3 } else { nodes.clamp(1, META_VOTERS_MAX) };
        let serving = nodes.iter().filter(|node| node.state == Liveness::Live).count();
        let grown = Some(of(serving)).filter(|voters| *voters != 2);
        let voters = self.map.meta_replicas.len().max(grown.unwrap_or(1));
        let staying = self.map.nodes.iter().filter(|node| self.stays(node, zones));
        let candidates = staying.clone().filter(|node| self.is_candidate(node.id)).count();
        let mut holders = self.map.meta_replicas.iter().filter_map(|it| self.map.node(it.node_id));
        match staying.count() {
            // The second of the two may be dead, and nothing else needs it.
            2 if self.shard_replicas() == 1 && !holders.all(|it| self.stays(it, zones)) => 1,
            staying => voters.min(of(staying)).min(of(candidates.max(3))),
        }
    }

    /// Limits the group to three voters where three survive the loss of a zone and five do not.
    /// Shards with five replicas do not survive it there either, and need the group to survive
    /// the loss of two nodes.
    fn zone_limit(&self, nodes: &[NodeModel]) -> usize {
        let usable =
            nodes.iter().filter(|node| node.state.keeps_replicas() && self.is_candidate(node.id));
        let domains = Domains::of(usable.map(|node| node.zone.as_deref()));
        let prefers_three = self.shard_replicas() <= 3
            && domains.any_shared()
            && domains.can_spread(3)
            && !domains.can_spread(META_VOTERS_MAX);
        match self.map.meta_replicas.len() {
            _ if !prefers_three => META_VOTERS_MAX,
            META_VOTERS_MAX if !self.meta_follows_zones() => META_VOTERS_MAX,
            _ => 3,
        }
    }
}
