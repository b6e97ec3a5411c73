//! Checks each acknowledged write, each committed map, and the final state.

use std::collections::{BTreeMap, BTreeSet};

use quorate_placement::{NodeReports, moves};
use quorate_proto::map::voters;
use quorate_proto::v1::{ClusterMap, MapNode, MapReplica, MapShard};

use super::cluster::Cluster;
use super::history::{Event, Property};
use super::replica::{address, keys_of};

/// For how many seconds a lost copy still counts, because a map change may be in flight.
const RACE_SECONDS: u64 = 10;

/// A replica or kept copy.
struct DataCopy {
    /// 0 for a kept copy.
    shard: u64,
    node: u64,
    /// The keys that have a value.
    keys: Vec<u64>,
    /// When a member last had it.
    seen_at: u64,
}

#[derive(Default)]
struct Key {
    /// The shard, revision and time of the last acknowledged write.
    shard: u64,
    revision: u64,
    written_at: u64,
    /// Those of its shards that were recovered.
    recovered: BTreeSet<u64>,
    /// The nodes that had a copy at a recovery, until the shard has its replicas again.
    survivors: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Oracle {
    keys: BTreeMap<u64, Key>,
    /// The copies that the map has not deleted, by replica id.
    copies: BTreeMap<u64, DataCopy>,
    /// The epoch at which each shard's recovery began.
    recoveries: BTreeMap<u64, u64>,
}

impl Oracle {
    pub fn is_rebuilding(&self, key: u64) -> bool {
        self.keys.get(&key).is_some_and(|it| !it.survivors.is_empty())
    }
}

fn is_deleted(map: &ClusterMap, shard: u64, replica: u64) -> bool {
    map.is_tombstoned(shard, replica) && !map.keeps_copy(replica)
}

/// Returns whether a shard has all its voters and read replicas.
fn is_replicated(map: &ClusterMap, shard: &MapShard) -> bool {
    let (wanted, new) =
        (map.placement_of(shard), map.move_of(shard.id).map(|it| it.add_replica_id));
    let is_reader = |it: &&MapReplica| it.reader && !it.is_lost() && Some(it.replica_id) != new;
    let readers = shard.replicas.iter().filter(is_reader).count() as u32;
    shard.recovery.is_none()
        && voters(&shard.replicas).count() as u32 >= wanted.replicas
        && readers >= wanted.readers.iter().map(|it| it.count).sum()
}

/// Formats each group as `GROUP[REPLICA@NODE ...]`.
fn describe(map: &ClusterMap) -> String {
    let replica = |it: &MapReplica| {
        let roles = [(it.is_lost(), ":lost"), (it.reader, ":reader"), (!it.is_voter(), ":learner")];
        let role = roles.iter().find(|role| role.0).map_or("", |role| role.1);
        format!("{}@n{}{role}", it.replica_id, it.node_id)
    };
    let groups = map.groups().chain(map.standby().map(|it| (it.id, &it.replicas[..])));
    let groups = groups.map(|(id, all)| (id, Vec::from_iter(all.iter().map(replica)).join(" ")));
    Vec::from_iter(groups.map(|(id, all)| format!("{id}[{all}]"))).join(" ")
}

impl Cluster {
    /// `previous` has the revisions that the write has replaced.
    pub fn check_write(
        &mut self,
        host: usize,
        shard: u64,
        revision: u64,
        previous: BTreeMap<u64, u64>,
    ) {
        // A lost majority cannot know of its recovery while it reaches no node that does.
        let known = self.newest_map_near(host).map_or(0, |map| map.epoch);
        let is_cut_off = self.oracle.recoveries.get(&shard).is_some_and(|epoch| known < *epoch);
        self.history.note(Event::RetiredNodeServed, is_cut_off);
        for (key, previous) in previous {
            let last = self.oracle.keys.entry(key).or_default();
            let evidence = || {
                format!(
                    "shard {shard} takes key {key} from revision {previous} to {revision}, after \
                     shard {} has acknowledged {}",
                    last.shard, last.revision
                )
            };
            let may_lose = last.recovered.iter().any(|id| (last.shard..shard).contains(id));
            if shard < last.shard && is_cut_off {
                continue;
            } else if shard < last.shard {
                self.history.violate(Property::OneOwner, evidence());
            } else if revision <= last.revision || previous < last.revision && !may_lose {
                self.history.violate(Property::WritesKept, evidence());
            }
            (last.shard, last.revision, last.written_at) = (shard, revision, self.history.now);
        }
    }

    pub fn record_copies(&mut self) {
        let (copies, seen_at) = (&mut self.oracle.copies, self.history.now);
        for node in self.hosts.iter().flat_map(|it| &it.node).filter(|it| it.is_in(&self.map)) {
            let running = node.replicas.iter().map(|(shard, it)| (it.id(), *shard, &it.state));
            let kept = node.kept.iter().map(|(id, state)| (*id, 0, state));
            for (id, shard, state) in running.chain(kept) {
                let keys = state.rows.iter().filter(|it| *it.1 > 0).map(|it| *it.0).collect();
                if !is_deleted(&self.map, shard, id) {
                    copies.insert(id, DataCopy { shard, node: node.id, keys, seen_at });
                }
            }
        }
    }

    /// Checks the change from `old` to the newest map.
    pub fn check_map(&mut self, old: &ClusterMap) {
        self.note_changes(old);
        self.record_copies();
        let map = self.map.clone();
        let held = self.members().flat_map(|(_, node)| node.replicas.values());
        let kept = self.members().flat_map(|(_, node)| node.kept.keys().copied());
        let intact: BTreeSet<u64> = held.map(|replica| replica.id()).chain(kept).collect();
        for shard in &map.shards {
            if shard.recovery.is_some_and(|it| {
                old.shard(shard.id).is_none_or(|before| before.recovery != Some(it))
            }) {
                self.check_recovery(old, shard, &intact);
            } else if is_replicated(&map, shard) {
                keys_of(shard)
                    .for_each(|it| self.oracle.keys.entry(it).or_default().survivors.clear());
            }
        }
        let Oracle { keys, copies, .. } = &mut self.oracle;
        let deleted = copies.extract_if(.., |id, it| is_deleted(&map, it.shard, *id));
        let deleted = Vec::from_iter(deleted);
        for (id, copy) in deleted.iter().filter(|(id, _)| intact.contains(id)) {
            let is_moved = old.move_of(copy.shard).is_some_and(|it| {
                [it.add_replica_id, it.remove_replica_id].contains(id)
                    && map.shard(copy.shard).is_some_and(|it| it.recovery.is_none())
            });
            let stays = map.node(copy.node).is_some_and(MapNode::is_member);
            for key in &copy.keys {
                let left = Vec::from_iter(copies.values().filter(|it| it.keys.contains(key)));
                let evidence = format!("replica {id} on n{} is deleted with key {key}", copy.node);
                let was_survivor = left.iter().all(|it| it.node != copy.node)
                    && keys.entry(*key).or_default().survivors.remove(&copy.node);
                if left.iter().all(|it| it.seen_at + RACE_SECONDS < self.history.now) {
                    self.history.violate(Property::LastCopy, evidence);
                } else if was_survivor && stays && !is_moved {
                    self.history.violate(Property::SurvivorsKept, evidence);
                }
            }
        }
    }

    fn check_recovery(&mut self, old: &ClusterMap, shard: &MapShard, intact: &BTreeSet<u64>) {
        let (Oracle { keys, copies, recoveries }, id) = (&mut self.oracle, shard.id);
        recoveries.entry(id).or_insert(self.map.epoch);
        let source = shard.recovery.and_then(|it| it.source);
        self.history.note(Event::RecoveredFromKeptCopy, source.is_some());
        let chosen = source.map_or(shard.replicas[0].replica_id, |it| it.replica_id);
        self.history.note(Event::RecoveredDuringMove, old.move_of(id).is_some());
        self.history.note(Event::RecoveredDuringResharding, old.resharding_of(id).is_some());
        for key in keys_of(shard) {
            let Key { recovered, survivors, .. } = keys.entry(key).or_default();
            self.history.note(Event::RecoveredAgain, !survivors.is_empty());
            let left =
                copies.iter().filter(|(id, it)| intact.contains(id) && it.keys.contains(&key));
            *survivors = left.map(|(_, copy)| copy.node).collect();
            recovered.insert(id);
            let is_continued = copies.get(&chosen).is_some_and(|it| it.keys.contains(&key));
            if !is_continued && !survivors.is_empty() {
                let evidence = format!("shard {id} starts empty, but {survivors:?} have key {key}");
                self.history.violate(Property::LastCopy, evidence);
            }
        }
    }

    fn note_changes(&mut self, old: &ClusterMap) {
        let (map, history) = (&self.map, &mut self.history);
        let news = (map.last_event() - old.last_event()) as usize;
        map.events.iter().rev().take(news).rev().for_each(|event| history.log(&event.sentence));
        history.log(&format!("  map {}: {}", map.epoch, describe(map)));
        let incoming = |id| map.moves.iter().filter(|it| moves::endpoints(map, it).1 == id).count();
        let has_many = map.nodes.iter().any(|node| incoming(node.id) > moves::MOVES_PER_NODE);
        history.note(Event::MovedManyAtOnce, has_many);
        for ended in old.moves.iter().filter(|it| map.move_of(it.shard).is_none()) {
            let new = map.replica(ended.shard, ended.add_replica_id);
            history.note(Event::Moved, new.is_some_and(MapReplica::is_voter));
            history.note(Event::MovedForLoad, new.is_some() && ended.why == "load");
            history.note(Event::MoveUndone, new.is_none() && ended.cancelled);
        }
        for op in old.reshardings.iter().filter(|op| map.resharding_of(op.id()).is_none()) {
            history.note(Event::Split, op.has_switched() && op.children.len() > 1);
            history.note(Event::Merged, op.has_switched() && op.parents.len() > 1);
            let is_automatic = |id| old.shard(id).is_some_and(|it| it.boundary != 0);
            let upper = op.parents.get(1).filter(|_| op.has_switched());
            history.note(Event::MergedAutomatically, upper.copied().is_some_and(is_automatic));
            history.note(Event::ReshardingAborted, !op.has_switched());
        }
        history.note(Event::Recovered, map.lineage.iter().any(|line| line.lost_from != 0));
        let mut leaving = old.nodes.iter().filter(|it| !it.is_member() && !it.is_gone());
        history.note(Event::Shrunk, leaving.any(|it| map.node(it.id).unwrap().is_removed()));
    }

    pub fn check_resize(
        &mut self,
        old: &ClusterMap,
        new: &ClusterMap,
        reports: &NodeReports,
        size: usize,
    ) {
        let works = |it: &&MapNode| it.is_member() && reports.by_node.contains_key(&it.id);
        let [before, after] = [old, new].map(|map| map.nodes.iter().filter(works).count());
        if after < before.min(size) {
            let evidence = format!("a resize to {size} keeps {after} of {before} working nodes");
            self.history.violate(Property::WorkingNodesKept, evidence);
        }
    }

    /// Checks for a settled cluster of `size` nodes that has served every key since `healed`.
    pub fn check_converged(&self, size: usize, healed: u64) -> Result<(), String> {
        let require = |holds: bool, what: &str| holds.then_some(()).ok_or_else(|| what.to_owned());
        let map = &self.map;
        require(map.moves.is_empty() && map.reshardings.is_empty(), "a change does not end")?;
        require(map.shards.iter().all(|it| is_replicated(map, it)), "a shard lacks replicas")?;
        let listed = map.nodes.iter().filter(|node| !node.is_removed()).count();
        require(listed == size && self.members().count() == size, "the size is wrong")?;
        require(self.nodes().all(|(_, node)| node.kept.is_empty()), "a copy is still kept")?;
        let mut held = 0;
        for (group, replica) in self.nodes().flat_map(|(_, node)| &node.replicas) {
            let (wanted, members) = (map.replicas_of(*group), &replica.state.members);
            let agrees = members.replicas().count() == wanted.len()
                && BTreeSet::from_iter(members.voters()) == voters(wanted).map(address).collect();
            require(agrees, "a replica's members differ from the map")?;
            held += 1;
        }
        require(held == map.groups().flat_map(|it| it.1).count(), "a replica is missing")?;
        let serves = |shard: &MapShard| {
            let mut keys = keys_of(shard).map(|key| self.oracle.keys.get(&key));
            keys.all(|key| key.is_some_and(|it| it.shard == shard.id && it.written_at > healed))
        };
        require(map.shards.iter().all(serves), "a shard does not serve")
    }

    /// Returns whether a new shard is left only as a parent that has missed its seal.
    pub fn needs_offline_recovery(&self) -> bool {
        let held = |id: u64| self.members().filter_map(move |(_, node)| node.replicas.get(&id));
        self.map.reshardings.iter().any(|op| {
            op.has_switched()
                && held(op.id()).next().is_none()
                && op.parents.iter().flat_map(|id| held(*id)).any(|it| it.state.seal.is_none())
        })
    }

    pub fn describe_replicas(&self) -> String {
        let replicas = self.nodes().flat_map(|(_, node)| &node.replicas);
        let lines = replicas.map(|(group, it)| {
            let (me, role, members) = (it.raft.me(), it.raft.role(), it.raft.membership());
            let seal = if it.state.seal.is_some() { ", sealed" } else { "" };
            format!("\ngroup {group}, {me}: {role:?} of {members} at {}{seal}", it.state.applied)
        });
        BTreeSet::from_iter(lines).into_iter().collect()
    }
}
