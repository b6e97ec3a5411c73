//! The copies for which a node that has just joined must wait before another node may stop.

use quorate_proto::v1::{ClusterMap, MapNode, MapReplica};

use crate::moves::endpoints;
use crate::pools::{Pool, Pools, is_dropping};
use crate::tolerance::eligible;

/// The fewest voters that tolerate a failure.
const TOLERANT: usize = 3;

/// Returns the groups below their replica count for which `node` must wait: those that could get a
/// copy on it, and those that have one there and are still getting others.
///
/// The map lists only the few moves that have started, so this anticipates the others. It leaves
/// out a group that cannot grow until another node starts, which may be waiting for this one.
#[must_use]
pub fn awaited_groups(map: &ClusterMap, node: u64, is_up: impl Fn(u64) -> bool) -> Vec<u64> {
    let pools = Pools::of(map);
    // The map does not say whether `--repair-after` has passed for an absent node.
    let replaces_absent = map.moves.iter().any(|it| {
        let (from, to) = endpoints(map, it);
        it.repairs && from != 0 && to != 0 && from != to
    });
    let is_awaited = |&(group, replicas): &(u64, &[MapReplica])| {
        let members = || replicas.iter().filter(|it| !it.reader);
        let counts = |it: &&MapReplica| match it.is_lost() {
            true => !replaces_absent && !map.node(it.node_id).is_some_and(MapNode::is_removed),
            false => it.is_voter() && (!replaces_absent || is_up(it.node_id)),
        };
        let pool = pools.of_group(group);
        let is_repaired_here =
            map.move_of(group).is_some_and(|it| it.repairs && endpoints(map, it).1 == node);
        let is_short = members().filter(counts).count() < pool.map_or(TOLERANT, Pool::replicas);
        if is_repaired_here || !is_short {
            return is_repaired_here;
        }
        let votes = |id: u64| members().any(|it| it.node_id == id && it.is_voter());
        // A voter counts even if it is down: its failure must not end the wait for its data.
        let fits = |id: &u64| (is_up(*id) || votes(*id)) && pool.is_none_or(|it| it.allows(*id));
        let usable = || eligible(map).map(|it| it.id).filter(fits);
        if (group == 0 || members().count() == 1) && usable().count() < TOLERANT {
            return false;
        }
        if votes(node) {
            !map.moves.is_empty() && !usable().all(votes)
        } else {
            usable().any(|id| id == node)
        }
    };
    let awaited = map.groups().filter(is_awaited).map(|(group, _)| group);
    awaited.filter(|group| !map.shard(*group).is_some_and(|it| is_dropping(map, it))).collect()
}
