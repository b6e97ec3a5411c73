//! Computes and applies incremental changes to the cluster map.

use std::collections::BTreeMap;

use crate::v1::map_change::Change;
use crate::v1::{ClusterMap, GetMapResponse, MapChange, MapEvent, MapResharding, MetaReplicas};

/// The number of events that a map retains. It must be the same in all versions, or replicas would
/// diverge.
const EVENTS_MAX: usize = 128;

/// The highest `MapChange` field number that this version understands.
pub const CHANGES_KNOWN: u32 = 22;

impl GetMapResponse {
    /// Takes the map from the response, applying incremental changes to `known` if necessary.
    /// Returns `None` if there is no newer map or the changes cannot be applied to `known`.
    pub fn take_map(&mut self, known: &ClusterMap) -> Option<ClusterMap> {
        if self.changes_from == 0 || self.changes_from != known.epoch {
            return self.map.take();
        }
        if self.cluster_id != known.cluster_id {
            return None;
        }
        let map = known.changed_by(std::mem::take(&mut self.changes))?;
        Some(ClusterMap { epoch: self.map_epoch, ..map })
    }
}

impl ClusterMap {
    /// Appends an event. The node that proposes the map sets the timestamp.
    pub fn note(&mut self, sentence: String) {
        let number = self.last_event() + 1;
        self.add_event(MapEvent { number, clock_ms: 0, sentence });
    }

    /// Returns the number of the latest event, or 0 if there is none.
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.events.last().map_or(0, |event| event.number)
    }

    fn add_event(&mut self, event: MapEvent) {
        self.events.push(event);
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
    }

    /// Returns the changes that turn this map into `next`, ignoring the epoch.
    #[must_use]
    pub fn changes_to(&self, next: &ClusterMap) -> Vec<MapChange> {
        let mut all =
            diff(&self.nodes, &next.nodes, |it| it.id, Change::PutNode, Change::RemoveNode);
        all.extend(diff(
            self.all_shards(),
            next.all_shards(),
            |it| it.id,
            Change::PutShard,
            Change::RemoveShard,
        ));
        all.extend(diff(
            &self.lineage,
            &next.lineage,
            |it| it.child,
            Change::PutLineage,
            Change::RemoveLineage,
        ));
        all.extend(diff(
            &self.moves,
            &next.moves,
            |it| it.shard,
            Change::PutMove,
            Change::RemoveMove,
        ));
        all.extend(diff(
            &self.reshardings,
            &next.reshardings,
            MapResharding::id,
            Change::PutResharding,
            Change::RemoveResharding,
        ));
        all.extend(diff(
            &self.keyspaces,
            &next.keyspaces,
            |it| it.id,
            Change::PutKeyspace,
            Change::RemoveKeyspace,
        ));
        let singles = self.singular_fields().into_iter().zip(next.singular_fields());
        all.extend(singles.filter(|(old, new)| old != new).map(|(_, new)| new));
        let events = next.events.iter().filter(|event| event.number > self.last_event());
        all.extend(events.cloned().map(Change::AddEvent));
        all.into_iter().map(|change| MapChange { change: Some(change) }).collect()
    }

    fn singular_fields(&self) -> [Change; 9] {
        [
            Change::MetaReplicas(MetaReplicas { replicas: self.meta_replicas.clone() }),
            Change::NextReplicaId(self.next_replica_id),
            Change::NextShardId(self.next_shard_id),
            Change::ClusterVersion(self.cluster_version),
            Change::ReplicasWanted(self.replicas_wanted),
            Change::History(self.history.clone()),
            Change::ClusterName(self.cluster_name.clone()),
            Change::Policy(self.policy.clone().unwrap_or_default()),
            Change::NextKeyspaceId(self.next_keyspace_id),
        ]
    }

    /// Applies `changes` and increments the epoch. Returns `None` if any change is unknown.
    #[must_use]
    pub fn changed_by(&self, changes: Vec<MapChange>) -> Option<ClusterMap> {
        let mut map = ClusterMap { epoch: self.epoch + 1, ..self.clone() };
        for change in changes {
            match change.change? {
                Change::PutNode(node) => put(&mut map.nodes, node, |it| it.id),
                Change::RemoveNode(id) => map.nodes.retain(|it| it.id != id),
                Change::PutShard(shard) => map.put_shard(shard),
                Change::RemoveShard(id) => map.remove_shard(id),
                Change::PutKeyspace(keyspace) => put(&mut map.keyspaces, keyspace, |it| it.id),
                Change::RemoveKeyspace(id) => map.keyspaces.retain(|it| it.id != id),
                Change::NextKeyspaceId(id) => map.next_keyspace_id = id,
                Change::PutLineage(line) => put(&mut map.lineage, line, |it| it.child),
                Change::RemoveLineage(id) => map.lineage.retain(|it| it.child != id),
                Change::PutMove(one) => put(&mut map.moves, one, |it| it.shard),
                Change::RemoveMove(id) => map.moves.retain(|it| it.shard != id),
                Change::PutResharding(one) => put(&mut map.reshardings, one, MapResharding::id),
                Change::RemoveResharding(id) => map.reshardings.retain(|it| it.id() != id),
                Change::MetaReplicas(meta) => map.meta_replicas = meta.replicas,
                Change::NextReplicaId(id) => map.next_replica_id = id,
                Change::NextShardId(id) => map.next_shard_id = id,
                Change::ClusterVersion(version) => map.cluster_version = version,
                Change::ReplicasWanted(count) => map.replicas_wanted = count,
                Change::History(history) => map.history = history,
                Change::ClusterName(name) => map.cluster_name = name,
                Change::Policy(policy) => map.policy = Some(policy),
                Change::AddEvent(event) => map.add_event(event),
            }
        }
        map.nodes.sort_by_key(|node| node.id);
        map.keyspaces.sort_by_key(|keyspace| keyspace.id);
        map.lineage.sort_by_key(|line| line.child);
        map.moves.sort_by_key(|one| one.shard);
        map.reshardings.sort_by_key(MapResharding::id);
        Some(map)
    }
}

fn put<T, Id: Eq>(all: &mut Vec<T>, new: T, id: fn(&T) -> Id) {
    match all.iter_mut().find(|old| id(old) == id(&new)) {
        Some(old) => *old = new,
        None => all.push(new),
    }
}

fn diff<'a, T: Clone + PartialEq + 'a, Id: Ord>(
    old: impl IntoIterator<Item = &'a T>,
    new: impl IntoIterator<Item = &'a T>,
    id: fn(&T) -> Id,
    put: fn(T) -> Change,
    remove: fn(Id) -> Change,
) -> Vec<Change> {
    let mut left: BTreeMap<Id, &T> = old.into_iter().map(|it| (id(it), it)).collect();
    let other = new.into_iter().filter(|it| left.remove(&id(it)) != Some(it));
    let mut changes: Vec<Change> = other.cloned().map(put).collect();
    changes.extend(left.into_keys().map(remove));
    changes
}
