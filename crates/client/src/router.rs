//! Request routing, based on the cached cluster map, known leaders and connection health.

mod forward;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use futures::StreamExt;
use futures::stream::{self, BoxStream, FuturesUnordered};
use parking_lot::RwLock;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE_ID, is_default};
use quorate_proto::lane::Lane;
use quorate_proto::map::voters;
use quorate_proto::span;
use quorate_proto::v1::{
    ClusterMap, GetMapResponse, KeyspaceMode, MapKeyspace, MapNode, MapShard, ReadLevel, RouteHint,
};

use crate::pool::{Connection, ConnectionHealth, Pool};
use crate::seed::Seed;

/// The preferred destination of a request. Any node can serve it, but the right one saves a hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The leader of the key's shard.
    Leader,
    /// The nearest replica of the key's shard or, without a key, the nearest node.
    Replica,
    /// Any node, however far.
    Any,
    /// The route of the keyspace's default read level.
    KeyspaceLevel,
    /// The nearest responsive replica of a CRDT shard, and the same one each time.
    Sticky,
    /// This node and no other.
    Node(u64),
}

impl Route {
    pub fn for_level(level: ReadLevel) -> Route {
        if level.row().needs_leader { Route::Leader } else { Route::Replica }
    }
}

/// Returns a keyspace's name as it is sent. Every release knows the default one by the empty name.
pub(crate) fn wire_name(keyspace: impl Into<String>) -> String {
    Some(keyspace.into()).filter(|name| !is_default(name)).unwrap_or_default()
}

/// Routing table: the map and the known leaders. Replaced as a whole when the map changes.
#[derive(Debug, Default)]
pub(crate) struct RoutingTable {
    pub map: ClusterMap,
    /// The last known leader of each shard of the map, or 0 if unknown.
    leaders: Vec<AtomicU64>,
    /// Shard id → position in [`ClusterMap::all_shards`].
    positions: HashMap<u64, usize>,
    nodes: BTreeMap<u64, Arc<Connection>>,
    /// Node id → number of leading labels that it shares with the client, if there are any.
    proximity: BTreeMap<u64, usize>,
    /// The ids of the keyspaces that are standbys, but were not in an earlier map.
    pub demoted: Vec<u32>,
}

impl RoutingTable {
    /// Looks up a keyspace that is not being dropped.
    pub fn keyspace(&self, name: &str) -> Option<&MapKeyspace> {
        self.map.keyspace_named(name).filter(|keyspace| !keyspace.is_dropping())
    }

    /// Returns the position of the shard that owns `key`, if the map has one.
    pub fn shard_of(&self, keyspace: &str, key: &[u8]) -> Option<usize> {
        if is_default(keyspace) {
            return span::locate(&self.map.shards, key);
        }
        let shard = self.map.shard_in(self.keyspace(keyspace)?.id, key)?;
        self.positions.get(&shard.id).copied()
    }

    /// Returns the position of the only shard that can own keys in `start..end`, if there is one.
    pub fn shard_of_range(&self, keyspace: &str, start: &[u8], end: &[u8]) -> Option<usize> {
        let shards = self.map.shards_in(self.keyspace(keyspace)?.id);
        let mut owners = shards.iter().filter(|shard| shard.overlaps(start, end));
        let only = owners.next().filter(|_| owners.next().is_none())?;
        self.positions.get(&only.id).copied()
    }

    /// Returns the position of the shard that takes the append with this write id.
    pub fn shard_of_append(&self, keyspace: &str, session: &[u8], sequence: u64) -> Option<usize> {
        let lanes = Some(self.keyspace(keyspace)?.lanes).filter(|lanes| *lanes != 0)?;
        self.shard_of(keyspace, &Lane::for_write(session, sequence, lanes).tail())
    }

    pub fn shard(&self, position: usize) -> &MapShard {
        let ClusterMap { shards, keyspace_shards, .. } = &self.map;
        shards.get(position).unwrap_or_else(|| &keyspace_shards[position - shards.len()])
    }

    /// Returns the position of the shard with this id, if the map has it.
    pub fn position(&self, shard: u64) -> Option<usize> {
        self.positions.get(&shard).copied()
    }

    /// Returns the number of leading labels that a node shares with the client.
    pub fn proximity(&self, node: u64) -> usize {
        self.proximity.get(&node).copied().unwrap_or(0)
    }

    /// Returns whether any node shares the client's locality.
    pub fn has_near_nodes(&self) -> bool {
        !self.proximity.is_empty()
    }

    /// Returns the nodes in the client's locality that hold `shard`, or all of them without one.
    /// The nearest come first, and equally near ones take turns.
    fn near_nodes(&self, shard: Option<usize>, cursor: usize) -> Vec<u64> {
        let holds = |node: &u64| {
            shard.is_none_or(|p| self.shard(p).replicas.iter().any(|r| r.node_id == *node))
        };
        let mut near: Vec<u64> = self.proximity.keys().copied().filter(holds).collect();
        near.sort_by_key(|node| Reverse(self.proximity[node]));
        for tier in near.chunk_by_mut(|a, b| self.proximity[a] == self.proximity[b]) {
            tier.rotate_left(cursor % tier.len());
        }
        near
    }

    /// Returns the node id of the last known leader, or else of the preferred leader, or else 0.
    pub fn leader(&self, position: usize) -> u64 {
        match self.leaders[position].load(Ordering::Relaxed) {
            0 => voters(&self.shard(position).replicas).next().map_or(0, |r| r.node_id),
            node => node,
        }
    }

    /// Returns the node id of the last known leader, or 0.
    pub fn known_leader(&self, position: usize) -> u64 {
        self.leaders[position].load(Ordering::Relaxed)
    }

    /// Returns the node id of a shard's leader, if known. The meta group is not tracked.
    pub fn leader_of(&self, shard: u64) -> Option<u64> {
        let position = *self.positions.get(&shard)?;
        Some(self.known_leader(position)).filter(|node| *node != 0)
    }

    pub fn hint(&self, position: Option<usize>) -> Option<RouteHint> {
        if self.map.epoch == 0 {
            return None;
        }
        let shard = position.map(|p| self.shard(p));
        Some(RouteHint {
            cluster_id: self.map.cluster_id.clone(),
            shard: shard.map_or(0, |s| s.id),
            shard_epoch: shard.map_or(0, |s| s.epoch),
            map_epoch: self.map.epoch,
            keyspace_id: shard.map_or(DEFAULT_KEYSPACE_ID, |s| s.keyspace),
        })
    }

    pub fn nodes(&self) -> impl Iterator<Item = (u64, &Arc<Connection>)> {
        self.nodes.iter().map(|(id, c)| (*id, c))
    }

    fn update_leader(&self, shard: u64, node: u64) {
        if node == 0 || !self.nodes.contains_key(&node) {
            return;
        }
        if let Some(i) = self.positions.get(&shard) {
            let leader = &self.leaders[*i];
            if leader.load(Ordering::Relaxed) != node {
                leader.store(node, Ordering::Relaxed);
            }
        }
    }
}

/// Chooses a node for each attempt. Shared by all calls of a client.
#[derive(Debug)]
pub(crate) struct Router {
    table: RwLock<Arc<RoutingTable>>,
    seeds: Vec<Arc<Seed>>,
    locality: Vec<(String, String)>,
    /// A round-robin counter for requests that several nodes can serve.
    cursor: AtomicUsize,
    /// Whether a request has given up waiting for an advertised address.
    has_slow_addresses: AtomicBool,
}

impl Router {
    pub fn new(seeds: Vec<Arc<Seed>>, locality: Vec<(String, String)>) -> Router {
        let (table, cursor, has_slow_addresses) = Default::default();
        Router { table, seeds, locality, cursor, has_slow_addresses }
    }

    /// Returns whether nothing listened at any seed when it was last tried.
    pub fn seeds_are_refused(&self) -> bool {
        self.seeds.iter().all(|seed| seed.given.is_refused())
    }

    pub fn table(&self) -> Arc<RoutingTable> {
        Arc::clone(&self.table.read())
    }

    pub fn epoch(&self) -> u64 {
        self.table.read().map.epoch
    }

    pub fn history_mark(&self) -> u64 {
        self.table.read().map.history_mark()
    }

    /// Applies a `GetMap` response. Ignores it and returns `false` if it is from another cluster.
    pub fn update_map(&self, response: GetMapResponse, pool: &Pool) -> bool {
        let mut table = self.table.write();
        if let Some(map) = response.map {
            if table.map.epoch != 0 && map.cluster_id != table.map.cluster_id {
                return false;
            }
            if supersedes(&map, &table.map) {
                *table = Arc::new(build_table(map, &table, pool, &self.locality));
            }
        }
        for leader in response.leaders {
            table.update_leader(leader.shard, leader.node_id);
        }
        true
    }

    pub fn update_leader(&self, shard: u64, node: u64) {
        self.table.read().update_leader(shard, node);
    }

    /// Returns the best connection that is not in `tried`, if any is left.
    pub fn pick(
        &self,
        table: &RoutingTable,
        shard: Option<usize>,
        route: Route,
        tried: &[Arc<Connection>],
    ) -> Option<Arc<Connection>> {
        let cursor = match route {
            Route::Node(id) => return table.nodes.get(&id).filter(|_| tried.is_empty()).cloned(),
            Route::Leader | Route::Sticky => 0,
            Route::Replica | Route::Any | Route::KeyspaceLevel => {
                self.cursor.fetch_add(1, Ordering::Relaxed)
            }
        };
        let of_shard = shard.filter(|_| route != Route::Any);
        let leader = of_shard
            .filter(|_| route == Route::Leader)
            .and_then(|p| table.nodes.get(&table.leader(p)));
        let near = match route {
            Route::Replica if table.has_near_nodes() => table.near_nodes(shard, cursor),
            _ => Vec::new(),
        };
        let preferred = leader.into_iter().chain(near.iter().filter_map(|id| table.nodes.get(id)));
        let replicas = of_shard.map_or(&[][..], |p| &table.shard(p).replicas);
        let replicas =
            rotated(replicas.len(), cursor).filter_map(|i| table.nodes.get(&replicas[i].node_id));
        let all = table.nodes.len();
        let others = table.nodes.values();
        let others = others.clone().skip(cursor % all.max(1)).chain(others).take(all);

        let mut last_resort = None;
        let mut is_good = |connection: &Arc<Connection>| {
            if tried.iter().any(|t| Arc::ptr_eq(t, connection)) {
                return false;
            }
            let is_good = connection.health() == ConnectionHealth::Healthy;
            if !is_good && last_resort.is_none() {
                last_resort = Some(Arc::clone(connection));
            }
            is_good
        };
        if let Some(node) = preferred.chain(replicas).chain(others).find(|c| is_good(c)) {
            return Some(Arc::clone(node));
        }
        for seed in rotated(self.seeds.len(), cursor).map(|i| &self.seeds[i]) {
            let resolved = seed.resolved();
            let addresses = || rotated(resolved.len(), cursor).map(|i| &resolved[i]);
            // A call that has one attempt must not spend it on an address that never responded.
            let proven = addresses().filter(|address| address.has_served_map());
            if let Some(found) = proven.chain([&seed.given]).chain(addresses()).find(|c| is_good(c))
            {
                return Some(Arc::clone(found));
            }
        }
        last_resort
    }

    /// Returns the nodes whose advertised address is unreachable and is not a configured endpoint.
    pub fn unreachable(&self) -> Vec<(u64, Arc<Connection>)> {
        let table = self.table();
        let unreachable = table.nodes().filter(|(_, c)| c.is_unreachable() && !self.is_seed(c));
        unreachable.map(|(id, c)| (id, Arc::clone(c))).collect()
    }

    /// Returns whether the connection leads to a configured endpoint or one of its addresses.
    pub fn is_seed(&self, connection: &Arc<Connection>) -> bool {
        connection.name().is_some()
            || self.seeds.iter().any(|seed| Arc::ptr_eq(&seed.given, connection))
    }

    /// Returns [`Self::listed`], followed by the addresses of DNS names that have several.
    pub fn all_connections(&self) -> Vec<(Option<u64>, Arc<Connection>)> {
        let mut all = self.listed();
        all.extend(self.seeds.iter().flat_map(Seed::resolved).map(|address| (None, address)));
        all
    }

    /// Like [`Self::all_connections`], but yields the addresses of each name as soon as it
    /// resolves.
    pub fn discover(&self, deadline: Instant) -> BoxStream<'static, Arc<Connection>> {
        let listed = self.listed().into_iter().map(|(_, connection)| connection);
        let lookups: FuturesUnordered<_> =
            self.seeds.iter().map(|seed| seed.clone().resolve(deadline.into())).collect();
        stream::iter(listed).chain(lookups.flat_map(stream::iter)).boxed()
    }

    /// Returns the nodes in the map with their ids, followed by any other configured endpoints.
    pub fn listed(&self) -> Vec<(Option<u64>, Arc<Connection>)> {
        let table = self.table();
        let mut all: Vec<_> = table.nodes().map(|(id, c)| (Some(id), Arc::clone(c))).collect();
        for seed in self.seeds.iter().map(|seed| &seed.given) {
            if !all.iter().any(|(_, c)| Arc::ptr_eq(c, seed)) {
                all.push((None, Arc::clone(seed)));
            }
        }
        all
    }
}

fn rotated(len: usize, cursor: usize) -> impl Iterator<Item = usize> {
    (0..len).map(move |i| (i + cursor) % len)
}

/// Returns whether `map` should replace `known`. A grant changes which keyspaces a partial map
/// shows, but not its epoch.
pub(crate) fn supersedes(map: &ClusterMap, known: &ClusterMap) -> bool {
    let is_rolled_back = map.history == known.history
        && !map.descends_from(known.history_mark())
        && !known.descends_from(map.history_mark());
    is_rolled_back
        || map.epoch > known.epoch
        || (map.epoch == known.epoch && known.partial && map != known)
}

pub(crate) fn is_standby(keyspace: &MapKeyspace) -> bool {
    matches!(keyspace.mode(), KeyspaceMode::Standby | KeyspaceMode::Promoting)
}

/// Builds the routing table for a new map, keeping known leaders that still hold a replica.
fn build_table(
    map: ClusterMap,
    old: &RoutingTable,
    pool: &Pool,
    locality: &[(String, String)],
) -> RoutingTable {
    let known = |shard: &MapShard| {
        let i = old.positions.get(&shard.id)?;
        let leader = old.leaders[*i].load(Ordering::Relaxed);
        let still = shard.replicas.iter().any(|r| r.node_id == leader);
        still.then_some(leader)
    };
    let leaders = map.all_shards().map(|s| AtomicU64::new(known(s).unwrap_or(0)));
    let positions = map.all_shards().enumerate().map(|(i, s)| (s.id, i));
    let nodes = map.nodes.iter().filter(|n| !n.client_address.is_empty());
    let shared_labels = |node: &MapNode| {
        locality.iter().take_while(|(key, value)| node.labels.get(key) == Some(value)).count()
    };
    let proximity = nodes.clone().map(|n| (n.id, shared_labels(n)));
    let was_primary = |id: &u32| {
        let earlier = old.map.keyspace(*id).filter(|_| old.map.epoch != 0);
        old.demoted.contains(id) || earlier.is_some_and(|it| !it.mode().accepts_imports())
    };
    let standbys = map.keyspaces.iter().filter(|it| is_standby(it)).map(|it| it.id);
    RoutingTable {
        demoted: standbys.filter(was_primary).collect(),
        proximity: proximity.filter(|(_, labels)| *labels > 0).collect(),
        leaders: leaders.collect(),
        positions: positions.collect(),
        nodes: nodes.map(|n| (n.id, pool.connection(&n.client_address))).collect(),
        map,
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{MapReplica, MapReplicaRole};

    use super::*;

    /// A newer node may send such a map. Without a leader known the first voter is asked.
    #[test]
    fn a_replica_without_a_vote_is_not_the_preferred_leader() {
        let replica =
            |node_id, role| MapReplica { replica_id: node_id, node_id, role, ..Default::default() };
        let replicas =
            vec![replica(4, MapReplicaRole::Learner as i32), replica(5, 9), replica(2, 0)];
        let shard = MapShard { id: 1, last: u64::MAX, state: 9, replicas, ..MapShard::default() };
        let map = ClusterMap { epoch: 1, shards: vec![shard], ..ClusterMap::default() };
        let leaders = vec![AtomicU64::new(0)];
        let table = RoutingTable {
            map,
            leaders,
            positions: HashMap::from([(1, 0)]),
            ..RoutingTable::default()
        };
        let position = table.shard_of("", b"key").expect("the ranges route, whatever the state");
        assert_eq!(table.leader(position), 2);
    }
}
