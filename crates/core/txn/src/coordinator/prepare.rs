//! The first phase of an attempt: lock and read in every participant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_proto::limits::{CROSS_SHARD_READ_BYTES_MAX, TXN_ROWS_MAX};
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    LockSet, Prepare, PrepareShardRequest, Prepared, ProgramRefusal, RefusalCause, TxnAttempt,
};
use quorate_proto::v1::{Reason, ScanRow, SessionTokenPart};
use quorate_raft::GroupId;
use quorate_state_machine::LogTime;
use tokio::time::{Instant, timeout_at};

use super::abort::Abort;
use super::request::Request;
use crate::delivery;
use crate::event::Event;
use crate::node::{Node, shard_failure, timed};

/// The number of concurrent Prepares of one attempt, which bounds the rows in transit.
const CALLS_MAX: usize = 64;

/// The same for an attempt that locks ranges.
const RANGE_CALLS_MAX: usize = 16;

/// How long a transaction may keep its turn for keys that it is not asking for.
const FULL_TURN: Duration = Duration::from_millis(100);

/// The Prepares of one attempt, and what they have returned.
pub(super) struct Prepares<'a> {
    node: &'a Arc<Node>,
    attempt: TxnAttempt,
    after: LogTime,
    stores_values: bool,
    may_write: bool,
    calls: FuturesUnordered<BoxFuture<'static, (GroupId, Vote)>>,
    /// The shards that may hold intents.
    asked: BTreeSet<GroupId>,
    row_bytes: usize,
    pub rows: Vec<ScanRow>,
    pub indexes: Vec<SessionTokenPart>,
    /// The time that the commit time must exceed.
    pub latest: LogTime,
    pub least_ceiling: LogTime,
}

impl<'a> Prepares<'a> {
    pub fn new(node: &'a Arc<Node>, attempt: TxnAttempt, request: &Request) -> Self {
        let after = request.txn.after;
        Self {
            node,
            attempt,
            after,
            stores_values: request.stores_values,
            may_write: request.may_write,
            calls: FuturesUnordered::new(),
            asked: BTreeSet::new(),
            row_bytes: 0,
            rows: Vec::new(),
            indexes: Vec::new(),
            latest: after,
            least_ceiling: LogTime(u64::MAX),
        }
    }

    /// Prepares all `parts` in parallel. The `obstacle`, which ended the previous attempt, goes
    /// first and alone, so that the attempt can wait there without blocking anyone elsewhere.
    pub async fn run(
        &mut self,
        mut parts: BTreeMap<GroupId, LockSet>,
        obstacle: Option<GroupId>,
        request: &Request,
    ) -> Result<(), Abort> {
        let has_ranges = parts.values().any(|locks| !locks.ranges.is_empty());
        let width = parts.len().min(if has_ranges { RANGE_CALLS_MAX } else { CALLS_MAX });
        // Taken before any intent, so that this wait cannot be part of a deadlock.
        let _permits = if has_ranges {
            self.node.range_prepares.acquire_many(width as u32).await.ok()
        } else {
            None
        };
        if let Some((shard, locks)) = obstacle.and_then(|shard| parts.remove_entry(&shard)) {
            self.pass_obstacle(shard, locks, request).await?;
        }
        for (shard, locks) in parts {
            self.receive_until(width - 1).await?;
            self.send(shard, locks, false);
        }
        self.receive_until(0).await
    }

    /// Prepares one shard alone. If the transaction is held up for long, those that need only its
    /// other keys go ahead meanwhile.
    async fn pass_obstacle(
        &mut self,
        shard: GroupId,
        locks: LockSet,
        request: &Request,
    ) -> Result<(), Abort> {
        self.send(shard, locks.clone(), true);
        let until = request.started + FULL_TURN;
        if Instant::now() < until
            && let Ok(result) = timeout_at(until, self.receive_until(0)).await
        {
            return result;
        }
        request.keep_turn_for(Arc::new(locks));
        self.receive_until(0).await?;
        request.keep_turn_for(request.locks.clone());
        Ok(())
    }

    fn send(&mut self, shard: GroupId, locks: LockSet, holds_nothing: bool) {
        let prepare = Some(Prepare { attempt: Some(self.attempt.clone()), locks: Some(locks) });
        let request = PrepareShardRequest {
            shard: shard.0,
            prepare,
            after: self.after.0,
            holds_nothing,
            stores_values: self.stores_values,
            may_write: self.may_write,
        };
        let env = self.node.env.clone();
        self.asked.insert(shard);
        self.calls.push(Box::pin(async move {
            let empty = || shard_failure(Reason::Internal, shard, "sent an empty response");
            let response = timed(shard, env.prepare_shard(request)).await;
            let vote = response.and_then(|response| response.result.ok_or_else(empty));
            (shard, vote.unwrap_or_else(Vote::Failure))
        }));
    }

    async fn receive_until(&mut self, remaining: usize) -> Result<(), Abort> {
        while self.calls.len() > remaining
            && let Some((shard, vote)) = self.calls.next().await
        {
            match vote {
                Vote::Prepared(prepared) => self.record(shard, prepared)?,
                Vote::Conflict(_) => {
                    self.asked.remove(&shard);
                    return Err(Abort::contended(shard));
                }
                Vote::Refusal(refusal) => return Err(Abort::refuse(refusal)),
                Vote::Failure(failure) => return Err(Abort::failed(shard, failure)),
            }
        }
        Ok(())
    }

    fn record(&mut self, shard: GroupId, prepared: Prepared) -> Result<(), Abort> {
        self.node.env.observe(Event::ShardPrepared);
        let Prepared { index, log_time, ceiling, rows } = prepared;
        self.row_bytes += rows.iter().map(|row| row.key.len() + row.value.len()).sum::<usize>();
        if self.row_bytes > CROSS_SHARD_READ_BYTES_MAX {
            return Err(Abort::refuse(ProgramRefusal::of(
                RefusalCause::ReadBytes,
                CROSS_SHARD_READ_BYTES_MAX,
            )));
        }
        if self.rows.len() + rows.len() > TXN_ROWS_MAX {
            return Err(Abort::refuse(ProgramRefusal::of(RefusalCause::RowsVisited, TXN_ROWS_MAX)));
        }
        self.rows.extend(rows);
        self.indexes.push(SessionTokenPart { shard: shard.0, index });
        self.latest = self.latest.max(LogTime(log_time));
        self.least_ceiling = self.least_ceiling.min(LogTime(ceiling));
        Ok(())
    }

    pub fn was_asked(&self, shard: GroupId) -> bool {
        self.asked.contains(&shard)
    }

    /// Returns a shard that was asked and has not prepared.
    pub fn unanswered(&self) -> Option<GroupId> {
        self.asked.iter().copied().find(|&shard| self.indexes.iter().all(|it| it.shard != shard.0))
    }

    /// Releases the intents of an attempt that can no longer commit.
    pub fn abort(self) {
        let Self { node, attempt, asked, calls, .. } = self;
        for shard in asked {
            delivery::abort(node, shard, attempt.id.clone());
        }
        // A participant would lose track of a proposed Prepare if its call were cancelled.
        if !calls.is_empty() {
            node.spawn(|_| calls.for_each(|_| async {}));
        }
    }
}
