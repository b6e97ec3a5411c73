//! Tracks splits and merges in the cluster map. Both replace parent shards with children on the
//! same nodes:
//!
//! 1. The parents' moves finish, their read replicas are removed, and the parents of a merge are
//!    moved to the same nodes.
//! 2. The children get replicas, and each node copies rows into them while writes continue.
//! 3. When all copies are ready, a log entry seals each parent. Each node copies the last rows and
//!    starts the children, whose logs continue from the seals.
//! 4. When the children have leaders, the map switches to them. Requests wait only from 3 to here.
//! 5. When every node has its children, or after a timeout, the parents are deleted. They stay
//!    while a child has no reachable replica.
//!
//! Nothing is routed to a child before the switch, so the operation can be aborted until then. A
//! shard left sealed by an abort is *renewed*: replaced by one child with the same range.
//!
//! A child's log starts no earlier than its keyspace's `min_revision`. When that rises, each shard
//! is *raised* by a renewal. A restore waits for this, so a raise needs only a majority of the
//! replicas, and small shards are raised concurrently.
//!
//! The cluster starts `splits` and `merges` by itself, within the `limits` of each node.

mod boundary;
mod limits;
mod lineage;
mod load_search;
mod merges;
mod splits;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::{
    BoundaryOrigin, ClusterMap, MapKeyspace, MapReplica, MapResharding, MapShard, MapShardState,
    Partitioner, ShardLineage,
};

pub use self::boundary::{Boundary, BoundarySearch, HashSearch, check_boundary};
use self::limits::CopyLimits;
pub(crate) use self::lineage::origin;
pub use self::load_search::LoadSearch;
pub(crate) use self::splits::{
    awaiting_split, can_split, exceeds_size, is_near_shard_limit, split_blocker, split_space,
};
pub use self::splits::{speedup, split_requests};
use crate::planner::ReplicaChange;
use crate::reports::{NodeReports, group_names};
use crate::zones::may_lead;

/// The size up to which a raise does not wait for other copies on its nodes.
const SMALL_SHARD_BYTES: u64 = 64 << 10;

/// Nothing starts by itself while this many splits, merges and renewals are in progress.
const RESHARDINGS_MAX: usize = 64;

const NO_MAJORITY: &str = "no majority of replicas is healthy and reachable";

/// Where the second child of a split starts.
#[derive(Clone, Copy)]
pub(crate) enum SplitPoint<'a> {
    Hash(u64),
    Key(&'a [u8]),
}

impl SplitPoint<'_> {
    /// Returns whether both children would own a part of `shard`.
    pub(crate) fn is_inside(self, shard: &MapShard) -> bool {
        match self {
            Self::Hash(hash) => shard.first < hash && hash <= shard.last,
            Self::Key(key) => *shard.start < *key && shard.span().contains(key),
        }
    }

    fn divide(self, whole: MapShard, origin: BoundaryOrigin) -> Vec<MapShard> {
        let (mut lower, mut upper) = (whole.clone(), whole);
        upper.set_boundary(origin);
        match self {
            Self::Hash(hash) => (lower.last, upper.first) = (hash - 1, hash),
            Self::Key(key) => (lower.end, upper.start) = (key.to_vec().into(), key.to_vec().into()),
        }
        vec![lower, upper]
    }
}

/// Adds and describes a merge of adjacent `parents`, or a split with the origin of its boundary.
pub(crate) fn add(
    map: &mut ClusterMap,
    parents: &[MapShard],
    at: Option<(SplitPoint<'_>, BoundaryOrigin)>,
) -> String {
    let MapShard { keyspace, start, first, kept, boundary, .. } = parents[0].clone();
    let MapShard { end, last, .. } = parents[parents.len() - 1].clone();
    let min_revision = map.keyspace(keyspace).map_or(0, |it| it.min_revision);
    let recoveries = parents.iter().filter_map(|parent| parent.recovery);
    let min_revision = recoveries.map(|it| it.revision).fold(min_revision, u64::max);
    let whole = MapShard {
        keyspace,
        start,
        end,
        first,
        last,
        epoch: 1,
        min_revision,
        kept,
        boundary,
        ..MapShard::default()
    };
    let children = match at {
        Some((at, origin)) => at.divide(whole, origin),
        None => vec![whole],
    };
    let mut op =
        MapResharding { parents: parents.iter().map(|it| it.id).collect(), ..Default::default() };
    for child in children {
        let id = map.next_shard_id;
        map.next_shard_id += 1;
        op.children.push(id);
        op.standby.push(MapShard { id, ..child });
    }
    let message = describe(&op, false);
    map.reshardings.push(op);
    message
}

/// Starts to replace a shard by one child with the same range and a greater id.
pub fn renew(map: &mut ClusterMap, shard: MapShard, reason: &str) {
    let message = add(map, &[shard], None);
    map.note(format!("{message} ({reason})"));
}

/// Returns `split`, `merge` or `renewal`.
#[must_use]
pub fn kind(op: &MapResharding) -> &'static str {
    match (op.parents.len(), op.children.len()) {
        (1, 1) => "renewal",
        (1, _) => "split",
        _ => "merge",
    }
}

pub(crate) fn describe(op: &MapResharding, is_done: bool) -> String {
    let (parents, children) = (group_names(&op.parents), group_names(&op.children));
    let being = if is_done { "" } else { " being" };
    match (op.parents.len(), op.children.len()) {
        (1, 1) => format!("{parents} is{being} renewed as {children}"),
        (1, _) => format!("{parents} is{being} split into {children}"),
        _ => format!("{parents} are{being} merged into {children}"),
    }
}

/// Returns the hash that divides a shard's range in half.
pub(crate) fn middle(shard: &MapShard) -> u64 {
    shard.first + (shard.last - shard.first).div_ceil(2)
}

pub(crate) fn partitioner(map: &ClusterMap, shard: &MapShard) -> Partitioner {
    map.keyspace(shard.keyspace).map_or(Partitioner::Hash, MapKeyspace::partitioner)
}

/// Returns whether a shard is not being created, dropped or recovered.
pub(crate) fn is_in_use(map: &ClusterMap, shard: &MapShard) -> bool {
    !shard.is_creating()
        && !shard.is_recovering()
        && map.keyspace(shard.keyspace).is_some_and(|keyspace| !keyspace.is_dropping())
}

/// Returns the number of shards once the current splits have ended.
pub(crate) fn count_shards(map: &ClusterMap) -> u64 {
    let splits = map.reshardings.iter().filter(|op| op.children.len() > 1 && !op.has_switched());
    (map.all_shards().count() + splits.count()) as u64
}

/// Returns whether another split stays within the shard limit.
pub(crate) fn may_grow(map: &ClusterMap) -> bool {
    count_shards(map) < SHARDS_MAX
}

/// Returns whether a shard is in use, and in no move, split, merge or recovery.
fn is_at_rest(map: &ClusterMap, shard: &MapShard) -> bool {
    is_in_use(map, shard)
        && shard.recovery.is_none()
        && shard.kept.is_empty()
        && map.move_of(shard.id).is_none()
        && map.resharding_of(shard.id).is_none()
}

/// Describes what prevents any of the parents' nodes from copying them.
pub(crate) fn copy_blocker(
    map: &ClusterMap,
    reports: &NodeReports,
    parents: &[u64],
) -> Option<String> {
    blocker_among(map, reports, parents, replicas(map, parents))
}

/// Describes what prevents a raise. Unhealthy replicas are left out, and later get a snapshot.
pub(crate) fn raise_blocker(map: &ClusterMap, reports: &NodeReports, shard: u64) -> Option<String> {
    let members = map.replicas_of(shard).iter().filter(|it| it.is_voter() || it.is_lost());
    if !reports.has_majority(shard, members) {
        return Some(NO_MAJORITY.to_owned());
    }
    let parents = [shard];
    let healthy = replicas(map, &parents).filter(|(id, it)| reports.is_healthy(*id, it));
    blocker_among(map, reports, &parents, healthy)
}

fn blocker_among<'a>(
    map: &ClusterMap,
    reports: &NodeReports,
    parents: &[u64],
    copiers: impl Iterator<Item = (u64, &'a MapReplica)>,
) -> Option<String> {
    let bytes: u64 = parents.iter().map(|id| reports.bytes(*id, map.replicas_of(*id))).sum();
    copiers.filter(|(_, it)| it.is_voter() || it.is_lost()).find_map(|(shard, replica)| {
        let node = replica.node_id;
        let Some(reported) =
            reports.replica(shard, replica).filter(|_| reports.is_healthy(shard, replica))
        else {
            return Some(format!("n{node} does not report a healthy replica of shard {shard}"));
        };
        let left = bytes.saturating_sub(reported.copied_bytes);
        (reports.by_node[&node].free_bytes <= left)
            .then(|| format!("n{node} has no space for a copy of {left} bytes"))
    })
}

/// Returns the replicas that take part in a split or merge, which excludes read replicas.
fn replicas<'a>(
    map: &'a ClusterMap,
    shards: &'a [u64],
) -> impl Iterator<Item = (u64, &'a MapReplica)> {
    let all = shards.iter().flat_map(|id| map.replicas_of(*id).iter().map(move |it| (*id, it)));
    all.filter(|(_, replica)| !replica.reader)
}

fn nodes(map: &ClusterMap, shard: u64) -> BTreeSet<u64> {
    replicas(map, &[shard]).map(|(_, replica)| replica.node_id).collect()
}

/// Returns the shards that are below their keyspace's `min_revision` and free to be raised.
pub fn awaiting_raise(map: &ClusterMap) -> impl Iterator<Item = &MapShard> {
    let below = map.keyspaces.iter().flat_map(|it| map.shards_below_min_revision(it.id));
    below.filter(|shard| is_in_use(map, shard) && map.resharding_of(shard.id).is_none())
}

/// Returns whether `op` is a renewal that raises the shard's `min_revision`.
pub(crate) fn is_raise(map: &ClusterMap, op: &MapResharding) -> bool {
    let min_revision = |id: &u64| map.shard(*id).map(|shard| shard.min_revision);
    match (&op.parents[..], &op.children[..]) {
        ([parent], [child]) => min_revision(parent) < min_revision(child),
        _ => false,
    }
}

fn is_small_raise(map: &ClusterMap, reports: &NodeReports, op: &MapResharding) -> bool {
    is_raise(map, op) && map.shard(op.parents[0]).is_some_and(|it| is_small(reports, it))
}

fn is_small(reports: &NodeReports, shard: &MapShard) -> bool {
    reports.bytes(shard.id, &shard.replicas) <= SMALL_SHARD_BYTES
}

/// Returns whether any parent is reported as sealed.
#[must_use]
pub fn is_sealed(map: &ClusterMap, reports: &NodeReports, op: &MapResharding) -> bool {
    op.parents.iter().any(|id| reports.seal(*id, map.replicas_of(*id)).is_some())
}

/// Returns the parents that are ready to be sealed.
#[must_use]
pub fn to_seal(map: &ClusterMap, reports: &NodeReports) -> Vec<u64> {
    let is_due = |op: &&MapResharding| {
        let majority_suffices =
            is_raise(map, op) && raise_blocker(map, reports, op.parents[0]).is_none();
        let is_copied = |(id, it)| {
            reports.replica(id, it).is_some_and(|reported| reported.copied_for == op.id())
                || majority_suffices && !reports.is_healthy(id, it)
        };
        // Do not leave one parent sealed while the other holds an election.
        let are_led = op.parents.iter().all(|id| reports.leader(map, *id).is_some());
        op.has_begun()
            && are_led
            && (is_sealed(map, reports, op) || replicas(map, &op.parents).all(is_copied))
    };
    let parents = map.reshardings.iter().filter(is_due).flat_map(|op| &op.parents).copied();
    parents.filter(|id| reports.seal(*id, map.replicas_of(*id)).is_none()).collect()
}

/// Describes what stalls a split or merge, possibly forever. The caller should [`end`] it after a
/// timeout, because it blocks repairs of its shards.
#[must_use]
pub fn stall_reason(map: &ClusterMap, reports: &NodeReports, op: &MapResharding) -> Option<String> {
    if parents_are_last_copy(map, reports, op) {
        return None;
    }
    let is_damaged = |(id, it)| reports.replica(id, it).is_some_and(|reported| reported.damaged);
    if replicas(map, &op.children).any(is_damaged) {
        return Some("a new replica is damaged".to_owned());
    }
    if op.has_switched() || !is_sealed(map, reports, op) {
        return match is_raise(map, op) && !op.has_switched() {
            true => raise_blocker(map, reports, op.parents[0]),
            false => copy_blocker(map, reports, &op.parents),
        };
    }
    // Requests are waiting, so a majority is enough.
    let all = nodes(map, op.parents[0]);
    let unhealthy = replicas(map, &op.parents).filter(|(id, it)| !reports.is_healthy(*id, it));
    let unable: BTreeSet<u64> = unhealthy.map(|(_, replica)| replica.node_id).collect();
    (unable.len() * 2 >= all.len()).then(|| NO_MAJORITY.to_owned())
}

/// Returns the next change to `shard` that brings the parents of a merge onto the same nodes.
pub(crate) fn colocation_step(
    map: &ClusterMap,
    op: &MapResharding,
    shard: u64,
) -> Option<ReplicaChange> {
    let [first, second] = op.parents[..] else { return None };
    if op.has_begun() || map.move_of(first).or(map.move_of(second)).is_some() {
        return None;
    }
    let (wanted, has) = (nodes(map, first), nodes(map, second));
    let (of, change) = match (has.difference(&wanted).next(), wanted.difference(&has).next()) {
        (Some(from), Some(to)) => (second, ReplicaChange::Replace(*from, *to)),
        // Neither parent loses a replica.
        (Some(to), None) => (first, ReplicaChange::Add(*to)),
        (None, to) => (second, ReplicaChange::Add(*to?)),
    };
    (of == shard).then_some(change)
}

/// Advances each split and merge by one step, and adds those that are due.
pub fn advance(map: &mut ClusterMap, reports: &NodeReports) {
    add_due(map, reports);
    for op in map.reshardings.clone() {
        if !op.has_begun() {
            begin(map, reports, &op);
        } else if op.has_switched() {
            if !needs_parents(map, reports, &op) && !parents_are_last_copy(map, reports, &op) {
                end(map, op.id(), "");
            }
        } else if op.children.iter().all(|id| reports.leader(map, *id).is_some()) {
            let seals = op.parents.iter().map(|id| reports.seal(*id, map.replicas_of(*id)));
            if let Some(seals) = seals.collect::<Option<Vec<_>>>() {
                switch(map, &op, &seals);
            }
        }
    }
    lineage::prune(map);
}

/// Returns the nodes that have an intact replica of a parent, or may return with one.
pub(crate) fn parent_holders(
    map: &ClusterMap,
    reports: &NodeReports,
    op: &MapResharding,
) -> BTreeSet<u64> {
    let may_return = |it: &MapReplica| !it.is_lost() && !reports.by_node.contains_key(&it.node_id);
    let intact =
        replicas(map, &op.parents).filter(|(id, it)| reports.is_healthy(*id, it) || may_return(it));
    intact.map(|(_, replica)| replica.node_id).collect()
}

/// Returns whether a child's rows may be left only in the parents, on a node that missed the
/// switch.
pub(crate) fn parents_are_last_copy(
    map: &ClusterMap,
    reports: &NodeReports,
    op: &MapResharding,
) -> bool {
    let is_missing = |child: &MapShard| {
        is_in_use(map, child) && !child.replicas.iter().any(|it| reports.has_data(child.id, it))
    };
    op.has_switched()
        && op.children.iter().filter_map(|id| map.shard(*id)).any(is_missing)
        && !parent_holders(map, reports, op).is_empty()
}

/// Returns whether a node has yet to build a child from its parents.
fn needs_parents(map: &ClusterMap, reports: &NodeReports, op: &MapResharding) -> bool {
    let can_build = |node| {
        replicas(map, &op.parents).any(|(id, it)| it.node_id == node && reports.is_healthy(id, it))
    };
    // A small snapshot costs less than delaying the next raises.
    let awaits_all = !is_small_raise(map, reports, op);
    replicas(map, &op.children).any(|(id, it)| {
        !it.is_lost() && reports.replica(id, it).is_none() && (awaits_all || can_build(it.node_id))
    })
}

/// Adds the raises that can copy now. One that waited in the map would block its shard's repair.
fn add_raises(map: &mut ClusterMap, reports: &NodeReports) {
    let copying = map.reshardings.iter().filter(|op| !op.has_switched());
    let mut busy: BTreeSet<u64> = copying.flat_map(|op| nodes(map, op.parents[0])).collect();
    let due = awaiting_raise(map).filter(|shard| {
        let here = || shard.replicas.iter().filter(|it| !it.reader).map(|it| it.node_id);
        let is_due = (is_small(reports, shard) || here().all(|node| !busy.contains(&node)))
            && raise_blocker(map, reports, shard.id).is_none();
        if is_due {
            busy.extend(here());
        }
        is_due
    });
    let room = RESHARDINGS_MAX.saturating_sub(map.reshardings.len());
    for shard in due.take(room).cloned().collect::<Vec<_>>() {
        add(map, &[shard], None);
    }
}

/// Renews sealed shards that have no children, and raises, splits and merges shards.
fn add_due(map: &mut ClusterMap, reports: &NodeReports) {
    let is_orphan = |it: &&MapShard| {
        reports.seal(it.id, &it.replicas).is_some()
            && is_in_use(map, it)
            && map.resharding_of(it.id).is_none()
            && reports.has_majority(it.id, it.replicas.iter())
    };
    for shard in map.all_shards().filter(is_orphan).cloned().collect::<Vec<_>>() {
        let reason = shard.recovery.map_or("its split or merge was aborted", |_| "recovery");
        renew(map, shard, reason);
    }
    add_raises(map, reports);
    // A large raise needs its nodes to itself, and a restore waits for it.
    if awaiting_raise(map).all(|shard| raise_blocker(map, reports, shard.id).is_some()) {
        splits::add_due(map, reports);
        merges::add_due(map, reports);
    }
}

/// Creates the children's replicas, once the parents are colocated and their nodes can take
/// another copy.
fn begin(map: &mut ClusterMap, reports: &NodeReports, op: &MapResharding) {
    let here = nodes(map, op.parents[0]);
    // Every initial member of a child is a voter.
    let has_reader = |id: u64| map.replicas_of(id).iter().any(|replica| replica.reader);
    let is_in_place =
        |id: &u64| map.move_of(*id).is_none() && !has_reader(*id) && nodes(map, *id) == here;
    let are_free = || {
        is_small_raise(map, reports, op)
            || is_sealed(map, reports, op)
            || CopyLimits::new(map, reports, MapResharding::has_begun).allows(map, &op.parents)
    };
    if !op.parents.iter().all(is_in_place) || !are_free() {
        return;
    }
    let mut pattern = map.replicas_of(op.parents[0]).to_vec();
    // The halves have different preferred leaders, if the placement allows that.
    let next_leader =
        pattern.iter().skip(1).position(|it| may_lead(map, op.parents[0], it.node_id));
    let standby =
        map.reshardings.iter_mut().filter(|it| it.id() == op.id()).flat_map(|it| &mut it.standby);
    for child in standby {
        let ids = map.next_replica_id..;
        child.replicas = pattern
            .iter()
            .zip(ids)
            .map(|(it, replica_id)| MapReplica { replica_id, ..*it })
            .collect();
        map.next_replica_id += pattern.len() as u64;
        pattern.rotate_left(next_leader.map_or(0, |at| at + 1));
    }
    let state =
        if op.parents.len() > 1 { MapShardState::Merging } else { MapShardState::Splitting };
    set_state(map, op, state);
}

fn set_state(map: &mut ClusterMap, op: &MapResharding, state: MapShardState) {
    let parents = map.all_shards_mut().filter(|shard| op.parents.contains(&shard.id));
    parents.for_each(|shard| shard.set_state(state));
}

fn switch(map: &mut ClusterMap, op: &MapResharding, seals: &[u64]) {
    swap_standby(map, op.id());
    let recovery = map.shard(op.parents[0]).and_then(|parent| parent.recovery);
    let second = |of: &[u64]| of.get(1).copied().unwrap_or(0);
    map.lineage.extend(op.children.iter().map(|child| ShardLineage {
        child: *child,
        parent: op.parents[0],
        parent_index: seals[0],
        second_parent: second(&op.parents),
        second_parent_index: second(seals),
        map_epoch: map.epoch + 1,
        lost_from: recovery.map_or(0, |it| it.lost_from),
    }));
    map.lineage.sort_by_key(|line| line.child);
    if recovery.is_some() || !is_raise(map, op) {
        map.note(describe(op, true));
    } else if let Some(MapKeyspace { id, name, min_revision, .. }) =
        map.keyspace(op.standby[0].keyspace)
        && map.shards_below_min_revision(*id).next().is_none()
    {
        // An event for each shard would displace all others.
        map.note(format!("the shards of keyspace {name} are renewed at revision {min_revision}"));
    }
}

/// Swaps the active and standby shards of a split or merge.
pub fn swap_standby(map: &mut ClusterMap, id: u64) {
    let Some(at) = map.reshardings.iter().position(|op| op.id() == id) else { return };
    let op = map.reshardings[at].clone();
    let owners = map.all_shards().filter(|it| op.shards().any(|id| id == it.id)).cloned().collect();
    map.reshardings[at].standby = owners;
    map.lineage.retain(|line| !op.children.contains(&line.child));
    op.shards().for_each(|id| map.remove_shard(id));
    op.standby.into_iter().for_each(|shard| map.put_shard(shard));
}

/// Ends a split or merge, which tombstones its standby shards. Before the switch this aborts it,
/// and `why` is recorded in the map.
pub fn end(map: &mut ClusterMap, id: u64, why: &str) {
    let Some(op) = map.reshardings.extract_if(.., |op| op.id() == id).next() else {
        return;
    };
    if !op.has_switched() {
        set_state(map, &op, MapShardState::Unspecified);
        map.note(format!("the {} of {} is aborted: {why}", kind(&op), group_names(&op.parents)));
    }
}
