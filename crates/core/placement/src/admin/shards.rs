//! Admin requests that split and merge shards.

use std::collections::BTreeSet;

use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::{
    BoundaryOrigin, ClusterMap, Failure, MapResharding, MapShard, Partitioner, Reason,
    SplitShardRequest,
};

use super::{AdminResult, bad_request, refused};
use crate::journals::is_crdt;
use crate::moves::cancel;
use crate::reports::{NodeReports, group_names};
use crate::resharding::{
    SplitPoint, add, check_boundary, copy_blocker, describe, end, is_in_use, is_raise, is_sealed,
    kind, may_grow, middle, partitioner,
};

pub(super) fn split(
    map: &mut ClusterMap,
    reports: &NodeReports,
    request: &SplitShardRequest,
) -> AdminResult {
    let id = request.shard;
    if let Some(message) = repeated_response(map, id, "split").filter(|_| is_cut(map, request)) {
        return Ok(message);
    }
    let shard = find(map, "shard", id)?.clone();
    let partitioner = partitioner(map, &shard);
    let requested = match partitioner.splits_by_key() {
        true => requested_key(&shard, request)?,
        false => Some(requested_hash(&shard, request)?),
    };
    if !may_grow(map) {
        return refused(format!("a cluster has at most {SHARDS_MAX} shards; merge two first"));
    }
    check_free(map, reports, &[id])?;
    let at = match requested {
        Some(at) if partitioner != Partitioner::RoundRobin => at,
        _ => offered_key(reports, &shard, &request.at_key)?,
    };
    Ok(add(map, &[shard], Some((at, BoundaryOrigin::Unspecified))))
}

/// Returns whether a descendant of the shard starts at the requested point, if there is one.
fn is_cut(
    map: &ClusterMap,
    SplitShardRequest { shard, at, at_key, .. }: &SplitShardRequest,
) -> bool {
    let mut family = BTreeSet::from([*shard]);
    // The lineage is sorted by child, so ancestors come first.
    for line in &map.lineage {
        if family.contains(&line.parent) || family.contains(&line.second_parent) {
            family.insert(line.child);
        }
    }
    family.extend(map.resharding_of(*shard).iter().flat_map(|op| &op.children));
    let mut shards = family.iter().filter_map(|id| map.shard(*id));
    shards.any(|it| (*at == 0 || it.first == *at) && (at_key.is_empty() || it.start == at_key))
}

fn requested_hash(
    shard: &MapShard,
    request: &SplitShardRequest,
) -> Result<SplitPoint<'static>, Failure> {
    let MapShard { id, first, last, .. } = shard;
    if !request.at_key.is_empty() {
        return bad_request("at_key", format!("shard {id} splits by hash; use --at, not --at-key"));
    }
    let at = if request.at == 0 { middle(shard) } else { request.at };
    if !SplitPoint::Hash(at).is_inside(shard) {
        return bad_request(
            "at",
            format!(
                "shard {id} has the hashes {first:016x} to {last:016x}, so a split at {at:016x} \
                 leaves one part empty (--at)"
            ),
        );
    }
    Ok(SplitPoint::Hash(at))
}

fn requested_key<'a>(
    shard: &MapShard,
    request: &'a SplitShardRequest,
) -> Result<Option<SplitPoint<'a>>, Failure> {
    let (id, at) = (shard.id, SplitPoint::Key(&request.at_key));
    if request.at != 0 {
        return bad_request("at", format!("shard {id} splits by key; use --at-key, not --at"));
    }
    if request.at_key.is_empty() {
        return Ok(None);
    }
    check_boundary(&request.at_key)
        .or_else(|rule| bad_request("at_key", format!("{rule} (--at-key)")))?;
    if !at.is_inside(shard) {
        return bad_request(
            "at_key",
            format!(
                "the key must be after the start of shard {id} and before its end (--at-key); \
                 `kvctl keyspace show` lists the boundaries"
            ),
        );
    }
    Ok(Some(at))
}

/// Returns the key that the shard's leader offers, which must be `wanted` unless that is empty.
fn offered_key<'a>(
    reports: &'a NodeReports,
    shard: &MapShard,
    wanted: &[u8],
) -> Result<SplitPoint<'a>, Failure> {
    let id = shard.id;
    match reports.split_offers.get(&(id, false)).map(|offer| &offer.key[..]) {
        None => {
            let message = format!("shard {id} is still searching for the split key; retry later");
            Err(Failure { shard: id, ..Failure::of(Reason::Overloaded, message) })
        }
        Some(key) if !wanted.is_empty() && key != wanted => bad_request(
            "at_key",
            format!(
                "shard {id} has no such key, and a round-robin shard splits only at an existing \
                 key; omit --at-key to split it in the middle"
            ),
        ),
        Some(key) if SplitPoint::Key(key).is_inside(shard) => Ok(SplitPoint::Key(key)),
        Some(_) => refused(format!(
            "shard {id} has no two keys that a boundary can separate; write more keys first or, \
             in a range keyspace, give --at-key"
        )),
    }
}

pub(super) fn merge(
    map: &mut ClusterMap,
    reports: &NodeReports,
    id: u64,
    neighbour: u64,
) -> AdminResult {
    if let Some(message) = repeated_response(map, id, "merge")
        && (neighbour == 0 || repeated_response(map, neighbour, "merge").as_ref() == Some(&message))
    {
        return Ok(message);
    }
    let parents = merge_parents(map, id, neighbour)?;
    let bytes: u64 = parents.iter().map(|it| reports.user_bytes(it.id, &it.replicas)).sum();
    if reports.limits.split_bytes > 0 && bytes > reports.limits.split_bytes {
        return refused(format!(
            "together they have {bytes} bytes, and a shard of more than {} is split again \
             (`kvctl cluster set shard-split-bytes`)",
            reports.limits.split_bytes
        ));
    }
    check_free(map, reports, &[parents[0].id, parents[1].id])?;
    Ok(add(map, &parents, None))
}

/// Returns a shard and its neighbour in map order. The default neighbour is the next shard, or else
/// the previous one.
fn merge_parents(map: &ClusterMap, id: u64, neighbour: u64) -> Result<Vec<MapShard>, Failure> {
    let shard = find(map, "shard", id)?;
    if neighbour != 0 && find(map, "neighbour", neighbour)?.keyspace != shard.keyspace {
        let message =
            format!("shards {id} and {neighbour} are in different keyspaces, which never merge");
        return bad_request("neighbour", message);
    }
    let found = map.shards_in(shard.keyspace).windows(2).rfind(|pair| {
        let ids = [pair[0].id, pair[1].id];
        let is_wanted = match neighbour {
            0 => ids.contains(&id),
            _ => ids == [id, neighbour] || ids == [neighbour, id],
        };
        // There is a gap between the keys of any two lanes or listed values.
        is_wanted && (pair[0].start == pair[1].start || pair[0].end == pair[1].start)
    });
    let scope = match partitioner(map, shard) {
        Partitioner::List => " within a listed value",
        Partitioner::RoundRobin => " within a lane",
        _ if shard.keyspace != DEFAULT_KEYSPACE_ID => " within a keyspace",
        _ => "",
    };
    match found {
        Some(pair) => pair.iter().map(|it| find(map, "neighbour", it.id).cloned()).collect(),
        None if neighbour == 0 && scope.is_empty() => {
            refused(format!("shard {id} is the only one"))
        }
        None if neighbour == 0 => {
            refused(format!("shard {id} has no neighbour; shards merge only{scope}"))
        }
        None => bad_request(
            "neighbour",
            format!(
                "shards {id} and {neighbour} are not adjacent{scope}; `kvctl shards` lists them in \
                 order"
            ),
        ),
    }
}

pub(super) fn cancel_resharding(
    map: &mut ClusterMap,
    reports: &NodeReports,
    op: &MapResharding,
) -> AdminResult {
    if op.has_switched() || is_sealed(map, reports, op) {
        return refused(format!("{}, and it is too late to cancel that", describe(op, false)));
    }
    if is_raise(map, op) {
        let reason = "its keyspace needs higher revisions, so that cannot be cancelled";
        return refused(format!("{}: {reason}", describe(op, false)));
    }
    cancel(map, |it, _| op.parents.contains(&it.shard));
    // The boundary that a split makes or a merge removes is the start of the second shard.
    let second = op.children.get(1).or(op.parents.get(1)).and_then(|id| map.shard(*id));
    let again = match second.map(MapShard::boundary).unwrap_or_default() {
        BoundaryOrigin::Unspecified => "",
        _ if op.parents.len() > 1 => {
            "; it restarts while the shards are small (`kvctl cluster set shard-merge-bytes`)"
        }
        BoundaryOrigin::Load => {
            "; it restarts while the shard is too busy (`kvctl cluster set shard-split-load`)"
        }
        _ => "; it restarts while the shard is too large (`kvctl cluster set shard-split-bytes`)",
    };
    end(map, op.id(), "it is cancelled");
    Ok(format!("the {} of {} is cancelled{again}", kind(op), group_names(&op.parents)))
}

/// Returns the response to a repeated request, if the operation is in progress or complete.
fn repeated_response(map: &ClusterMap, id: u64, wanted: &str) -> Option<String> {
    if let Some(op) = map.resharding_of(id).filter(|op| op.parents.contains(&id)) {
        return (kind(op) == wanted).then(|| describe(op, op.has_switched()));
    }
    let children = map.children_of(id);
    let line = map.lineage.iter().find(|line| children.contains(&line.child))?;
    let parents = [line.parent, line.second_parent].into_iter().filter(|id| *id != 0).collect();
    let op = MapResharding { parents, children, standby: Vec::new() };
    (kind(&op) == wanted).then(|| describe(&op, true))
}

fn find<'a>(map: &'a ClusterMap, field: &str, id: u64) -> Result<&'a MapShard, Failure> {
    match (map.all_shards().find(|shard| shard.id == id), &map.children_of(id)[..]) {
        (Some(shard), _) if is_crdt(map, shard) => refused(format!(
            "shard {id} is in a CRDT keyspace, whose shards neither split nor merge; choose their \
             number with `kvctl keyspace create --shards`"
        )),
        (Some(shard), _) if map.keyspace(shard.keyspace).is_some_and(|it| it.etcd) => {
            refused(format!(
                "shard {id} is in an etcd keyspace, which has one shard; spread the load over \
                 several keyspaces"
            ))
        }
        (Some(shard), _) if shard.recovery.is_some() => {
            refused(format!("shard {id} is being recovered; see `kvctl moves`"))
        }
        (Some(shard), _) if !shard.kept.is_empty() => refused(format!(
            "shard {id} still lacks replicas after its recovery; add nodes or lower its number of \
             replicas, and run `kvctl moves --wait`"
        )),
        (Some(shard), _) if is_in_use(map, shard) => Ok(shard),
        (Some(_), _) => {
            refused(format!("shard {id} is being created or dropped; see `kvctl keyspaces`"))
        }
        _ if id == 0 => {
            bad_request(field, "the meta group has no keys to split or merge".to_owned())
        }
        (None, []) => {
            bad_request(field, format!("the cluster has no shard {id}; `kvctl shards` lists them"))
        }
        (None, children) => {
            bad_request(field, format!("shard {id} has become {}", group_names(children)))
        }
    }
}

fn check_free(map: &ClusterMap, reports: &NodeReports, parents: &[u64]) -> Result<(), Failure> {
    if let Some(op) = parents.iter().find_map(|id| map.resharding_of(*id)) {
        return refused(format!(
            "{}; wait for that with `kvctl moves --wait`",
            describe(op, false)
        ));
    }
    let Some(why) = copy_blocker(map, reports, parents) else { return Ok(()) };
    refused(format!("a split or merge needs every replica, but {why}"))
}
