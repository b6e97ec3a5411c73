//! Decides when a disk is so short of space that slow readers give up what they keep on it.
//!
//! A read can be repeated, whereas a disk that reaches its reserve stops the writes of every
//! keyspace. Unlike the limits on the change history, this therefore heeds every replica's disk,
//! and not only those of a majority.

use std::time::Duration;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{DiskLevel, MapReplica};
use quorate_raft::NodeId;
use quorate_storage::Disk;
use tokio::time::sleep;

use crate::node_context::NodeContext;

/// A disk is near its reserve once the space above it is less than the reserve divided by this.
const MARGIN_DIVISOR: u64 = 4;

/// A node with less than two reserves free has room for a history of its free bytes divided by
/// this. Gossip does not tell its reserve, and its soft limit arrives too late for fast writers.
const FREE_DIVISOR: u64 = 8;

/// How long a client may keep a pin waiting on such a disk.
const PIN_GRACE: Duration = Duration::from_millis(250);

/// Returns the bytes that are left above the reserve, if the disk is near it.
#[must_use]
pub fn last_spare_bytes(disk: &Disk) -> Option<u64> {
    let margin = disk.space()?.reserve() / MARGIN_DIVISOR;
    disk.scarce_bytes().filter(|spare| *spare < margin)
}

/// Returns whether one of a shard's `replicas` has no room for more change history.
#[must_use]
pub fn lacks_room(node_ctx: &NodeContext, shard: &ReplicaHandle, replicas: &[MapReplica]) -> bool {
    let bytes = shard.reader.status().counts.history_bytes;
    let is_short = |replica: &MapReplica| {
        let node = NodeId(replica.node_id);
        node_ctx.members.disk_shortage(node).is_some_and(|shortage| {
            matches!(shortage.level(), DiskLevel::Low | DiskLevel::Critical)
                || shortage.soft_history_limit.is_some_and(|limit| bytes > limit)
                || bytes > node_ctx.members.status(node).free_bytes / FREE_DIVISOR
        })
    };
    // Trimmed changes keep their space until a checkpoint, while further ones are written.
    node_ctx.disk.scarce_bytes().is_some_and(|spare| bytes > spare / 2)
        || last_spare_bytes(&node_ctx.disk).is_some()
        || replicas.iter().any(is_short)
}

/// Completes when a pin that waits for its client must be released, because it keeps replaced
/// tables on a disk that is near its reserve.
pub(crate) async fn pin_must_give_way(disk: &Disk) {
    loop {
        sleep(PIN_GRACE).await;
        if last_spare_bytes(disk).is_some() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::Space;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pin_gives_way_before_the_reserve_is_reached() {
        for (free_mib, gives_way) in [(900, false), (320, false), (319, true), (100, true)] {
            let disk = Disk::default();
            disk.update(Space { total: 2 << 30, free: free_mib << 20 }, 0);
            let waited = timeout(10 * PIN_GRACE, pin_must_give_way(&disk)).await;
            assert_eq!(waited.is_ok(), gives_way, "{free_mib} MiB");
        }
    }
}
