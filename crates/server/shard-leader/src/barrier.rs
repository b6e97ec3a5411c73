//! Coordinates the barrier of a strict cut.
//!
//! No write applies in a shard between its Prepare and its release. Earlier writes are below the
//! greatest Prepare stamp and later ones above it, so that stamp is the state at the instant when
//! all shards were prepared.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    LockSet, Prepare, PrepareShardRequest, RangeLock, ReleaseBarrierRequest, Resolution, Resolve,
    ResolveShardRequest, TxnAttempt,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::cut::Barrier;
use quorate_router::led::failure;
use quorate_state_machine::LogTime;
use tokio::time::{sleep, timeout};

use crate::environment::DataContext;
use crate::peers;
use crate::replica::HOLD_INTERVAL;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a barrier in a task of its own, which releases the shards even if the caller has left.
pub(crate) async fn run(ctx: Arc<DataContext>, barrier: Barrier) -> Result<LogTime, Failure> {
    let id = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    let task = tokio::spawn(async move {
        let attempt = Attempt { ctx, barrier, id };
        let result = attempt.cut().await;
        if result.is_err() {
            attempt.ctx.metrics.counts.strict_cut_aborts.inc();
            // Best effort: each leader also drops the barrier by itself.
            let _ = attempt.on_all(|shard| attempt.abort(shard)).await;
        }
        result
    });
    task.await.map_err(|_| Failure::of(Reason::Draining, "the node is shutting down"))?
}

struct Attempt {
    ctx: Arc<DataContext>,
    barrier: Barrier,
    id: Bytes,
}

impl Attempt {
    async fn cut(&self) -> Result<LogTime, Failure> {
        let time = self.on_all(|shard| self.prepare(shard)).await?.into_iter().fold(0, u64::max);
        while quorate_bugs::is_held("Barrier") {
            sleep(HOLD_INTERVAL).await;
        }
        self.on_all(|shard| self.release(shard, time)).await?;
        Ok(LogTime(time))
    }

    /// A failure cancels no other call, so that the next attempt knows the leaders of all shards.
    async fn on_all<T, F>(&self, call: impl Fn(GroupId) -> F) -> Result<Vec<T>, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let shards = &self.barrier.shards;
        let calls: Vec<_> =
            shards.keys().map(|it| timeout(CALL_TIMEOUT, call(GroupId(*it)))).collect();
        let late = |shard| failure(Reason::NoLeader, shard, "did not answer in time");
        let results = join_all(calls).await.into_iter().zip(shards.keys());
        results.map(|(result, shard)| result.map_err(|_| late(GroupId(*shard)))?).collect()
    }

    /// Returns the stamp of the shard's Prepare.
    async fn prepare(&self, shard: GroupId) -> Result<u64, Failure> {
        let (keyspace, arrived_us) = (self.barrier.shards[&shard.0], self.barrier.arrived_us);
        let (id, first_id) = (self.id.clone(), self.id.clone());
        let prepare = Some(Prepare {
            attempt: Some(TxnAttempt { id, first_id, keyspace, arrived_us, ..Default::default() }),
            locks: Some(LockSet { keys: Vec::new(), ranges: vec![RangeLock::default()] }),
        });
        let request = PrepareShardRequest { shard: shard.0, prepare, ..Default::default() };
        let response = match self.ctx.leads(shard) {
            true => self.ctx.prepare(request).await,
            false => peers::call(&self.ctx.node_ctx, shard, request).await?,
        };
        match response.result {
            Some(Vote::Prepared(prepared)) => Ok(prepared.log_time),
            Some(Vote::Failure(failure)) => Err(failure),
            _ => Err(failure(Reason::Contended, shard, "is locked by another transaction")),
        }
    }

    async fn release(&self, shard: GroupId, time: u64) -> Result<(), Failure> {
        let request = ReleaseBarrierRequest { shard: shard.0, id: self.id.clone(), time };
        let response = match self.ctx.leads(shard) {
            true => self.ctx.protocol.release_barrier(request).await,
            false => peers::call(&self.ctx.node_ctx, shard, request).await?,
        };
        response.failure.map_or(Ok(()), Err)
    }

    async fn abort(&self, shard: GroupId) -> Result<(), Failure> {
        let resolutions = vec![Resolution { id: self.id.clone(), ..Resolution::default() }];
        let request =
            ResolveShardRequest { shard: shard.0, resolve: Some(Resolve { resolutions }) };
        let response = match self.ctx.leads(shard) {
            true => self.ctx.protocol.resolve_shard(request).await,
            false => peers::call(&self.ctx.node_ctx, shard, request).await?,
        };
        response.failure.map_or(Ok(()), Err)
    }
}
