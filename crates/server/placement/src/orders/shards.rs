//! Admin requests that split and merge shards.

use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::{ClusterMap, Failure, MapResharding, MapShard};

use super::{Said, bad, refused};
use crate::moves::cancel;
use crate::resharding::{
    add, describe, end, hindrance, is_over, is_sealed, kind, may_grow, middle,
};
use crate::survey::{Survey, named};

pub(super) fn split(map: &mut ClusterMap, survey: &Survey, id: u64, at: u64) -> Said {
    let is_cut = || at == 0 || map.shards.iter().chain(map.standby()).any(|it| it.first == at);
    if let Some(sentence) = already(map, id, "split").filter(|_| is_cut()) {
        return Ok(sentence);
    }
    let shard = map.shards[position(map, "shard", id)?].clone();
    let (at, MapShard { first, last, .. }) = (if at == 0 { middle(&shard) } else { at }, &shard);
    if at <= *first || at > *last {
        return bad(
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
    check_free(map, survey, &[id])?;
    Ok(add(map, &[shard], Some(at)))
}

pub(super) fn merge(map: &mut ClusterMap, survey: &Survey, id: u64, neighbour: u64) -> Said {
    if let Some(sentence) = already(map, id, "merge")
        && (neighbour == 0 || already(map, neighbour, "merge").as_ref() == Some(&sentence))
    {
        return Ok(sentence);
    }
    let at = position(map, "shard", id)?;
    let other = match neighbour {
        0 if map.shards.len() == 1 => return refused(format!("shard {id} is the only one")),
        0 if at + 1 == map.shards.len() => at - 1,
        0 => at + 1,
        neighbour => position(map, "neighbour", neighbour)?,
    };
    if at.abs_diff(other) != 1 {
        return bad(
            "neighbour",
            format!(
                "shards {id} and {neighbour} are not adjacent; `kvctl shards` lists them in order"
            ),
        );
    }
    let parents = map.shards[at.min(other)..=at.max(other)].to_vec();
    let bytes: u64 = parents.iter().map(|it| survey.bytes(it.id, &it.replicas)).sum();
    if survey.split_bytes > 0 && bytes > survey.split_bytes {
        return refused(format!(
            "together they have {bytes} bytes, and a shard of more than {} is split again \
             (--shard-split-bytes)",
            survey.split_bytes
        ));
    }
    check_free(map, survey, &[parents[0].id, parents[1].id])?;
    Ok(add(map, &parents, None))
}

pub(super) fn take_back(map: &mut ClusterMap, survey: &Survey, one: &MapResharding) -> Said {
    if one.has_switched() || is_sealed(map, survey, one) {
        return refused(format!("{}, and it is too late to cancel that", describe(one, false)));
    }
    cancel(map, |it, _| one.parents.contains(&it.shard));
    end(map, one.id(), "it is cancelled");
    let again = match map.shard(one.parents[0]).is_some_and(|it| is_over(map, survey, it)) {
        true => "; it restarts while the shard exceeds --shard-split-bytes or --shard-split-load",
        false => "",
    };
    Ok(format!("the {} of {} is cancelled{again}", kind(one), named(&one.parents)))
}

/// Returns the response to a repeated request, if the operation is in progress or complete.
fn already(map: &ClusterMap, id: u64, wanted: &str) -> Option<String> {
    if let Some(one) = map.resharding_of(id).filter(|one| one.parents.contains(&id)) {
        return (kind(one) == wanted).then(|| describe(one, one.has_switched()));
    }
    let children = map.children_of(id);
    let line = map.lineage.iter().find(|line| children.contains(&line.child))?;
    let parents = [line.parent, line.second_parent].into_iter().filter(|id| *id != 0).collect();
    let one = MapResharding { parents, children, standby: Vec::new() };
    (kind(&one) == wanted).then(|| describe(&one, true))
}

fn position(map: &ClusterMap, field: &str, id: u64) -> Result<usize, Failure> {
    match (map.shards.iter().position(|shard| shard.id == id), &map.children_of(id)[..]) {
        (Some(at), _) => Ok(at),
        _ if id == 0 => bad(field, "the meta group has no keys to split or merge".to_owned()),
        (None, []) => {
            bad(field, format!("the cluster has no shard {id}; `kvctl shards` lists them"))
        }
        (None, children) => bad(field, format!("shard {id} has become {}", named(children))),
    }
}

fn check_free(map: &ClusterMap, survey: &Survey, parents: &[u64]) -> Result<(), Failure> {
    if let Some(one) = parents.iter().find_map(|id| map.resharding_of(*id)) {
        return refused(format!(
            "{}; wait for that with `kvctl moves --wait`",
            describe(one, false)
        ));
    }
    let Some(why) = hindrance(map, survey, parents) else { return Ok(()) };
    refused(format!("a split or merge needs every replica, but {why}"))
}
