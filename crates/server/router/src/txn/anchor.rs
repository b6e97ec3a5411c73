//! The anchor of a transaction in list and round-robin keyspaces, where some keys have no owner.

use bytes::Bytes;
use quorate_proto::v1::{ClusterMap, Failure, MapKeyspace, Partitioner, Program, Reason};

use crate::keyspace;
use crate::validate::invalid;
use crate::write::generated_keys;

/// Checks that the keyspace allows the program, and returns the key by which it is routed.
pub(super) fn choose(
    map: &ClusterMap,
    keyspace: &MapKeyspace,
    program: &Program,
) -> Result<Bytes, Failure> {
    let (id, anchor) = (keyspace.id, program.anchor());
    match keyspace.partitioner() {
        Partitioner::Unspecified | Partitioner::Hash | Partitioner::Range => return Ok(anchor),
        Partitioner::RoundRobin if program.stores_value() => {
            return Err(generated_keys(&keyspace.name));
        }
        Partitioner::RoundRobin | Partitioner::List => {}
    }
    let locks = program.lock_set();
    keyspace::check_owners(map, id, locks.keys.iter().map(|it| &it.key), |_| "program".to_owned())?;
    if map.shard_in(id, &anchor).is_some() {
        return Ok(anchor);
    }
    // The anchor is the start of a range. A substitute depends on the map, so the retry of a write
    // could miss its cached response.
    let shards = map.shards_in(id);
    let next = shards.iter().find(|shard| shard.overlaps(&anchor, b"")).or(shards.last());
    next.filter(|_| program.is_read_only()).map(|shard| shard.start.clone()).ok_or_else(|| {
        let message = format!(
            "the first range of the transaction starts outside every shard of the keyspace \"{}\"; \
             start it inside a listed value or a lane, or add a step on one key",
            keyspace.name
        );
        invalid(Reason::NoPartition, "program", message)
    })
}
