//! Chooses the shards to merge: small, idle neighbours whose boundary the cluster has made.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::v1::{BoundaryOrigin, ClusterMap, KeyspaceMode, MapKeyspace, MapShard};

use super::limits::CopyLimits;
use super::{RESHARDINGS_MAX, add, copy_blocker, is_at_rest, nodes};
use crate::moves::rebalance;
use crate::reports::{NodeReports, QuietTimes};

/// How long both shards must have been empty. Their load does not matter, because the scans of a
/// queue's consumers pass through its empty shards.
const EMPTY_TIME: Duration = Duration::from_secs(20);

/// How long both shards must have been idle.
const IDLE_TIME: Duration = Duration::from_secs(5 * 60);

/// That time for a boundary that the next day's peak may need again.
const CYCLE_TIME: Duration = Duration::from_secs(30 * 60 * 60);

/// Starts the merges that are due.
pub(super) fn add_due(map: &mut ClusterMap, reports: &NodeReports, limits: &mut CopyLimits<'_>) {
    let pairs = map.shards.windows(2).chain(map.keyspace_shards.windows(2));
    let due = pairs.filter(|pair| is_due(reports, &pair[0], &pair[1]));
    for pair in Vec::from_iter(due.map(<[MapShard]>::to_vec)) {
        let ids = [pair[0].id, pair[1].id];
        if map.reshardings.len() < RESHARDINGS_MAX
            && is_harmless(map, reports, &pair[0], &pair[1])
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

/// Returns whether a merge now would disturb no import, reader of changes or operator's choice.
fn is_harmless<'a>(
    map: &ClusterMap,
    reports: &'a NodeReports,
    lower: &'a MapShard,
    upper: &'a MapShard,
) -> bool {
    let is_free = |shard: &&MapShard| {
        is_at_rest(map, shard) && reports.pinned_leader(shard.id, &shard.replicas).is_none()
    };
    if ![lower, upper].iter().all(is_free) {
        return false;
    }
    let reported = || {
        let of = |shard: &'a MapShard| {
            shard.replicas.iter().filter_map(|it| reports.replica(shard.id, it))
        };
        [lower, upper].map(of)
    };
    let history: u64 =
        reported().into_iter().filter_map(|it| it.filter_map(|it| it.history_bytes).max()).sum();
    // A merged shard starts its history again unless both parents record.
    let records = BTreeSet::from_iter(reported().into_iter().flatten().map(|it| it.recording));
    // A merged shard would trim its history sooner, and inherits what either parent has trimmed.
    let keeps_history =
        |it: &MapKeyspace| records.len() == 1 && history <= it.settings().history_bytes_max() / 2;
    let is_importing =
        |it: &MapKeyspace| matches!(it.mode(), KeyspaceMode::Restoring | KeyspaceMode::Promoting);
    // The upper shard first moves to the nodes of the lower one.
    let may_move = !map.policy.as_ref().is_some_and(|policy| policy.balance_off);
    let bytes = reports.bytes(upper.id, &upper.replicas);
    let targets = &nodes(map, lower.id) ^ &nodes(map, upper.id);
    map.keyspace(lower.keyspace).is_some_and(|it| keeps_history(it) && !is_importing(it))
        && targets
            .into_iter()
            .all(|node| may_move && (upper.has_voter_on(node) || reports.has_room(node, bytes)))
}
