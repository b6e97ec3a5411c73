//! Chooses the shards to merge: small, idle neighbours whose boundary the cluster has made.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::limits::SESSION_TTL;
use quorate_proto::raft::v1::HeldReplica;
use quorate_proto::v1::{BoundaryOrigin, ClusterMap, KeyspaceMode, MapKeyspace, MapShard};

use super::limits::CopyLimits;
use super::{RESHARDINGS_MAX, add, awaiting_split, copy_blocker, is_at_rest, nodes};
use crate::policy::{is_balance_off, rebalance};
use crate::reports::{NodeReports, QuietTimes};
use crate::tolerance::eligible;

/// How long both shards must have been empty. Their load does not matter, because the scans of a
/// queue's consumers pass through its empty shards.
const EMPTY_TIME: Duration = Duration::from_secs(20);

/// How long both shards must have been idle.
const IDLE_TIME: Duration = Duration::from_secs(5 * 60);

/// That time for a boundary that the next day's peak may need again.
const CYCLE_TIME: Duration = Duration::from_secs(30 * 60 * 60);

/// Half of the bytes that one user's idempotency keys may take in a shard however short of memory
/// its leader is.
const IDEMPOTENCY_BYTES_MAX: u64 = 4 << 20;

/// Starts the merges that are due.
pub(super) fn add_due(map: &mut ClusterMap, reports: &NodeReports) {
    let mut limits = CopyLimits::new(map, reports, |_| true);
    // A backlog of small merges must not keep a large shard from its split.
    let waiting = awaiting_split(map, reports).into_iter().flat_map(|id| nodes(map, id));
    let reserved = BTreeSet::from_iter(waiting);
    let pairs = map.shards.windows(2).chain(map.keyspace_shards.windows(2));
    let due = pairs.filter(|pair| is_due(reports, &pair[0], &pair[1]));
    for pair in Vec::from_iter(due.map(<[MapShard]>::to_vec)) {
        let ids = [pair[0].id, pair[1].id];
        if map.reshardings.len() < RESHARDINGS_MAX
            && nodes(map, ids[0]).is_disjoint(&reserved)
            && !ids.iter().flat_map(|id| nodes(map, *id)).any(|node| map.is_in_maintenance(node))
            && is_harmless(map, reports, &pair)
            && copy_blocker(map, reports, &ids).is_none()
            && limits.admit(map, &ids)
        {
            let message = add(map, &pair, None);
            map.note(format!("{message} (small and idle)"));
            rebalance(map);
        }
    }
}

/// The first shard of a keyspace, lane or listed value has the user's boundary, so this never
/// selects two shards that are not adjacent.
fn is_due(reports: &NodeReports, lower: &MapShard, upper: &MapShard) -> bool {
    let both = |of: fn(&QuietTimes) -> Duration| {
        let time = |shard: &MapShard| reports.quiet.get(&shard.id).map_or(Duration::ZERO, of);
        time(lower).min(time(upper))
    };
    let (is_empty, idle) = (|| both(|it| it.empty) >= EMPTY_TIME, || both(|it| it.idle));
    let has_waited = match (upper.boundary(), reports.limits.merge_delay) {
        (BoundaryOrigin::Unspecified, _) => false,
        (_, Some(delay)) => idle() >= delay,
        (BoundaryOrigin::Size, None) => is_empty() || idle() >= IDLE_TIME,
        (BoundaryOrigin::RecurringSize, None) => is_empty() || idle() >= CYCLE_TIME,
        (BoundaryOrigin::Load, None) => idle() >= CYCLE_TIME,
    };
    // The result must be far from its next split.
    let most = match reports.limits.split_bytes {
        0 => reports.limits.merge_bytes,
        limit => reports.limits.merge_bytes.min(limit / 2),
    };
    let bytes = |shard: &MapShard| reports.user_bytes(shard.id, &shard.replicas);
    has_waited && most > 0 && bytes(lower) + bytes(upper) <= most
}

/// Returns whether a merge now would disturb no client, import or choice of an operator.
fn is_harmless(map: &ClusterMap, reports: &NodeReports, pair: &[MapShard]) -> bool {
    let is_free = |shard: &MapShard| {
        is_at_rest(map, shard) && reports.pinned_leader(shard.id, &shard.replicas).is_none()
    };
    let allows = |keyspace: &MapKeyspace| {
        !matches!(keyspace.mode(), KeyspaceMode::Restoring | KeyspaceMode::Promoting)
            && keeps_history(reports, keyspace, pair)
    };
    pair.iter().all(is_free)
        && map.keyspace(pair[0].keyspace).is_some_and(allows)
        && keeps_room_for_writes(reports, pair)
        && can_colocate(map, reports, &pair[0], &pair[1])
}

fn reported<'a>(
    reports: &'a NodeReports,
    shard: &'a MapShard,
) -> impl Iterator<Item = &'a HeldReplica> {
    shard.replicas.iter().filter_map(|replica| reports.replica(shard.id, replica))
}

/// A merged shard inherits what either parent has trimmed, has one limit for both histories, and
/// starts its history again unless both parents record.
fn keeps_history(reports: &NodeReports, keyspace: &MapKeyspace, pair: &[MapShard]) -> bool {
    let bytes =
        pair.iter().filter_map(|it| reported(reports, it).filter_map(|it| it.history_bytes).max());
    let records = pair.iter().flat_map(|it| reported(reports, it)).map(|it| it.recording);
    bytes.sum::<u64>() <= keyspace.settings().history_bytes_max() / 2
        && BTreeSet::from_iter(records).len() == 1
}

/// A merged shard has the idempotency keys of both parents, and refuses new ones if it is full.
fn keeps_room_for_writes(reports: &NodeReports, pair: &[MapShard]) -> bool {
    let has_expired = |it: &QuietTimes| it.empty.max(it.idle) >= SESSION_TTL;
    let recent = pair.iter().filter(|it| !reports.quiet.get(&it.id).is_some_and(has_expired));
    let bytes = recent.filter_map(|it| reported(reports, it).map(|it| it.idempotency_bytes).max());
    bytes.sum::<u64>() <= IDEMPOTENCY_BYTES_MAX
}

/// The upper shard first moves to the nodes of the lower one.
fn can_colocate(
    map: &ClusterMap,
    reports: &NodeReports,
    lower: &MapShard,
    upper: &MapShard,
) -> bool {
    let may_move = !is_balance_off(map);
    let bytes = reports.bytes(upper.id, &upper.replicas);
    let mut differing = (&nodes(map, lower.id) ^ &nodes(map, upper.id)).into_iter();
    let can_take = |id| eligible(map).any(|node| node.id == id) && reports.has_room(id, bytes);
    differing.all(|node| may_move && (upper.has_voter_on(node) || can_take(node)))
}
