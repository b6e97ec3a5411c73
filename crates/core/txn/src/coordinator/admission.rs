//! The wait of a transaction for its turn, before its first attempt.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1::LockSet;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use tokio::time::{Instant, timeout};

use super::abort::contended;
use super::request::Transaction;
use crate::event::Event;
use crate::node::Node;
use crate::turns::{Demand, QueueTooLong, Turn};

/// The most time that a queued transaction keeps for its attempts. One that started just before its
/// deadline would take keys from others and then fail.
const ATTEMPT_RESERVE_MAX: Duration = Duration::from_secs(1);

/// The retry delay suggested to a refused caller.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Holds the result of `while_queued` for as long as it waits.
pub(super) async fn wait_for_turn<G>(
    node: &Node,
    txn: &Transaction,
    locks: Arc<LockSet>,
    while_queued: impl FnOnce() -> G,
) -> Result<Turn, Failure> {
    let Transaction { shard, keyspace, deadline, .. } = *txn;
    let remaining = deadline.saturating_duration_since(Instant::now());
    let patience = remaining - ATTEMPT_RESERVE_MAX.min(remaining / 4);
    let shed = |failure| {
        node.env.observe(Event::Shed);
        failure
    };
    // The margin covers the error of the estimate.
    let entered = node.waits.turns.enter(Demand { shard, keyspace, locks }, patience * 3 / 4);
    let mut turn = entered.map_err(|queue| shed(overloaded(shard, &queue)))?;
    if let Some(started) = turn.started.take() {
        let _guard = while_queued();
        if timeout(patience, started).await.is_err() {
            return Err(shed(contended(shard)));
        }
    }
    Ok(turn)
}

fn overloaded(shard: GroupId, queue: &QueueTooLong) -> Failure {
    let QueueTooLong { ahead, expected, allowed } = queue;
    let message = format!(
        "{ahead} transactions are queued for the same keys, which takes about {expected:.1?}, and \
         this one may wait {allowed:.1?}; retry later, or send fewer at once"
    );
    let retry_after = RETRY_AFTER.try_into().ok();
    Failure { shard: shard.0, retry_after, ..Failure::of(Reason::Overloaded, message) }
}
