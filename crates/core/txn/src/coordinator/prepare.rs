//! The first phase of an attempt: lock and read in every participant.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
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
use crate::event::Event;
use crate::node::{Node, shard_failure, timed};
use crate::wait_queue::PrepareTicket;
use crate::{delivery, participant};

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
    /// The keys of the coordinator's shard, if they are reserved instead of prepared.
    pub reserved: Option<(LockSet, PrepareTicket)>,
    pub row_bytes: usize,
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
            reserved: None,
            row_bytes: 0,
            rows: Vec::new(),
            indexes: Vec::new(),
            latest: after,
            least_ceiling: LogTime(u64::MAX),
        }
    }

    /// Prepares all `parts` in parallel. The `obstacle`, which ended the previous attempt, goes
    /// first and alone, so that the attempt can wait there without blocking anyone elsewhere. If it
    /// `reserves`, the coordinator's shard follows, and logs nothing.
    pub async fn run(
        &mut self,
        mut parts: BTreeMap<GroupId, LockSet>,
        obstacle: Option<GroupId>,
        reserves: bool,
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
        let own = reserves.then(|| parts.remove(&request.txn.shard)).flatten();
        if let Some((shard, locks)) = obstacle.and_then(|shard| parts.remove_entry(&shard)) {
            self.send(shard, locks.clone(), true);
            wait_alone(request, &locks, self.receive_until(0)).await?;
        }
        if let Some(locks) = own {
            self.reserve(locks, request).await?;
        }
        for (shard, locks) in parts {
            self.receive_until(width - 1).await?;
            self.send(shard, locks, false);
        }
        self.receive_until(0).await
    }

    async fn reserve(&mut self, locks: LockSet, request: &Request) -> Result<(), Abort> {
        let (node, shard) = (self.node, request.txn.shard);
        let prepare = self.request(shard, locks.clone(), self.asked.is_empty());
        let reserved = async {
            let ticket = participant::reserve(node, prepare).await;
            ticket.map_err(|it| Abort::failed(shard, it))?.ok_or_else(|| Abort::contended(shard))
        };
        let ticket = wait_alone(request, &locks, reserved).await?;
        self.reserved = Some((locks, ticket));
        Ok(())
    }

    /// Takes intents for the reserved keys after all.
    pub async fn prepare_reserved(&mut self) -> Result<(), Abort> {
        let Some((locks, _ticket)) = self.reserved.take() else { return Ok(()) };
        self.send(GroupId(self.attempt.coordinator_shard), locks, false);
        self.receive_until(0).await
    }

    fn request(&self, shard: GroupId, locks: LockSet, holds_nothing: bool) -> PrepareShardRequest {
        PrepareShardRequest {
            shard: shard.0,
            prepare: Some(Prepare { attempt: Some(self.attempt.clone()), locks: Some(locks) }),
            after: self.after.0,
            holds_nothing,
            stores_values: self.stores_values,
            may_write: self.may_write,
        }
    }

    fn send(&mut self, shard: GroupId, locks: LockSet, holds_nothing: bool) {
        let request = self.request(shard, locks, holds_nothing);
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

/// Waits for `locks` in one shard. If the transaction is held up for long, those that need only its
/// other keys go ahead meanwhile.
async fn wait_alone<T>(
    request: &Request,
    locks: &LockSet,
    wait: impl Future<Output = Result<T, Abort>>,
) -> Result<T, Abort> {
    let (mut wait, until) = (pin!(wait), request.started + FULL_TURN);
    if Instant::now() < until
        && let Ok(result) = timeout_at(until, &mut wait).await
    {
        return result;
    }
    request.keep_turn_for(Arc::new(locks.clone()));
    let result = wait.await?;
    request.keep_turn_for(request.locks.clone());
    Ok(result)
}
