//! Calls the leaders of many shards, and decides when to try again.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::led::failure;
use quorate_router::outcome::retry_after;
use quorate_router::peers::transient;
use quorate_router::routing::{RETRY_DELAY, wait_for_route};
use tokio::time::{Instant, timeout_at};

use super::leader::{LeaderCall, call_timeout};
use super::validate;
use crate::environment::DataContext;
use crate::peers;

/// The most calls that one request has in flight.
const CALLS_AT_ONCE: usize = 32;

/// The calls of one request.
pub(super) struct Fanout<'a> {
    ctx: &'a DataContext,
    /// Slightly before the request's deadline, so that the client still learns the cause.
    deadline: Instant,
    stall_max: Duration,
    last_progress: Instant,
}

impl<'a> Fanout<'a> {
    pub fn new(ctx: &'a DataContext, context: &RequestContext, stall_max: Duration) -> Self {
        let deadline = context.deadline - RETRY_DELAY.min(context.remaining() / 10);
        Self { ctx, deadline, stall_max, last_progress: Instant::now() }
    }

    /// Returns a response from each current shard of a keyspace, which must keep its mode epoch.
    pub async fn call_every_shard<C: LeaderCall>(
        &mut self,
        keyspace: u32,
        mode_epoch: u64,
        call: impl Fn(u64) -> C,
    ) -> Result<Vec<C::Response>, Failure> {
        self.sync_map().await?;
        let mut responses = BTreeMap::new();
        loop {
            let map = self.ctx.node_ctx.map()?;
            let current = map.proto().keyspace(keyspace).filter(|it| !it.is_dropping());
            let dropped = || Failure::of(Reason::BadKeyspace, "the keyspace was dropped");
            validate::version(current.ok_or_else(dropped)?, keyspace, mode_epoch)?;
            let shards: Vec<_> = map.proto().shards_in(keyspace).iter().map(|it| it.id).collect();
            let calls: Vec<_> = shards
                .iter()
                .filter(|id| !responses.contains_key(*id))
                .map(|id| call(*id))
                .collect();
            if calls.is_empty() {
                return Ok(shards.iter().filter_map(|id| responses.remove(id)).collect());
            }
            for (call, response) in self.attempt(calls).await? {
                responses.extend(response.map(|response| (call.shard(), response)));
            }
        }
    }

    /// A seal reveals a split or merge, but only the meta group knows of a new list partition.
    async fn sync_map(&self) -> Result<(), Failure> {
        let (node_ctx, since) = (&self.ctx.node_ctx, Instant::now());
        while timeout_at(self.deadline, node_ctx.map_sync.sync(node_ctx, since)).await != Ok(true) {
            let message = "the meta group did not confirm the cluster map";
            self.pause(GroupId::META, Failure::of(Reason::NoLeader, message)).await?;
        }
        Ok(())
    }

    /// Makes each call once. The caller routes those without a response again.
    pub async fn attempt<C: LeaderCall>(
        &mut self,
        calls: Vec<C>,
    ) -> Result<Vec<(C, Option<C::Response>)>, Failure> {
        let (ctx, deadline) = (self.ctx, self.deadline);
        let calls = stream::iter(calls).map(|call| async move {
            let result = call_leader(ctx, call.clone(), deadline).await;
            (call, result)
        });
        let mut calls = calls.buffer_unordered(CALLS_AT_ONCE);
        let (mut results, mut obstacle) = (Vec::new(), None);
        while let Some((call, result)) = calls.next().await {
            match &result {
                Ok(_) => self.last_progress = Instant::now(),
                Err(failure) => obstacle = Some((call.shard(), transient(failure.clone())?)),
            }
            results.push((call, result.ok()));
        }
        if let Some((shard, obstacle)) = obstacle {
            self.pause(GroupId(shard), obstacle).await?;
        }
        Ok(results)
    }

    /// Waits for the next attempt at `shard`, or returns `obstacle` if there is no time for one.
    async fn pause(&self, shard: GroupId, obstacle: Failure) -> Result<(), Failure> {
        if Instant::now() + RETRY_DELAY >= self.deadline.min(self.last_progress + self.stall_max) {
            return Err(retry_after(obstacle, 100));
        }
        wait_for_route(&self.ctx.node_ctx, shard, RETRY_DELAY).await;
        Ok(())
    }
}

async fn call_leader<C: LeaderCall>(
    ctx: &DataContext,
    call: C,
    deadline: Instant,
) -> Result<C::Response, Failure> {
    let (shard, limit) = (GroupId(call.shard()), call_timeout(call.encoded_len()));
    let response = async {
        if ctx.leads(shard) {
            return call.serve(ctx).await;
        }
        peers::call(&ctx.node_ctx, shard, call).await
    };
    let response = timeout_at(deadline.min(Instant::now() + limit), response).await;
    response.map_err(|_| failure(Reason::NoLeader, shard, "did not respond in time"))?
}
