//! The nodes: what they serve, store, copy and report.

use std::collections::{BTreeMap, BTreeSet};

use quorate_placement::admin::{execute, join};
use quorate_placement::{BootstrapConfig, NodeReports, first_map, keyspaces, moves, resharding};
use quorate_proto::map::voters;
use quorate_proto::order::Order;
use quorate_proto::raft::v1::{HeldReplica, SurveyResponse};
use quorate_proto::v1::{ClusterMap, CreateKeyspaceRequest, MapNode, MapShard};
use quorate_proto::version::FEATURE_LEVEL;

use super::controller::{Controller, speedup};
use super::workload::{Reads, Workload, keys_of};
use super::{GIB, MIB};
use crate::{Random, node};

/// The copy rate of a saturated node, which is the slowest.
const COPY_BYTES_PER_SECOND: f64 = 2.0 * MIB as f64;

/// The requests per second that saturate a node.
pub const NODE_CAPACITY: f64 = 5_000.0;

/// What a cluster has done.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Changes {
    pub splits: usize,
    pub merges: usize,
    pub moves: usize,
    pub moved_bytes: u64,
    pub transfers: usize,
}

#[derive(Default)]
struct Group {
    keys: Vec<usize>,
    bytes: u64,
    rate: f64,
    leader: u64,
    applied: u64,
    /// By node.
    reads: BTreeMap<u64, u64>,
    /// The progress of its move, and of its split or merge.
    sent: f64,
    copied: f64,
    is_sealed: bool,
}

pub struct Cluster {
    pub map: ClusterMap,
    /// In seconds.
    pub now: u64,
    pub random: Random,
    pub controller: Controller,
    /// The space above the reserve, if it is not 1 TiB.
    pub disks: BTreeMap<u64, u64>,
    pub stopped: BTreeSet<u64>,
    /// The leaders that an operator has chosen, by shard.
    pub pins: BTreeMap<u64, u64>,
    /// Since the last call of [`Self::run`] began.
    pub changes: Changes,
    /// By keyspace id.
    workloads: BTreeMap<u32, Workload>,
    groups: BTreeMap<u64, Group>,
    cpu_millis: BTreeMap<u64, f64>,
    zones: &'static str,
    /// When the map last changed.
    changed_at: u64,
}

impl Cluster {
    /// Founds a cluster with default settings. Its nodes are in these zones in turn.
    pub fn found(nodes: u64, zones: &'static str, seed: u64) -> Self {
        let map = first_map(&BootstrapConfig {
            cluster_id: [7; 16],
            cluster_name: String::new(),
            shards: 8,
            replicas: 3,
            cluster_version: FEATURE_LEVEL,
            nodes: (1..=nodes).map(|id| labelled(id, zones)).collect(),
        });
        let (controller, disks, stopped, pins, changes, workloads, groups, cpu_millis) =
            Default::default();
        let (now, changed_at, random) = (0, 0, Random(seed));
        let mut cluster = Self {
            map,
            now,
            random,
            controller,
            disks,
            stopped,
            pins,
            changes,
            workloads,
            groups,
            cpu_millis,
            zones,
            changed_at,
        };
        cluster.set(0, Workload::uniform(0.0));
        cluster
    }

    pub fn grow_to(&mut self, nodes: u64) {
        for id in self.map.nodes.len() as u64 + 1..=nodes {
            join(&mut self.map, labelled(id, self.zones)).unwrap();
        }
    }

    pub fn order(&mut self, order: &Order) {
        let reports = self.survey();
        execute(&mut self.map, &reports, order).unwrap();
    }

    /// Creates a keyspace, and returns its id.
    pub fn create(&mut self, request: CreateKeyspaceRequest, workload: Workload) -> u32 {
        let name = format!("keyspace-{}", self.workloads.len());
        self.order(&Order::CreateKeyspace(CreateKeyspaceRequest { name, ..request }));
        let new = self.map.all_shards().map(|shard| shard.id).collect();
        keyspaces::activate(&mut self.map, &new);
        let id = self.map.next_keyspace_id - 1;
        self.set(id, workload);
        id
    }

    pub fn set(&mut self, keyspace: u32, workload: Workload) {
        self.workloads.insert(keyspace, workload);
        self.update_groups();
    }

    pub fn workload(&self, keyspace: u32) -> &Workload {
        &self.workloads[&keyspace]
    }

    pub fn change(&mut self, keyspace: u32, change: impl FnOnce(&mut Workload)) {
        change(self.workloads.get_mut(&keyspace).unwrap());
        self.update_groups();
    }

    fn update_groups(&mut self) {
        let mut known = std::mem::take(&mut self.groups);
        let sums = self.workloads.iter().map(|(id, it)| (*id, it.weights.iter().sum::<f64>()));
        let sums = BTreeMap::from_iter(sums);
        for shard in self.map.all_shards().chain(self.map.standby()) {
            let new = || Group { keys: keys_of(shard), applied: 1, ..Group::default() };
            let (mut group, workload) =
                (known.remove(&shard.id).unwrap_or_else(new), &self.workloads[&shard.keyspace]);
            group.bytes = group.keys.iter().map(|key| workload.bytes[*key]).sum();
            let weight: f64 = group.keys.iter().map(|key| workload.weights[*key]).sum();
            group.rate = workload.rate * weight / sums[&shard.keyspace];
            self.groups.insert(shard.id, group);
        }
        self.elect();
    }

    /// A leader stays while its shard moves, and otherwise hands over to the preferred one.
    fn elect(&mut self) {
        for shard in self.map.all_shards().chain(self.map.standby()) {
            let group = self.groups.get_mut(&shard.id).unwrap();
            let running = voters(&shard.replicas).map(|it| it.node_id);
            let running = Vec::from_iter(running.filter(|node| !self.stopped.contains(node)));
            let moving = self.map.move_of(shard.id).map(|_| group.leader);
            let kept =
                self.pins.get(&shard.id).copied().or(moving).filter(|it| running.contains(it));
            let leader = kept.or(running.first().copied()).unwrap_or(0);
            self.changes.transfers += usize::from(![0, leader].contains(&group.leader));
            group.leader = leader;
        }
    }

    /// Lets time pass, in longer steps while nothing happens. Returns what has changed.
    pub fn run(&mut self, seconds: u64) -> Changes {
        let end = self.now + seconds;
        self.changes = Changes::default();
        while self.now < end {
            let is_active = !self.map.moves.is_empty() || !self.map.reshardings.is_empty();
            let step = if is_active || self.now < self.changed_at + 120 { 2 } else { 20 };
            self.step(step.min(end - self.now));
        }
        self.changes
    }

    fn step(&mut self, seconds: u64) {
        self.now += seconds;
        self.elect();
        self.serve(seconds as f64);
        let before = self.map.clone();
        self.copy(seconds as f64);
        let reports = self.survey();
        self.schedule(reports);
        if !before.changes_to(&self.map).is_empty() {
            self.map.epoch += 1;
            self.changed_at = self.now;
            self.update_groups();
        }
        for op in self.map.reshardings.iter().filter(|op| op.has_switched()) {
            if before.resharding_of(op.id()).is_some_and(|it| !it.has_switched()) {
                self.changes.splits += op.children.len() - 1;
                self.changes.merges += op.parents.len() - 1;
            }
        }
    }

    /// Returns the nodes that serve a shard's reads, with their rates, and its rate of writes.
    fn requests(&self, shard: &MapShard) -> (Vec<(u64, f64)>, f64) {
        let (group, workload) = (&self.groups[&shard.id], &self.workloads[&shard.keyspace]);
        let serves = |node: &u64| {
            !self.stopped.contains(node)
                && match workload.reads {
                    Reads::Leader => false,
                    Reads::AnyVoter => true,
                    Reads::Node(only) => *node == only,
                    Reads::ZoneA => self.map.node(*node).unwrap().labels["zone"] == "a",
                }
        };
        let mut nodes = Vec::from_iter(voters(&shard.replicas).map(|it| it.node_id).filter(serves));
        if nodes.is_empty() {
            nodes.push(group.leader);
        }
        let reads = group.rate * workload.read_fraction;
        (nodes.iter().map(|node| (*node, reads / nodes.len() as f64)).collect(), group.rate - reads)
    }

    fn serve(&mut self, seconds: f64) {
        let all = Vec::from_iter(self.map.all_shards().map(|it| (it.id, self.requests(it))));
        for (shard, (reads, writes)) in all {
            let group = self.groups.get_mut(&shard).unwrap();
            group.applied += self.random.arrivals(writes * seconds);
            for (node, rate) in reads {
                *group.reads.entry(node).or_default() += self.random.arrivals(rate * seconds);
            }
        }
        for (node, rate) in self.served() {
            *self.cpu_millis.entry(node).or_default() += rate / NODE_CAPACITY * seconds * 1e3;
        }
    }

    /// Advances the moves, splits and merges. The copies of a node share its rate.
    fn copy(&mut self, seconds: f64) {
        let bytes = COPY_BYTES_PER_SECOND * seconds;
        let all = self.map.moves.iter().map(|it| (it.clone(), moves::endpoints(&self.map, it).1));
        let all = Vec::from_iter(all);
        for (one, to) in &all {
            if let Some(group) = self.groups.get_mut(&one.shard) {
                group.sent += bytes / all.iter().filter(|it| it.1 == *to).count() as f64;
                if *to != 0 && !one.cancelled && group.sent < group.bytes as f64 {
                    continue;
                }
                group.sent = 0.0;
                self.changes.moves += 1;
                self.changes.moved_bytes += group.bytes;
            }
            moves::end(&mut self.map, one, !one.cancelled);
        }
        let copying = self.map.reshardings.iter().filter(|op| op.has_begun() && !op.has_switched());
        let parents = Vec::from_iter(
            copying.flat_map(|op| &op.parents).map(|id| self.map.shard(*id).unwrap()),
        );
        for parent in &parents {
            let on = |node| parents.iter().filter(|it| it.has_voter_on(node)).count();
            let sharing = parent.replicas.iter().map(|it| on(it.node_id)).max().unwrap();
            let group = self.groups.get_mut(&parent.id).unwrap();
            group.copied += bytes * (1.0 / sharing as f64 + speedup(group.bytes) - 1.0);
        }
        if !self.map.reshardings.is_empty() {
            for shard in resharding::to_seal(&self.map, &self.survey()) {
                self.groups.get_mut(&shard).unwrap().is_sealed = true;
            }
        }
    }

    pub fn survey(&self) -> NodeReports {
        let running =
            self.map.nodes.iter().filter(|it| !it.is_gone() && !self.stopped.contains(&it.id));
        let mut by_node = BTreeMap::from_iter(running.map(|it| (it.id, SurveyResponse::default())));
        let meta =
            Group { applied: 1, leader: self.map.meta_replicas[0].node_id, ..Group::default() };
        let standby = self.map.standby().map(|it| (it.id, &it.replicas[..]));
        for (shard, replicas) in self.map.groups().chain(standby) {
            let (group, op) =
                (self.groups.get(&shard).unwrap_or(&meta), self.map.resharding_of(shard));
            let is_built = |id: &u64| self.groups[id].is_sealed;
            if op.is_some_and(|op| op.children.contains(&shard) && !op.parents.iter().all(is_built))
            {
                continue;
            }
            let is_copied = group.copied > group.bytes as f64;
            for replica in replicas {
                let node = replica.node_id;
                let Some(report) = by_node.get_mut(&node) else { continue };
                report.replicas.push(HeldReplica {
                    shard,
                    replica_id: replica.replica_id,
                    leads_in: (group.leader == node).into(),
                    applied: group.applied,
                    bytes: if replica.is_voter() { group.bytes } else { group.sent as u64 },
                    reads: group.reads.get(&node).copied().unwrap_or(0),
                    copied_bytes: if group.is_sealed {
                        0
                    } else {
                        group.bytes.min(group.copied as u64)
                    },
                    copied_for: op.filter(|_| is_copied).map_or(0, |op| op.id()),
                    sealed_at: if group.is_sealed { group.applied } else { 0 },
                    ..HeldReplica::default()
                });
            }
        }
        for (node, report) in &mut by_node {
            report.replicas.sort_by_key(|held| held.shard);
            let used: u64 = report.replicas.iter().map(|it| it.bytes + it.copied_bytes).sum();
            report.free_bytes = self.disks.get(node).unwrap_or(&(1_024 * GIB)).saturating_sub(used);
            report.feature_level = FEATURE_LEVEL;
        }
        let mut reports = NodeReports { by_node, repair_enabled: true, ..NodeReports::default() };
        self.complete(&mut reports, &self.cpu_millis);
        reports
    }

    /// Returns the requests per second that each member serves.
    pub fn served(&self) -> BTreeMap<u64, f64> {
        let members = self.map.nodes.iter().filter(|node| node.is_member());
        let mut served = BTreeMap::from_iter(members.map(|node| (node.id, 0.0)));
        for shard in self.map.all_shards() {
            let (reads, writes) = self.requests(shard);
            for (node, rate) in reads.into_iter().chain([(self.groups[&shard.id].leader, writes)]) {
                served.entry(node).and_modify(|sum| *sum += rate);
            }
        }
        served
    }

    /// Returns what the busiest node serves, as a multiple of the mean.
    pub fn peak(&self) -> f64 {
        let served = self.served();
        served.values().fold(0.0, |a, b| b.max(a)) * served.len() as f64
            / served.values().sum::<f64>()
    }

    /// Returns the number of shards that each member leads.
    pub fn led(&self) -> Vec<usize> {
        let led = |node| self.map.all_shards().filter(|it| self.leader(it.id) == node).count();
        self.served().into_keys().map(led).collect()
    }

    pub fn leader(&self, shard: u64) -> u64 {
        self.groups[&shard].leader
    }

    pub fn keys(&self, shard: u64) -> &[usize] {
        &self.groups[&shard].keys
    }

    pub fn rate(&self, shard: u64) -> f64 {
        self.groups[&shard].rate
    }

    pub fn shards(&self, keyspace: u32) -> usize {
        self.map.shards_in(keyspace).len()
    }

    pub fn largest_shard(&self) -> u64 {
        self.map.all_shards().map(|shard| self.groups[&shard.id].bytes).max().unwrap()
    }
}

fn labelled(id: u64, zones: &str) -> MapNode {
    let zone = zones.chars().cycle().nth(id as usize - 1);
    MapNode { labels: zone.map(|it| ("zone".into(), it.into())).into_iter().collect(), ..node(id) }
}
