//! Prepare on the leader of one shard: wait or give way, take the intents, and read the rows.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    LockSet, Prepare, PrepareConflict, PrepareShardRequest, Prepared, TxnAttempt,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, LogTime, Rejection};
use tokio::time::{Instant, timeout};

use crate::environment::{Applied, Replica};
use crate::node::{Node, rejected};
use crate::wait_queue::PrepareTicket;
use crate::{ceiling, proposer};

/// How long a Prepare waits for keys. It leaves time to commit before the coordinator gives up.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// How often a waiting Prepare looks for what does not wake it: a seal, an election, or a release
/// that an earlier leader proposed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn prepare(
    node: &Arc<Node>,
    request: PrepareShardRequest,
) -> Result<Vote, Failure> {
    Participant::new(node, request).await?.vote().await
}

/// Keeps other Prepares from the keys for as long as the ticket lasts, without a log entry. Returns
/// `None` if the attempt must give way. Apply checks again that the keys are free.
pub(crate) async fn reserve(
    node: &Arc<Node>,
    request: PrepareShardRequest,
) -> Result<Option<PrepareTicket>, Failure> {
    node.leader(GroupId(request.shard))?.0.wait_for_room(&request).await?;
    Ok(Participant::new(node, request).await?.acquire(None).await?.ok())
}

struct Participant<'a> {
    node: &'a Arc<Node>,
    replica: Arc<dyn Replica>,
    shard: GroupId,
    attempt: TxnAttempt,
    locks: Arc<LockSet>,
    holds_nothing: bool,
    deadline: Instant,
    after: LogTime,
    overdue: Vec<Bytes>,
}

impl<'a> Participant<'a> {
    async fn new(node: &'a Arc<Node>, request: PrepareShardRequest) -> Result<Self, Failure> {
        let PrepareShardRequest { shard, prepare, after, holds_nothing, may_write, .. } = request;
        let Some(Prepare { attempt: Some(attempt), locks: Some(locks) }) = prepare else {
            return Err(Failure::of(Reason::BadRequest, "a Prepare needs an attempt and locks"));
        };
        let (shard, after) = (GroupId(shard), LogTime(after));
        let (replica, _) = node.leader(shard)?;
        let (locks, deadline) = (Arc::new(locks), Instant::now() + WAIT_MAX);
        ceiling::reach(&*replica, after).await?;
        let overdue =
            if may_write { replica.find_overdue(locks.clone()).await? } else { Vec::new() };
        Ok(Self { node, replica, shard, attempt, locks, holds_nothing, deadline, after, overdue })
    }

    async fn vote(&self) -> Result<Vote, Failure> {
        let mut rejected_for = None;
        loop {
            let ticket = match self.acquire(rejected_for.as_ref()).await? {
                Ok(ticket) => ticket,
                Err(conflict) => return Ok(Vote::Conflict(conflict)),
            };
            let prepare = Prepare {
                attempt: Some(self.attempt.clone()),
                locks: Some(LockSet::clone(&self.locks)),
            };
            let applied = proposer::prepare(self.node, self.shard, prepare, self.after).await?;
            drop(ticket);
            let CommandResponse::Rejected(rejection) = applied.response else {
                return self.read(&applied).await;
            };
            match rejection {
                // An earlier leader proposed the holder, or its release has not happened after all.
                Rejection::KeyLocked(conflict) if Instant::now() < self.deadline => {
                    rejected_for = Some(conflict.holder.attempt.id.clone());
                }
                Rejection::KeyLocked(conflict) => {
                    let holder = conflict.holder.attempt.id.clone();
                    return Ok(Vote::Conflict(PrepareConflict { key: conflict.key, holder }));
                }
                Rejection::Refused(refusal) => return Ok(Vote::Refusal(*refusal)),
                rejection => return Err(rejected(self.shard, &rejection)),
            }
        }
    }

    /// Returns the ticket of a Prepare that may be proposed, or what it must give way to.
    async fn acquire(
        &self,
        rejected_for: Option<&Bytes>,
    ) -> Result<Result<PrepareTicket, PrepareConflict>, Failure> {
        let ticket = self.node.waits.enter_prepare(self.shard, &self.attempt, &self.locks);
        if let Some(conflict) = self.wait_or_die(&ticket, rejected_for).await? {
            return Ok(Err(conflict));
        }
        // A key can expire only between its previous intent and the next one.
        if !self.overdue.is_empty() {
            proposer::flush(self.node, self.shard);
            self.replica.expire(&self.overdue);
        }
        Ok(Ok(ticket))
    }

    /// Waits until the Prepare can be proposed, or returns what it must give way to. An attempt
    /// that may hold intents never waits for an older request, so waits cannot form a cycle.
    async fn wait_or_die(
        &self,
        ticket: &PrepareTicket,
        rejected_for: Option<&Bytes>,
    ) -> Result<Option<PrepareConflict>, Failure> {
        let Self { node, shard, attempt, .. } = self;
        loop {
            // A release only has to precede the Prepare in the log, which saves a commit.
            let is_released = |id: &Bytes| {
                Some(id) != rejected_for && node.releasing.contains(&(*shard, id.clone()))
            };
            let holders = || self.replica.watermark().lock_conflicts(&self.locks, &attempt.id);
            let turn = ticket.take_turn(attempt, node.env.now_us(), holders, is_released);
            // Checked second, so that a concurrent abort is seen here or sees the proposal.
            if node.aborted.lock().contains(&attempt.id) {
                return Ok(Some(PrepareConflict::default()));
            }
            let Err(blocked) = turn else { return Ok(None) };
            let dies = blocked.by_older && !self.holds_nothing;
            if dies || Instant::now() >= self.deadline {
                return Ok(Some(blocked.conflict));
            }
            let _ = timeout(RECHECK_INTERVAL, ticket.woken()).await;
            node.leader(*shard)?;
        }
    }

    async fn read(&self, applied: &Applied) -> Result<Vote, Failure> {
        // A strict cut has no anchor, and needs only the stamp.
        let read = match self.attempt.anchor.is_empty() {
            true => Ok(Vec::new()),
            false => self.replica.read_locked(self.locks.clone()).await?,
        };
        let rows = match read {
            Ok(rows) => rows,
            Err(refusal) => return Ok(Vote::Refusal(refusal)),
        };
        // The rows are valid only if the intents were held throughout the read.
        if !self.replica.watermark().intents.contains(&self.attempt.id) {
            return Ok(Vote::Conflict(PrepareConflict::default()));
        }
        Ok(Vote::Prepared(Prepared {
            index: applied.index,
            log_time: applied.log_time.0,
            ceiling: self.replica.ceiling().0,
            rows,
        }))
    }
}
