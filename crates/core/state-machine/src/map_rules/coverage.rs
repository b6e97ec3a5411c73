//! Checks that every key of a keyspace has exactly one shard.
//!
//! A keyspace consists of *extents*: the key range of each listed value or lane, or else all keys.
//! The shards of an extent divide either its keys or its hashes. Errors omit keys, which are user
//! data.

use bytes::Bytes;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE_ID, list_value_span};
use quorate_proto::lane::Lane;
use quorate_proto::limits::BOUNDARY_BYTES_MAX;
use quorate_proto::v1::{ClusterMap, MapKeyspace, MapResharding, MapShard, Partitioner};

use super::InvalidMap;

/// The start and the exclusive end of a key range. An empty end is unbounded.
type Extent = (Bytes, Bytes);

pub(super) fn check(map: &ClusterMap) -> Result<(), InvalidMap> {
    for keyspace in map.all_keyspaces() {
        check_keyspace(keyspace, map.shards_in(keyspace.id).iter())?;
    }
    map.reshardings.iter().try_for_each(|resharding| check_standby(map, resharding))
}

/// Checks the layout on the other side of a switch, which must not fail once shards are sealed.
fn check_standby(map: &ClusterMap, resharding: &MapResharding) -> Result<(), InvalidMap> {
    let mut keyspaces = resharding.shards().filter_map(|id| Some(map.shard(id)?.keyspace));
    let id = keyspaces.next().unwrap_or_default();
    rule!(keyspaces.all(|it| it == id), "shard {} leaves its parents' keyspace", resharding.id());
    // The rules for the default keyspace were fixed at level 3.
    let Some(keyspace) = map.keyspace(id).filter(|_| id != DEFAULT_KEYSPACE_ID) else {
        return Ok(());
    };
    let others = map.shards_in(id).iter().filter(|it| resharding.shards().all(|id| id != it.id));
    let mut shards: Vec<&MapShard> = others.chain(&resharding.standby).collect();
    shards.sort_by_key(|shard| shard.sort_key());
    check_keyspace(keyspace, shards.into_iter())
}

fn check_keyspace<'a>(
    keyspace: &MapKeyspace,
    mut shards: impl Iterator<Item = &'a MapShard>,
) -> Result<(), InvalidMap> {
    if keyspace.is_dropping() {
        return Ok(());
    }
    let mut extents = match keyspace.partitioner() {
        // The partitioner of a newer version.
        Partitioner::Unspecified => return Ok(()),
        Partitioner::Hash | Partitioner::Range => vec![Extent::default()],
        Partitioner::RoundRobin => (0..keyspace.lanes).map(|lane| Lane(lane).span()).collect(),
        Partitioner::List => {
            let values = keyspace.partitions.iter().flat_map(|partition| &partition.values);
            values.map(|value| list_value_span(value)).collect()
        }
    };
    extents.sort();
    let id = keyspace.id;
    for extent in &extents {
        if keyspace.partitioner().splits_by_key() {
            rule!(take_by_key(extent, &mut shards)?, "keyspace {id} has keys without a shard");
        } else {
            rule!(
                take_by_hash(extent, &mut shards)?,
                "the last shard of keyspace {id} does not end where the hash space ends"
            );
        }
    }
    rule!(shards.next().is_none(), "keyspace {id} has a shard beyond its keys");
    Ok(())
}

/// Consumes the shards that divide the hashes of an extent. Returns whether they cover it.
fn take_by_hash<'a>(
    extent: &Extent,
    shards: impl Iterator<Item = &'a MapShard>,
) -> Result<bool, InvalidMap> {
    let mut next = 0;
    for MapShard { id, start, end, first, last, .. } in shards {
        rule!((start, end) == (&extent.0, &extent.1), "shard {id} has the wrong key range");
        rule!(
            *first == next,
            "shard {id} begins at {first:#018x}, which is not where the previous shard ends"
        );
        rule!(first <= last, "shard {id} ends before it begins");
        let Some(after) = last.checked_add(1) else { return Ok(true) };
        next = after;
    }
    Ok(false)
}

/// Consumes the shards that divide the keys of an extent. Returns whether they cover it.
fn take_by_key<'a>(
    extent: &Extent,
    shards: impl Iterator<Item = &'a MapShard>,
) -> Result<bool, InvalidMap> {
    let mut next = &extent.0;
    for MapShard { id, start, end, first, last, .. } in shards {
        rule!((*first, *last) == (0, u64::MAX), "shard {id} does not own all hashes of its keys");
        rule!(start == next, "shard {id} does not begin at the key where the previous shard ends");
        if *end == extent.1 {
            return Ok(true);
        }
        rule!(start < end, "shard {id} ends before it begins");
        rule!(extent.1.is_empty() || *end < extent.1, "shard {id} ends beyond its lane");
        rule!(
            end.len() <= BOUNDARY_BYTES_MAX,
            "shard {id} ends at a key of {} bytes; the limit is {BOUNDARY_BYTES_MAX}",
            end.len()
        );
        next = end;
    }
    Ok(false)
}
