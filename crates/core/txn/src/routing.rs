//! Finds the shards that own a set of locks.

use std::collections::BTreeMap;

use quorate_proto::raft::v1::LockSet;
use quorate_proto::v1::{Failure, Partitioner, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::Map;

/// Divides `locks` among the shards that own them.
pub(crate) fn participants(
    map: &Map,
    keyspace: u32,
    locks: &LockSet,
) -> Result<BTreeMap<GroupId, LockSet>, Failure> {
    let map = map.proto();
    if map.keyspace(keyspace).is_none_or(|keyspace| keyspace.is_dropping()) {
        return Err(Failure::of(Reason::BadKeyspace, "the transaction's keyspace was dropped"));
    }
    let mut parts = BTreeMap::<GroupId, LockSet>::new();
    for lock in &locks.keys {
        let Some(owner) = map.shard_in(keyspace, &lock.key) else {
            return Err(Failure::of(Reason::NoPartition, "a key of the transaction has no shard"));
        };
        parts.entry(GroupId(owner.id)).or_default().keys.push(lock.clone());
    }
    for range in &locks.ranges {
        for shard in map.shards_in(keyspace) {
            if shard.overlaps(&range.start, &range.end) {
                parts.entry(GroupId(shard.id)).or_default().ranges.push(range.clone());
            }
        }
    }
    Ok(parts)
}

/// Returns whether a stale map could omit a participant unnoticed. A seal reveals a split or merge,
/// but a new list value adds a shard that has no parent.
pub(crate) fn may_omit_shards(map: &Map, keyspace: u32, locks: &LockSet) -> bool {
    !locks.ranges.is_empty()
        && map.proto().keyspace(keyspace).is_some_and(|it| it.partitioner() == Partitioner::List)
}

/// Returns whether a key of a live keyspace has no owner. In a current map, this means that
/// `kvnode recover` has lost the key's list value, together with its intents and decisions.
pub(crate) fn is_unowned(map: &Map, keyspace: u32, key: &[u8]) -> bool {
    let map = map.proto();
    map.keyspace(keyspace).is_some_and(|keyspace| !keyspace.is_dropping())
        && map.shard_in(keyspace, key).is_none()
}
