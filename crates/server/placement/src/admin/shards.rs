//! Admin requests that split and merge shards.

use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::{ClusterMap, Failure, MapResharding, MapShard};

use super::{AdminResult, bad_request, refused};
use crate::moves::cancel;
use crate::reports::{NodeReports, group_names};
use crate::resharding::{
    add, copy_blocker, describe, end, exceeds_split_threshold, is_sealed, kind, may_grow, middle,
};

pub(super) fn split(map: &mut ClusterMap, reports: &NodeReports, id: u64, at: u64) -> AdminResult {
    let is_cut = || at == 0 || map.shards.iter().chain(map.standby()).any(|it| it.first == at);
    if let Some(message) = repeated_response(map, id, "split").filter(|_| is_cut()) {
        return Ok(message);
    }
    let shard = map.shards[position(map, "shard", id)?].clone();
    let (at, MapShard { first, last, .. }) = (if at == 0 { middle(&shard) } else { at }, &shard);
    if at <= *first || at > *last {
        return bad_request(
            "at",
            format!(
                "shard {id} has the hashes {first:016x} to {last:016x}, so a split at {at:016x} \
                 leaves one part empty (--at)"
            ),
        );
    }
    if !may_grow(map) {
        return refused(format!("a cluster has at most {SHARDS_MAX} shards; merge two first"));
    }
    check_free(map, reports, &[id])?;
    Ok(add(map, &[shard], Some(at)))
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
    let at = position(map, "shard", id)?;
    let other = match neighbour {
        0 if map.shards.len() == 1 => return refused(format!("shard {id} is the only one")),
        0 if at + 1 == map.shards.len() => at - 1,
        0 => at + 1,
        neighbour => position(map, "neighbour", neighbour)?,
    };
    if at.abs_diff(other) != 1 {
        return bad_request(
            "neighbour",
            format!(
                "shards {id} and {neighbour} are not adjacent; `kvctl shards` lists them in order"
            ),
        );
    }
    let parents = map.shards[at.min(other)..=at.max(other)].to_vec();
    let bytes: u64 = parents.iter().map(|it| reports.bytes(it.id, &it.replicas)).sum();
    if reports.split_bytes > 0 && bytes > reports.split_bytes {
        return refused(format!(
            "together they have {bytes} bytes, and a shard of more than {} is split again \
             (--shard-split-bytes)",
            reports.split_bytes
        ));
    }
    check_free(map, reports, &[parents[0].id, parents[1].id])?;
    Ok(add(map, &parents, None))
}

pub(super) fn cancel_resharding(
    map: &mut ClusterMap,
    reports: &NodeReports,
    op: &MapResharding,
) -> AdminResult {
    if op.has_switched() || is_sealed(map, reports, op) {
        return refused(format!("{}, and it is too late to cancel that", describe(op, false)));
    }
    cancel(map, |it, _| op.parents.contains(&it.shard));
    end(map, op.id(), "it is cancelled");
    let again = match map
        .shard(op.parents[0])
        .is_some_and(|it| exceeds_split_threshold(map, reports, it))
    {
        true => "; it restarts while the shard exceeds --shard-split-bytes or --shard-split-load",
        false => "",
    };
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

fn position(map: &ClusterMap, field: &str, id: u64) -> Result<usize, Failure> {
    match (map.shards.iter().position(|shard| shard.id == id), &map.children_of(id)[..]) {
        (Some(at), _) => Ok(at),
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
