//! How full the tables of idempotency keys are.
//!
//! A shard enforces the limits of its table when it applies a write. Those cannot depend on a node,
//! so the leader also refuses new keys once all its tables together take too much memory.

use std::sync::atomic::Ordering;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, Outcome, Reason};
use quorate_state_machine::SessionLimits;

use crate::node_context::NodeContext;

/// A smaller table grows whatever the node's memory, so that busy shards cannot block the others.
const ASSURED_BYTES: u64 = SessionLimits::LEVEL_1.bytes_max;

/// The use from which the status warns. The alert has the same threshold.
const WARNING_PERCENT: u64 = 90;

/// The limit that a table will reach first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Limit {
    Table,
    User,
    Memory,
}

/// The sizes, in bytes, that decide whether a table takes new keys.
#[derive(Clone, Copy)]
struct Sizes {
    table: u64,
    table_max: u64,
    largest_user: u64,
    node: u64,
    node_max: u64,
}

impl Sizes {
    /// Returns how much of the nearest limit is used, in percent.
    fn used(self) -> (u64, Limit) {
        let percent = |used: u64, limit: u64| (100 * used / limit.max(1)).min(100);
        // A user may grow until it has as much as is free.
        let user_max = (self.largest_user + self.table_max.saturating_sub(self.table)) / 2;
        let memory = percent(self.node, self.node_max).min(percent(self.table, ASSURED_BYTES));
        (percent(self.table, self.table_max), Limit::Table)
            .max((percent(self.largest_user, user_max), Limit::User))
            .max((memory, Limit::Memory))
    }
}

fn table_bytes(shard: &ReplicaHandle) -> u64 {
    shard.stats.idempotency_bytes.load(Ordering::Relaxed)
}

/// Returns the bytes of all tables on this node, and their limit.
fn node_bytes(node_ctx: &NodeContext) -> (u64, u64) {
    let bytes = node_ctx.engine.shards().all().values().map(|shard| table_bytes(shard)).sum();
    (bytes, node_ctx.config.memory.total / 2)
}

/// Returns the use in percent, the limit and the id of the fullest shard that this node leads.
fn fullest(node_ctx: &NodeContext) -> Option<(u64, Limit, u64)> {
    let table_max =
        SessionLimits::LEVEL_1.idempotency_bytes_max(node_ctx.map.get()?.cluster_version());
    let ((node, node_max), shards) = (node_bytes(node_ctx), node_ctx.engine.shards().all());
    let led = shards.values().filter(|shard| shard.leadership().is_leader);
    let uses = led.map(|shard| {
        let largest_user = shard.stats.idempotency_user_bytes.load(Ordering::Relaxed);
        let sizes = Sizes { table: table_bytes(shard), table_max, largest_user, node, node_max };
        let (percent, limit) = sizes.used();
        (percent, limit, shard.group.0)
    });
    uses.max()
}

/// Returns how near a shard that this node leads is to refusing keys, which it does at 100.
#[must_use]
pub fn used_percent(node_ctx: &NodeContext) -> u64 {
    fullest(node_ctx).map_or(0, |(percent, ..)| percent)
}

/// Returns the warning for the node's status, if a table is nearly full.
#[must_use]
pub fn warning(node_ctx: &NodeContext) -> Option<String> {
    let (percent, limit, shard) = fullest(node_ctx).filter(|it| it.0 >= WARNING_PERCENT)?;
    let (room, remedy) = match limit {
        Limit::Table => ("their table", "split the shard"),
        Limit::User => ("one user's share of their table", "split the shard"),
        Limit::Memory => ("this node's memory for all shards' keys", "raise --memory"),
    };
    Some(format!(
        "leads shard {shard}, whose idempotency keys have reached {percent}% of {room}; at 100% \
         new ones are refused, so {remedy} or write less often"
    ))
}

/// Checks that this node has the memory for another key in a shard that it leads.
pub(crate) fn check_memory(node_ctx: &NodeContext, shard: &ReplicaHandle) -> Result<(), Failure> {
    if table_bytes(shard) < ASSURED_BYTES {
        return Ok(());
    }
    let (bytes, limit) = node_bytes(node_ctx);
    if bytes < limit {
        return Ok(());
    }
    let message = format!(
        "the idempotency keys on the shard's leader have reached their limit of {limit} bytes, \
         which is half of --memory; space is freed when keys expire"
    );
    // An earlier attempt may still be in the log.
    let outcome = Outcome::AttemptNotApplied as i32;
    Err(Failure { limit, outcome, ..Failure::of(Reason::SessionsFull, message) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_use_is_that_of_the_nearest_limit() {
        let used = |table: u64, largest_user: u64, node: u64| {
            let [table, largest_user, node] = [table, largest_user, node].map(|it| it << 20);
            Sizes { table, table_max: 256 << 20, largest_user, node, node_max: 1 << 30 }.used()
        };
        assert_eq!(used(0, 0, 0).0, 0);
        assert_eq!(used(192, 0, 192), (75, Limit::Table));
        assert_eq!(used(96, 96, 96), (75, Limit::User));
        assert_eq!(used(192, 64, 192), (100, Limit::User));
        assert_eq!(used(32, 0, 2_000), (100, Limit::Memory));
        assert_eq!(used(4, 0, 2_000), (25, Limit::Memory));
    }
}
