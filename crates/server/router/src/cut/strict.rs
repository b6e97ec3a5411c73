//! Strict cuts: when to try a barrier, and when its time counts.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::LogTime;
use quorate_txn::cut_priority_us;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Cut, unavailable};
use crate::context::read_timeout;
use crate::time;

/// After a failed barrier, writers are left alone this many times as long as it lasted.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// One attempt to stop the writers of all shards at the same instant.
#[derive(Clone, Debug)]
pub struct Barrier {
    /// All shards of the cut, each with the id of its keyspace.
    pub shards: BTreeMap<u64, u32>,
    /// The arrival time that ranks it, in Unix microseconds. Younger transactions give way.
    pub arrived_us: u64,
}

/// Runs the barriers of strict cuts, which use the commit protocol.
pub trait StrictCuts: Send + Sync {
    /// Raises and releases a barrier. Returns a time that separates the writes before it from those
    /// after it. Dropping the future does not prolong the barrier.
    fn run_barrier(&self, barrier: Barrier) -> BoxFuture<'_, Result<LogTime, Failure>>;
}

pub(super) async fn take(
    cut: &Cut<'_>,
    earliest: LogTime,
    strict: &dyn StrictCuts,
) -> Result<LogTime, Failure> {
    let context = cut.context;
    let arrived = Instant::now();
    loop {
        // No writer is stopped unless every shard has just responded.
        cut.fresh(earliest).await?;
        let owners = cut.owners().await?;
        let shards = owners.iter().map(|(shard, (keyspace, _))| (*shard, *keyspace)).collect();
        let started = Instant::now();
        let now_us = time::now(cut.node_ctx).millis().saturating_mul(1_000);
        let arrived_us = cut_priority_us(now_us, started - arrived);
        let barrier = strict.run_barrier(Barrier { shards, arrived_us });
        let late = |_| read_timeout("the shards of a strict cut");
        let failure = match timeout_at(context.deadline, barrier).await.map_err(late)? {
            Ok(time) => {
                if cut.owners().await? == owners {
                    return Ok(time);
                }
                unavailable(GroupId::META, "the keyspace's shards have changed".to_owned())
            }
            Err(failure) if matches!(failure.reason(), Reason::TimeAhead | Reason::DiskFull) => {
                return Err(failure);
            }
            Err(failure) => failure,
        };
        let pause = (started.elapsed() * PAUSE_FACTOR).max(PAUSE_MIN);
        if pause >= context.remaining() {
            let message = format!("the strict cut failed: {}", failure.message);
            let retry_after = pause.try_into().ok();
            return Err(Failure { retry_after, ..unavailable(GroupId(failure.shard), message) });
        }
        sleep(pause).await;
    }
}
