//! Pools: the shards of one keyspace that have the same placement.
//!
//! A list keyspace has a pool for each distinct placement of its partitions. Any other keyspace is
//! one pool.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_proto::v1::{
    ClusterMap, LabelMatch, ListPartition, MapKeyspace, MapNode, MapShard, MapShardState, Placement,
};

use crate::planner::PoolModel;
use crate::zones::is_in;

/// The pools of a map.
pub(crate) struct Pools<'a> {
    pub all: Vec<Pool<'a>>,
    /// The index of each shard's pool, by shard id.
    pub index: BTreeMap<u64, usize>,
}

/// The shards of one keyspace that have the same placement.
pub(crate) struct Pool<'a> {
    pub placement: Placement,
    /// Never empty.
    pub shards: Vec<&'a MapShard>,
    map: &'a ClusterMap,
}

impl<'a> Pools<'a> {
    pub fn of(map: &'a ClusterMap) -> Self {
        let (mut all, mut index) = (Vec::<Pool<'_>>::new(), BTreeMap::new());
        for shard in map.all_shards() {
            let placement = map.placement_of(shard);
            let known = all.iter().rposition(|pool| {
                pool.keyspace_id() == shard.keyspace && pool.placement == placement
            });
            let position = known.unwrap_or_else(|| {
                all.push(Pool { placement, shards: Vec::new(), map });
                all.len() - 1
            });
            all[position].shards.push(shard);
            index.insert(shard.id, position);
        }
        Self { all, index }
    }

    /// Returns the pool of a shard, or `None` for the meta group.
    pub fn of_group(&self, group: u64) -> Option<&Pool<'a>> {
        self.index.get(&group).map(|position| &self.all[*position])
    }

    /// Returns the pools of the keyspaces that are not being dropped.
    pub fn active(&self) -> impl Iterator<Item = &Pool<'a>> {
        self.all.iter().filter(|pool| !is_dropping(pool.map, pool.shards[0]))
    }
}

impl Pool<'_> {
    pub fn keyspace_id(&self) -> u32 {
        self.shards[0].keyspace
    }

    fn keyspace_name(&self) -> &str {
        self.map.keyspace(self.keyspace_id()).map_or("", |keyspace| &keyspace.name)
    }

    /// Returns the desired number of voters.
    pub fn replicas(&self) -> usize {
        self.placement.replicas as usize
    }

    /// Returns the pool's first partition, if that has its own placement.
    fn partition(&self) -> Option<&ListPartition> {
        let partition = self.map.keyspace(self.keyspace_id())?.partition_of(self.shards[0]);
        partition.filter(|partition| partition.placement.is_some())
    }

    /// Returns whether the pool sets its own number of voters, or requires labels.
    pub fn constrains_voters(&self) -> bool {
        let of_keyspace = self.map.keyspace(self.keyspace_id()).map(|it| &it.settings().placement);
        let layers = of_keyspace.into_iter().chain(self.partition().map(|it| &it.placement));
        layers.flatten().any(|layer| layer.replicas != 0 || !layer.required.is_empty())
    }

    /// Returns whether the node has the labels that voters require.
    pub fn allows(&self, node: u64) -> bool {
        self.map.node(node).is_some_and(|node| node.matches(&self.placement.required))
    }

    /// Returns the label over which voters are spread, unless it is `zone`.
    pub fn spread_label(&self) -> Option<&str> {
        Some(self.placement.spread.as_str()).filter(|label| !["", "zone"].contains(label))
    }

    /// Returns the number and the labels of each set of read replicas.
    pub fn readers(&self) -> impl Iterator<Item = (usize, &[LabelMatch])> {
        self.placement.readers.iter().map(|set| {
            let labels = if set.labels.is_empty() { &self.placement.required } else { &set.labels };
            (set.count as usize, &labels[..])
        })
    }

    /// Returns the allowed nodes of each read replica.
    pub fn reader_slots(&self) -> Vec<BTreeSet<u64>> {
        self.readers().flat_map(|(count, labels)| vec![self.nodes_with(labels); count]).collect()
    }

    /// Returns the nodes that match `labels`, whatever their state.
    pub fn nodes_with(&self, labels: &[LabelMatch]) -> BTreeSet<u64> {
        self.map.nodes.iter().filter(|node| node.matches(labels)).map(|node| node.id).collect()
    }

    /// Resolves the labels to nodes.
    pub fn model(&self) -> PoolModel {
        let Placement { required, leaders, .. } = &self.placement;
        let nodes = || self.map.nodes.iter();
        let zones = self.map.policy.as_ref().map_or(&[][..], |policy| &policy.leader_zones);
        let domains = |label: &str| {
            let value = |node: &MapNode| Some((node.id, node.labels.get(label)?.clone()));
            nodes().filter_map(value).collect()
        };
        PoolModel {
            replicas: self.replicas(),
            excluded: nodes().filter(|node| !node.matches(required)).map(|node| node.id).collect(),
            leaders: if leaders.is_empty() { BTreeSet::new() } else { self.nodes_with(leaders) },
            followers: nodes()
                .filter(|node| leaders.is_empty() && !is_in(node, zones))
                .map(|node| node.id)
                .collect(),
            domains: self.spread_label().map(domains),
            readers: self.reader_slots(),
        }
    }

    /// Describes the voters, as in `3 replicas on nodes with region=eu`.
    pub fn describe_voters(&self) -> String {
        describe(self.replicas(), "replica", &self.placement.required)
    }

    /// Describes the read replicas, as in `1 read replica on nodes with region=us`.
    pub fn describe_readers(&self) -> String {
        let sets = self.readers().map(|(count, labels)| describe(count, "read replica", labels));
        sets.collect::<Vec<_>>().join(" and ")
    }

    /// Returns the advice to change the placement.
    pub fn alter_hint(&self) -> String {
        format!("change the placement with `kvctl keyspace alter {}`", self.keyspace_name())
    }
}

/// Names the keyspace, and the pool's first partition if that has its own placement.
impl fmt::Display for Pool<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(partition) = self.partition() {
            write!(f, "partition {} of ", partition.name)?;
        }
        write!(f, "keyspace {}", self.keyspace_name())
    }
}

/// Returns whether the shard's keyspace is being dropped.
pub(crate) fn is_dropping(map: &ClusterMap, shard: &MapShard) -> bool {
    map.keyspace(shard.keyspace).is_some_and(MapKeyspace::is_dropping)
}

/// Returns the shards that are being created or dropped. They serve no requests and are not moved.
pub(crate) fn inactive_shards(map: &ClusterMap) -> BTreeSet<u64> {
    let is_inactive = |shard: &&MapShard| {
        matches!(shard.state(), MapShardState::Creating | MapShardState::Recovering)
            || is_dropping(map, shard)
    };
    map.all_shards().filter(is_inactive).map(|shard| shard.id).collect()
}

/// Formats labels as `region=eu|us,disk=ssd`.
pub(crate) fn label_names(labels: &[LabelMatch]) -> String {
    let names = labels.iter().map(|label| format!("{}={}", label.key, label.values.join("|")));
    names.collect::<Vec<_>>().join(",").escape_debug().to_string()
}

fn describe(count: usize, noun: &str, labels: &[LabelMatch]) -> String {
    let plural = if count == 1 { "" } else { "s" };
    match labels {
        [] => format!("{count} {noun}{plural}"),
        _ => format!("{count} {noun}{plural} on nodes with {}", label_names(labels)),
    }
}
