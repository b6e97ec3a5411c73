//! Cuts: times at which the shards of one or more keyspaces form one consistent state.
//!
//! A fresh cut takes the greatest log time that a linearizable read finds in any shard, and closes
//! it in the others. See docs/internals/history.md for why that splits no transaction.

mod known;
mod scope;
mod strict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_proto::raft::v1::{CloseTimeRequest, CloseTimeResponse};
use quorate_proto::v1::{CutRequest, CutResponse, Failure, ReadOptions, Reason, TxnRange};
use quorate_raft::GroupId;
use quorate_state_machine::LogTime;
use quorate_storage::{RowKind, ScanRange};
use tokio::time::timeout;

use crate::closing::{self, subrequest};
use crate::context::RequestContext;
use crate::demands::stamp_age;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::peers::Retry;
use crate::read::{Consistency, ReadRoute, ReadScope, ready_for};
use crate::routing::replaced;
use crate::{history_mark, keyspace, time};

pub use crate::closing::close;
pub use crate::recording::{
    check_retention, compacted, demand_recording, extend_recording, not_recording, resume_margin,
    retention_of, wait_for_recording,
};
pub use known::check_known;
pub(crate) use scope::CutScope;
pub use strict::{Barrier, StrictCuts};

/// The number of shards that one cut queries at once.
const SHARDS_AT_ONCE: usize = 128;

/// How far a leader's stamps are assumed to trail this node's time at most.
const STAMP_LAG_MS: u64 = 2_000;

/// How long the shards of a keyspace are given to start recording.
const START_WAIT: Duration = Duration::from_secs(2);

static ALL_KEYS: TxnRange = TxnRange { start: Bytes::new(), end: Bytes::new() };

/// The responses of a cut's shards.
type ShardTimes = BTreeMap<u64, CloseTimeResponse>;

/// Takes a fresh or strict cut of a whole keyspace.
///
/// # Errors
/// Those of [`fresh`], or WRONG_KIND for a CRDT keyspace.
pub fn take<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    request: &'a CutRequest,
    strict: &'a dyn StrictCuts,
) -> BoxFuture<'a, Result<CutResponse, Failure>> {
    Box::pin(async move {
        let keyspace = keyspace::resolve(node_ctx, context, &request.keyspace, None).await?;
        demand_recording(node_ctx, context, keyspace).await?;
        let cut =
            Cut { node_ctx, context, keyspaces: &[keyspace], scope: CutScope::Range(&ALL_KEYS) };
        let time = match request.strict {
            true => strict::take(&cut, LogTime(0), strict).await?,
            false => cut.fresh(LogTime(0)).await?.0,
        };
        Ok(CutResponse {
            time: time.0,
            strict: request.strict,
            history_mark: node_ctx.map.history_mark(),
        })
    })
}

/// The result of [`take_across`].
pub type CutAcross = (LogTime, BTreeMap<u64, u64>);

/// Takes one cut across distinct keyspaces, no earlier than [`time::now`]. Returns its time and,
/// for each shard, an upper bound on its revisions.
///
/// # Errors
/// Those of [`fresh`].
pub fn take_across<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    keyspaces: &'a [u32],
    strict: Option<&'a dyn StrictCuts>,
) -> BoxFuture<'a, Result<CutAcross, Failure>> {
    Box::pin(async move {
        let cut = Cut { node_ctx, context, keyspaces, scope: CutScope::Range(&ALL_KEYS) };
        let now = time::now(node_ctx);
        let (time, shards) = match strict.filter(|_| !keyspaces.is_empty()) {
            Some(strict) => {
                let time = strict::take(&cut, now, strict).await?;
                (time, cut.query(time.0, &ShardTimes::new()).await?)
            }
            None => cut.fresh(now).await?,
        };
        Ok((time, shards.into_iter().map(|(shard, times)| (shard, times.index)).collect()))
    })
}

/// Returns a time that includes every write to `range` that a quorum has acknowledged, and none
/// that starts later. It says nothing about other keys. If the clocks agree, it is at most
/// `age_max` old. It delays no writer.
///
/// # Errors
/// Those of [`check_retention`], TIME_AHEAD, or the failure of a shard that is unavailable.
pub fn fresh<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    keyspace: u32,
    range: &'a TxnRange,
    age_max: Duration,
) -> BoxFuture<'a, Result<LogTime, Failure>> {
    Box::pin(async move {
        let cut = Cut { node_ctx, context, keyspaces: &[keyspace], scope: CutScope::Range(range) };
        let earliest_ms = time::now(node_ctx).millis().saturating_sub(age_max.as_millis() as u64);
        let started = Box::pin(demand_start(node_ctx, context, keyspace)).await.unwrap_or_default();
        match cut.fresh(LogTime::from_millis(earliest_ms).max(started)).await {
            // This node's clock may be the wrong one.
            Err(failure) if failure.reason() == Reason::TimeAhead => {
                Ok(cut.fresh(LogTime(0)).await?.0)
            }
            result => Ok(result?.0),
        }
    })
}

/// Returns a time by which all shards record, if a keyspace does so on demand. They start one by
/// one and a merge takes the later start, which would end a watch that began in between.
async fn demand_start(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    keyspace: u32,
) -> Option<LogTime> {
    let map = node_ctx.map.get()?;
    let stamp =
        map.proto().keyspace(keyspace).filter(|it| it.records_on_demand())?.recording_demand;
    let now = time::now(node_ctx);
    if stamp_age(stamp, now) > START_WAIT {
        return Some(now);
    }
    let all = Cut { node_ctx, context, keyspaces: &[keyspace], scope: CutScope::Stamps(&ALL_KEYS) };
    // The watch must not depend on the shards of other keys.
    let wait = START_WAIT.min(context.remaining() / 2);
    match timeout(wait, all.query(0, &ShardTimes::new())).await {
        Ok(Ok(shards)) => shards.values().map(|it| LogTime(it.log_time)).max(),
        _ => Some(time::now(node_ctx)),
    }
}

/// Ensures that every write to `range` that starts later is stamped above `time`.
///
/// # Errors
/// TIME_AHEAD if `time` is in the future. If it is recent, also those of [`fresh`].
pub fn ensure_past<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    keyspace: u32,
    range: &'a TxnRange,
    time: LogTime,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        if time.millis() + STAMP_LAG_MS < time::now(node_ctx).millis() {
            return Ok(());
        }
        let cut = Cut { node_ctx, context, keyspaces: &[keyspace], scope: CutScope::Stamps(range) };
        cut.query(time.0, &ShardTimes::new()).await.map(drop)
    })
}

/// Waits until every shard of a keyspace records its changes.
///
/// # Errors
/// Those of [`check_retention`], or the failure of a shard that is unavailable.
pub fn wait_for_keyspace<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    keyspace: u32,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let cut =
            Cut { node_ctx, context, keyspaces: &[keyspace], scope: CutScope::Range(&ALL_KEYS) };
        cut.query(0, &ShardTimes::new()).await.map(drop)
    })
}

/// Validates the options of a read. A snapshot read without a time gets that of a fresh cut, in
/// `options` too, so that every node and retry reads the same state.
pub(crate) async fn fix_level(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    keyspace: u32,
    scope: CutScope<'_>,
    options: &mut Option<ReadOptions>,
) -> Result<Consistency, Failure> {
    let level = Consistency::of(node_ctx, keyspace, options.as_ref())?;
    let mark = options.as_ref().map_or(0, |it| it.history_mark);
    history_mark::confirm(node_ctx, context, mark).await?;
    let (Consistency::Snapshot(_), Some(ReadOptions { at, .. })) = (&level, options) else {
        return Ok(level);
    };
    if *at == 0 {
        let _parked = context.park();
        Box::pin(demand_recording(node_ctx, context, keyspace)).await?;
        let cut = Cut { node_ctx, context, keyspaces: &[keyspace], scope };
        let (time, _) = Box::pin(cut.fresh(LogTime(0))).await?;
        *at = time.0;
    } else {
        check_retention(node_ctx, context, keyspace).await?;
        // A forwarded time has been checked, or is that of a fresh cut.
        if context.hops == 0 {
            Box::pin(check_known(node_ctx, context, keyspace, *at..=*at, mark)).await?;
        }
    }
    Ok(Consistency::Snapshot(LogTime(*at)))
}

/// Handles `Data.CloseTime`, for this node or another.
///
/// # Errors
/// Those of [`close`] and [`wait_for_recording`], or KEY_LOCKED.
pub fn close_time<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    request: &'a CloseTimeRequest,
) -> BoxFuture<'a, Result<CloseTimeResponse, Failure>> {
    Box::pin(async move {
        let is_empty = |range: &TxnRange| !range.end.is_empty() && range.end <= range.start;
        if request.shard == 0 || request.range.as_ref().is_some_and(is_empty) {
            return Err(Failure::of(
                Reason::BadRequest,
                "a cut needs a shard and a non-empty range",
            ));
        }
        node_ctx.map.observe_epoch(request.map_epoch);
        match request.time {
            0 => current_time(node_ctx, context, request).await,
            _ => closing::resolve(node_ctx, context, request).await,
        }
    })
}

/// Reads a shard's time linearizably. A transaction is acknowledged before its participants reach
/// its commit time, so this waits for intents like any other read.
async fn current_time(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &CloseTimeRequest,
) -> Result<CloseTimeResponse, Failure> {
    let shard = node_ctx.engine.shards().get(GroupId(request.shard));
    let Some(shard) = shard.filter(|shard| shard.is_serving()) else {
        return closing::forward(node_ctx, context, request).await;
    };
    let range = request.range.clone().map(|TxnRange { start, end }| {
        let end = Some(end).filter(|end| !end.is_empty());
        ScanRange { kind: RowKind::User, keyspace: shard.span.keyspace(), start, end }
    });
    let scope = range.as_ref().map_or(ReadScope::Unchecked, ReadScope::Range);
    match ready_for(node_ctx, context, &shard, &Consistency::Linearizable, &scope).await? {
        ReadRoute::Local(_) => wait_for_recording(node_ctx, context, &shard).await?,
        ReadRoute::Forward => return closing::forward(node_ctx, context, request).await,
        ReadRoute::Reroute => return Err(replaced(shard.group)),
    }
    let watermark = shard.watermark();
    match watermark.sealed {
        true => Err(replaced(shard.group)),
        false => Ok(closing::times(&watermark, request)),
    }
}

/// A cut that is being taken.
struct Cut<'a> {
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    keyspaces: &'a [u32],
    scope: CutScope<'a>,
}

impl Cut<'_> {
    /// Returns a time that is at least `earliest`, and the responses that have resolved it.
    async fn fresh(&self, earliest: LogTime) -> Result<(LogTime, ShardTimes), Failure> {
        let mut current = self.query(0, &ShardTimes::new()).await?;
        let latest = current.iter().map(|(shard, times)| (times.log_time, *shard)).max();
        let (latest, shard) = latest.unwrap_or_default();
        let time = latest.max(earliest.0).max(known::earliest_cut(self.node_ctx, self.keyspaces));
        if current.values().any(|times| times.resolved_time < time) {
            let explain =
                |failure| if time == latest { blame(GroupId(shard), failure) } else { failure };
            current.extend(self.query(time, &current).await.map_err(explain)?);
        }
        self.node_ctx.metrics.calls.fresh_cuts.inc();
        Ok((LogTime(time), current))
    }

    /// Returns each shard of the scope, with its keyspace and its part of the scope.
    async fn owners(&self) -> Result<BTreeMap<u64, (u32, Option<TxnRange>)>, Failure> {
        let mut all = BTreeMap::new();
        for &keyspace in self.keyspaces {
            let owners = self.scope.owners(self.node_ctx, self.context, keyspace).await?;
            all.extend(owners.into_iter().map(|(shard, range)| (shard, (keyspace, range))));
        }
        Ok(all)
    }

    /// Sends CloseTime to the owners of the scope, except those that are `known` to have reached
    /// `time`. Follows splits and merges.
    async fn query(&self, time: u64, known: &ShardTimes) -> Result<ShardTimes, Failure> {
        let Self { node_ctx, context, .. } = *self;
        let mut retry = Retry::idempotent();
        loop {
            let (mut calls, map_epoch) = (Vec::new(), node_ctx.map.epoch());
            for (shard, (_, range)) in self.owners().await? {
                if known.get(&shard).is_none_or(|times| times.resolved_time < time) {
                    calls.push(CloseTimeRequest { shard, time, range, map_epoch });
                }
            }
            let calls = stream::iter(calls).map(|request| self.call(request));
            let moved = match calls.buffer_unordered(SHARDS_AT_ONCE).try_collect().await {
                Err(moved) if moved.reason() == Reason::WrongShard => moved,
                result => return result,
            };
            retry.pause(node_ctx, context, moved).await?;
        }
    }

    async fn call(&self, request: CloseTimeRequest) -> Result<(u64, CloseTimeResponse), Failure> {
        Ok((request.shard, close_time(self.node_ctx, &subrequest(self.context), &request).await?))
    }
}

/// Explains a TIME_AHEAD whose time the caller did not choose.
fn blame(GroupId(shard): GroupId, mut failure: Failure) -> Failure {
    if failure.reason() == Reason::TimeAhead {
        failure.message = format!(
            "a cut must include shard {shard}, whose log {}; correct the clocks, or run `kvctl \
             time accept {}`",
            failure.message,
            LogTime(failure.log_time).millis() + 1
        );
    }
    failure
}

fn unavailable(shard: GroupId, message: String) -> Failure {
    retry_after(Failure { shard: shard.0, ..Failure::of(Reason::NoLeader, message) }, 100)
}
