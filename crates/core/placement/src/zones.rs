//! Zones as failure domains. A node without the label `zone` is a domain of its own.

use std::collections::BTreeMap;

use quorate_proto::v1::{ClusterMap, LabelMatch, MapNode};

/// Returns the node's zone label.
pub(crate) fn zone_of(node: &MapNode) -> Option<&str> {
    node.labels.get("zone").map(String::as_str)
}

/// Returns whether the node is in one of `zones`. An empty list allows every node.
pub(crate) fn is_in(node: &MapNode, zones: &[String]) -> bool {
    zones.is_empty() || node.labels.get("zone").is_some_and(|zone| zones.contains(zone))
}

/// Returns whether the node has a group's leader labels, which override the leader zones.
pub(crate) fn suits_leader(node: &MapNode, labels: &[LabelMatch], zones: &[String]) -> bool {
    if labels.is_empty() { is_in(node, zones) } else { node.matches(labels) }
}

/// Returns whether the placement allows a node to lead a group.
#[must_use]
pub fn may_lead(map: &ClusterMap, group: u64, node: u64) -> bool {
    let labels = map.shard(group).map(|it| map.placement_of(it).leaders).unwrap_or_default();
    let zones = map.policy.as_ref().map_or(&[][..], |policy| &policy.leader_zones);
    map.node(node).is_some_and(|node| suits_leader(node, &labels, zones))
}

/// The number of nodes in each failure domain.
pub(crate) struct Domains(Vec<usize>);

impl Domains {
    /// Groups nodes, given the zone of each.
    pub fn of<'a>(zones: impl Iterator<Item = Option<&'a str>>) -> Self {
        let (mut sizes, mut labelled) = (Vec::new(), BTreeMap::<_, usize>::new());
        for zone in zones {
            match zone {
                Some(zone) => *labelled.entry(zone).or_default() += 1,
                None => sizes.push(1),
            }
        }
        sizes.extend(labelled.into_values());
        Self(sizes)
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns whether two nodes share a domain.
    pub fn any_shared(&self) -> bool {
        self.0.iter().any(|size| *size > 1)
    }

    /// Returns whether `voters` can be placed so that a majority survives the loss of any domain.
    pub fn can_spread(&self, voters: usize) -> bool {
        let minority = voters.saturating_sub(1) / 2;
        self.0.iter().map(|size| minority.min(*size)).sum::<usize>() >= voters
    }
}
