//! Planned downtime: a node in maintenance may stop without its replicas being rebuilt.
//!
//! The schedule treats such a node as unreachable, whether it runs or not. It thus keeps its
//! replicas and gets no more, and balancing waits for it.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::duration::non_negative;
use quorate_proto::v1::{AckLevel, ClusterMap, Failure, MaintainNodeRequest, MapReplica};
use quorate_util::units::format_unix_ms;

use crate::failure::{bad_request, refused};
use crate::pools::inactive_shards;
use crate::reports::{NodeReports, group_names, nodes_are};

const DURATION_MIN: Duration = Duration::from_secs(1);
/// Bounds the time for which a mistaken unit leaves shards without a replica.
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Returns when the requested maintenance ends, in Unix milliseconds, or `None` to end it now.
pub(crate) fn end_time(request: &MaintainNodeRequest, now_ms: u64) -> Result<Option<u64>, Failure> {
    match (request.end, request.duration.map(non_negative)) {
        (true, None) => Ok(None),
        (true, Some(_)) => bad_request("duration", "set either duration or end".to_owned()),
        (false, Some(Some(time))) if (DURATION_MIN..=DURATION_MAX).contains(&time) => {
            Ok(Some(now_ms + time.as_millis() as u64))
        }
        (false, _) => bad_request(
            "duration",
            "a maintenance lasts from 1 s to 7 days; repeat the request to prolong it".to_owned(),
        ),
    }
}

/// Checks that the groups with a voter on node `id` keep a majority if all nodes in maintenance
/// stop. The map must already have the node's maintenance.
pub(crate) fn check_may_stop(
    map: &ClusterMap,
    reports: &NodeReports,
    id: u64,
) -> Result<(), Failure> {
    let mut remaining = reports.clone();
    remaining.by_node.retain(|node, _| !map.is_in_maintenance(*node));
    let (inactive, mut groups) = (inactive_shards(map), Vec::new());
    let [mut maintained, mut down, mut unusable] = [const { BTreeSet::new() }; 3];
    for (group, replicas) in map.groups().filter(|(group, _)| !inactive.contains(group)) {
        let members = || members(map, group, replicas);
        if members().all(|it| it.node_id != id) || remaining.has_voting_majority(group, members()) {
            continue;
        }
        groups.push(group);
        for other in members().filter(|it| it.node_id != id && !remaining.has_data(group, it)) {
            let cause = match other.node_id {
                node if map.is_in_maintenance(node) => &mut maintained,
                node if !reports.by_node.contains_key(&node) => &mut down,
                _ => &mut unusable,
            };
            cause.insert(other.node_id);
        }
    }
    if groups.is_empty() {
        return Ok(());
    }
    let causes = [
        (maintained, "in maintenance (once it runs again, use `kvctl node maintain NODE --end`)"),
        (down, "unreachable"),
        (unusable, "without a usable replica (see `kvctl moves`)"),
    ];
    let causes =
        causes.iter().filter_map(|(ids, what)| Some(format!("{} {what}", nodes_are(ids)?)));
    let cause = match causes.collect::<Vec<_>>().join(", and ") {
        none if none.is_empty() => "tolerating a stopped node takes three replicas".to_owned(),
        cause => cause,
    };
    refused(format!("without n{id}, {} would have no majority: {cause}", group_names(&groups)))
}

/// Returns the replicas that count towards a group's quorum.
fn members<'a>(
    map: &ClusterMap,
    group: u64,
    replicas: &'a [MapReplica],
) -> impl Iterator<Item = &'a MapReplica> + use<'a> {
    let learner = map.move_of(group).map(|it| it.add_replica_id);
    replicas.iter().filter(move |it| !it.reader && Some(it.replica_id) != learner)
}

/// Returns whether a group has a failure that no maintenance explains. A node that has only missed
/// one report does not count.
pub(crate) fn is_endangered(map: &ClusterMap, reports: &NodeReports, group: u64) -> bool {
    members(map, group, map.replicas_of(group)).any(|replica| {
        let node = replica.node_id;
        let is_down = reports.down.contains(&node) || reports.lost.contains(&node);
        replica.is_lost()
            || reports.replica(group, replica).is_some_and(|it| it.damaged)
            || is_down && !reports.by_node.contains_key(&node) && !map.is_in_maintenance(node)
    })
}

/// Ends each maintenance whose time is over.
pub(crate) fn expire(map: &mut ClusterMap, now_ms: u64) {
    for at in 0..map.nodes.len() {
        let node = &mut map.nodes[at];
        if node.is_in_maintenance() && node.maintenance_until_ms <= now_ms {
            node.maintenance_until_ms = 0;
            let event = format!("the maintenance of n{} has expired", node.id);
            map.note(event);
        }
    }
}

/// Warns of the keyspaces that accept no write without node `id`, if there are any.
pub(crate) fn failing_writes(map: &ClusterMap, id: u64) -> String {
    let strict = map.all_keyspaces().filter(|it| it.settings().ack() == AckLevel::All);
    let affected = strict.filter(|it| map.shards_in(it.id).iter().any(|it| it.has_voter_on(id)));
    match Vec::from_iter(affected.map(|it| it.name.as_str())).join(", ") {
        none if none.is_empty() => none,
        names => format!("; while it is stopped, `--ack all` makes writes fail in {names}"),
    }
}

/// Describes a node's maintenance.
pub(crate) fn describe(id: u64, until_ms: u64) -> String {
    format!("n{id} is in maintenance until {}", format_unix_ms(until_ms))
}
