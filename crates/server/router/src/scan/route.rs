//! The shards that one page of a scan reads, and their order.
//!
//! A page takes its shards from one map. If a later one has been split or merged by the time it is
//! reached, the page ends there, or starts again if it has no rows. It therefore never reads both a
//! shard and its child, which could repeat rows or show half of a batch.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_proto::v1::{
    ClusterMap, Failure, MapKeyspace, MapShard, Partitioner, Reason, ScanRequest,
};
use quorate_raft::GroupId;
use quorate_storage::ScanRange;
use tokio::time::{Instant, timeout_at};

use super::open::{ScanOpener, not_in_map};
use super::plan::ScanPlan;
use super::source::RowSource;
use crate::context::RequestContext;
use crate::keyspace;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::peers::Retry;
use crate::read::Consistency;
use crate::routing::LEADER_TIMEOUT;

/// After `n` empty key ranges in a row, the next `n / 4` are opened together. A page cannot end
/// without a row, so it must cross thousands of empty shards within one deadline.
const READ_AHEAD_DIVISOR: usize = 4;

/// Opens the key ranges of a page in turn.
pub(super) struct ScanRoute {
    node_ctx: Arc<NodeContext>,
    request: ScanRequest,
    level: Consistency,
    /// The one shard that a forwarded scan reads.
    only: Option<GroupId>,
    /// The shard ids of each key range that has not been opened, in the order of the scan.
    ranges: VecDeque<Vec<u64>>,
    /// The number of key ranges opened since the last row.
    empty_ranges: usize,
    /// The plan's `rows_left` when a key range was last opened.
    rows_left: u64,
}

impl ScanRoute {
    pub(super) fn new(
        node_ctx: &Arc<NodeContext>,
        request: ScanRequest,
        level: Consistency,
        only: Option<GroupId>,
    ) -> Self {
        let (node_ctx, ranges) = (node_ctx.clone(), VecDeque::new());
        Self { node_ctx, request, level, only, ranges, empty_ranges: 0, rows_left: 0 }
    }

    /// Whether another node merges this scan with those of other shards.
    pub(super) fn is_forwarded(&self) -> bool {
        self.only.is_some()
    }

    pub(super) fn has_next(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Takes the route from the current map and opens its first key range.
    pub(super) async fn open_first(
        &mut self,
        context: &RequestContext,
        plan: &ScanPlan,
    ) -> Result<Vec<RowSource>, Failure> {
        let leader_deadline = context.deadline.min(context.started + LEADER_TIMEOUT);
        self.confirm_list_values(context, &plan.range, leader_deadline).await?;
        let mut retry = Retry::idempotent();
        loop {
            self.ranges = self.key_ranges(context, plan).await?;
            let moved = match self.open_next(context, plan).await {
                // A shard was split or merged, and this node or another has yet to get that map.
                Err(moved) if moved.reason() == Reason::WrongShard && !self.is_forwarded() => moved,
                opened => return opened,
            };
            retry.pause(&self.node_ctx, context, moved.clone()).await.map_err(|_| moved)?;
        }
    }

    /// Opens the next key range. Fails with WRONG_SHARD if the route is outdated.
    pub(super) async fn open_next(
        &mut self,
        context: &RequestContext,
        plan: &ScanPlan,
    ) -> Result<Vec<RowSource>, Failure> {
        if std::mem::replace(&mut self.rows_left, plan.rows_left) != plan.rows_left {
            self.empty_ranges = 0;
        }
        let count = (self.empty_ranges / READ_AHEAD_DIVISOR).max(1).min(self.ranges.len());
        let shards: Vec<_> = self.ranges.drain(..count).flatten().map(GroupId).collect();
        let Self { node_ctx, request, level, .. } = &*self;
        let is_forwarded = self.is_forwarded();
        let opener = ScanOpener { node_ctx, context, level, request, plan, is_forwarded };
        let sources = opener.open_all(&shards).await?;
        self.empty_ranges += count;
        Ok(sources)
    }

    async fn key_ranges(
        &self,
        context: &RequestContext,
        plan: &ScanPlan,
    ) -> Result<VecDeque<Vec<u64>>, Failure> {
        let (name, range) = (&self.request.keyspace, &plan.range);
        let are_created = |map: &ClusterMap, _: &MapKeyspace| {
            self.shards(map, range)?.iter().try_for_each(keyspace::check_created)
        };
        let map =
            keyspace::map_for(&self.node_ctx, context, name, range.keyspace, are_created).await?;
        let ranges = self.shards(map.proto(), range)?.chunk_by(|a, b| a.start == b.start);
        let ids = ranges.map(|shards| shards.iter().map(|shard| shard.id).collect());
        Ok(if plan.reverse { ids.rev().collect() } else { ids.collect() })
    }

    /// Returns the shards that can own keys in `range`. If there are none, returns a neighbour,
    /// because clients recognize the last message of a page by its receipts.
    fn shards<'m>(
        &self,
        map: &'m ClusterMap,
        range: &ScanRange,
    ) -> Result<&'m [MapShard], Failure> {
        let all = map.shards_in(range.keyspace);
        if let Some(GroupId(only)) = self.only {
            let shard = all.iter().find(|shard| shard.id == only);
            return shard.map(std::slice::from_ref).ok_or_else(|| not_in_map(GroupId(only)));
        }
        let first = all.partition_point(|shard| !shard.overlaps(&range.start, b""));
        let first = first.min(all.len().saturating_sub(1));
        let end = range.end.as_deref().unwrap_or_default();
        let end = all.partition_point(|shard| shard.overlaps(b"", end));
        Ok(all.get(first..end.max(first + 1)).unwrap_or_default())
    }

    /// Makes the map as fresh as the read level requires, if the scan extends beyond one listed
    /// value. An outdated map could lack a value, and no shard would reveal that.
    async fn confirm_list_values(
        &self,
        context: &RequestContext,
        range: &ScanRange,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (node_ctx, map) = (&self.node_ctx, self.node_ctx.map()?);
        let partitioner = map.proto().keyspace(range.keyspace).map(MapKeyspace::partitioner);
        let is_in_one_value = || {
            let owner = map.proto().shard_in(range.keyspace, &range.start);
            owner.zip(range.end.as_ref()).is_some_and(|(owner, end)| *end <= owner.end)
        };
        if partitioner != Some(Partitioner::List) || self.is_forwarded() || is_in_one_value() {
            return Ok(());
        }
        let since = match &self.level {
            Consistency::Stale => return Ok(()),
            Consistency::Session(token) if token.map_epoch <= map.epoch() => return Ok(()),
            Consistency::Bounded(age) => {
                context.started.checked_sub(*age).unwrap_or(context.started)
            }
            _ => context.started,
        };
        if timeout_at(deadline, node_ctx.map_sync.sync(node_ctx, since)).await == Ok(true) {
            return Ok(());
        }
        let message = "the meta group cannot be reached to confirm the keyspace's listed values; \
                       retry later, scan one value, or use a stale read";
        Err(retry_after(Failure::of(Reason::NoLeader, message), 100))
    }
}
