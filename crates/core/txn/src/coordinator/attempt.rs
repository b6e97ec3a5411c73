//! One attempt of a transaction, which is bound to the coordinator's shard and term.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::limits::{CROSS_SHARD_WRITES_MAX, REQUEST_BYTES_MAX};
use quorate_proto::program::PENDING_TIME;
use quorate_proto::raft::v1::{
    Command, Decide, LockSet, ProgramOutcome, ProgramRefusal, RefusalCause, Tick, TxnAttempt,
};
use quorate_proto::v1::{Failure, Outcome, ProgramResult, Reason};
use quorate_raft::GroupId;
use quorate_state_machine::program::{
    CommitStamp, Evaluation, collect_rows, digest, evaluate_guarded,
};
use quorate_state_machine::{CommandResponse, LogTime, Rejection, command};
use tokio::time::{Instant, sleep, timeout_at};

use super::abort::{Abort, unknown};
use super::prepare::Prepares;
use super::request::{Committed, Request, Transaction};
use crate::environment::{Applied, Replica};
use crate::event::{AbortCause, Event};
use crate::node::{CALL_TIMEOUT, Node, rejected, shard_failure, timed};
use crate::{ceiling, delivery, routing};

/// How far the commit time may exceed a participant's ceiling, which rises while the attempt runs.
const CEILING_MARGIN_MS: u64 = 5_000;

/// The size limit of a Decide. A log entry has 32 KiB more, which leaves room for the session.
const DECISION_BYTES_MAX: usize = REQUEST_BYTES_MAX + (32 << 10);

/// How often an attempt whose Decide has an unknown outcome tries to settle it.
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);

/// The client's answer after an attempt that has committed, or may have.
type Answer = Result<Committed, Failure>;

pub(super) struct Attempt<'a> {
    node: &'a Arc<Node>,
    request: &'a mut Request,
    replica: Arc<dyn Replica>,
    identity: TxnAttempt,
    prepares: Prepares<'a>,
}

impl<'a> Attempt<'a> {
    /// Enters a new attempt in the running set.
    pub fn begin(node: &'a Arc<Node>, request: &'a mut Request) -> Result<Self, Failure> {
        let txn = &request.txn;
        let (replica, term) = node.leader(txn.shard)?;
        let id = Bytes::copy_from_slice(&node.env.random_id());
        let identity = TxnAttempt {
            id: id.clone(),
            keyspace: txn.keyspace,
            anchor: txn.anchor.clone(),
            coordinator_shard: txn.shard.0,
            coordinator_term: term,
            arrived_us: request.arrived_us,
            first_id: request.first_id.get_or_insert_with(|| id.clone()).clone(),
        };
        node.running.lock().insert(id);
        node.env.observe(Event::Begun);
        let prepares = Prepares::new(node, identity.clone(), request);
        Ok(Self { node, request, replica, identity, prepares })
    }

    /// Runs until Decide is applied or can never be. With a `refusal`, the attempt locks nothing
    /// and only records that in the session.
    pub async fn run(
        mut self,
        previous: Option<&Failure>,
        refusal: Option<ProgramRefusal>,
    ) -> Result<Answer, Abort> {
        let result = match refusal {
            Some(refusal) => self.decide(LockSet::default(), refused(refusal), LogTime(0)).await,
            None => self.commit(previous).await,
        };
        self.node.running.lock().remove(&self.identity.id);
        if let Err(abort) = &result {
            self.node.env.observe(Event::Aborting(abort.cause));
            self.prepares.abort();
        }
        result
    }

    async fn commit(&mut self, previous: Option<&Failure>) -> Result<Answer, Abort> {
        let (shard, deadline) = (self.request.txn.shard, self.request.prepare_deadline);
        let obstacle = previous.map(|failure| GroupId(failure.shard));
        let not_after = match timeout_at(deadline, self.prepare(obstacle)).await {
            Ok(prepared) => prepared?,
            Err(_) => {
                return Err(Abort::timed_out(
                    self.prepares.unanswered().unwrap_or(shard),
                    previous,
                ));
            }
        };
        self.node.env.observe(Event::Prepared);
        let evaluation = self.evaluate().map_err(|failure| Abort::failed(shard, failure))?;
        self.decide(LockSet::clone(&self.request.locks), evaluation, not_after).await
    }

    /// Takes all intents, and returns the latest commit time that the participants accept.
    async fn prepare(&mut self, obstacle: Option<GroupId>) -> Result<LogTime, Abort> {
        let Transaction { shard, keyspace, .. } = self.request.txn;
        let failed = |failure| Abort::failed(shard, failure);
        let (map, locks, started) = (self.node.env.map(), &self.request.locks, Instant::now());
        let parts = routing::participants(&map, keyspace, locks).map_err(failed)?;
        self.prepares.run(parts, obstacle, self.request).await?;
        if routing::may_omit_shards(&map, keyspace, locks) {
            let map = timed(GroupId::META, self.node.env.current_map())
                .await
                .map_err(|it| Abort::failed(GroupId::META, it))?;
            let parts = routing::participants(&map, keyspace, locks).map_err(failed)?;
            if let Some(new) = parts.into_keys().find(|&shard| !self.prepares.was_asked(shard)) {
                return Err(Abort::failed(new, shard_failure(Reason::WrongShard, new, "is new")));
            }
        }

        // Apply checks the bound too, but even a rejected entry would advance the log time.
        let Prepares { latest, least_ceiling, .. } = self.prepares;
        let not_after = LogTime::from_millis(least_ceiling.millis() + CEILING_MARGIN_MS);
        if latest >= not_after {
            let failure = ceiling::time_ahead(latest, least_ceiling);
            let may_be_outdated = started.elapsed() > CALL_TIMEOUT;
            return Err(if may_be_outdated {
                Abort::retry(AbortCause::TimeAhead, failure)
            } else {
                failed(failure)
            });
        }
        ceiling::reach(&*self.replica, latest).await.map_err(failed)?;
        Ok(not_after)
    }

    fn evaluate(&mut self) -> Result<Evaluation, Failure> {
        let Transaction { program, guards, .. } = &self.request.txn;
        let clock_ms = if program.has_ttl() { self.replica.deadline_clock_ms()? } else { 0 };
        let level = self.node.env.map().cluster_version();
        let stamp = CommitStamp { revision: 0, log_time: PENDING_TIME, clock_ms, level };
        let mut rows = collect_rows(take(&mut self.prepares.rows));
        let Ok(evaluation) = evaluate_guarded(program, guards, &mut rows, stamp);
        if evaluation.writes.len() > CROSS_SHARD_WRITES_MAX {
            return Ok(refused(ProgramRefusal::of(
                RefusalCause::WrittenKeys,
                CROSS_SHARD_WRITES_MAX,
            )));
        }
        Ok(evaluation)
    }

    /// Proposes Decide. A program that writes nothing needs it too, as the proof that its intents
    /// were all held at one instant.
    async fn decide(
        &mut self,
        locks: LockSet,
        evaluation: Evaluation,
        not_after: LogTime,
    ) -> Result<Answer, Abort> {
        let Transaction { shard, deadline, .. } = self.request.txn;
        let (command, result) = self.decide_command(locks, evaluation, not_after);
        let (node, id) = (self.node, &self.identity.id);
        let mut proposal = self.replica.propose(command, self.prepares.latest);
        let releasing = node.releasing.claim((shard, id.clone()));
        node.waits.wake_for(shard, id);
        delivery::forget_if_due(node, shard);
        node.env.observe(Event::DecideProposed);
        let applied = match timeout_at(deadline, &mut proposal).await {
            Ok(applied) => applied,
            Err(_) => {
                // Every timeout has the same status code, whatever its outcome.
                let code = Reason::ReadTimeout.code() as i32;
                self.request.answer(Err(Failure { code, ..unknown(shard, "the deadline passed") }));
                proposal.await
            }
        };
        drop(releasing);
        node.waits.wake_for(shard, id);
        match applied {
            Ok(applied) => self.interpret(applied, result).map(Ok),
            Err(failure) if failure.outcome() == Outcome::Unknown => {
                self.request.answer(Err(failure.clone()));
                settle(node, &*self.replica, &self.identity).await;
                Ok(Err(failure))
            }
            Err(failure) => Err(Abort::failed(shard, failure)),
        }
    }

    /// Returns the Decide, and the result with the values that Decide omits.
    fn decide_command(
        &mut self,
        locks: LockSet,
        evaluation: Evaluation,
        not_after: LogTime,
    ) -> (Command, Option<ProgramResult>) {
        let Transaction { keyspace, program, guards, session, principal, .. } = &self.request.txn;
        let Evaluation { mut outcome, writes } = evaluation;
        let mut result = outcome.result.clone();
        if let Some(cached) = &mut outcome.result {
            match session {
                Some(_) => cached.trim_for_cache(self.node.env.map().cluster_version()),
                None => cached.omit_values(),
            }
        }
        let content_digest = match session {
            Some(_) => digest(*keyspace, program, guards.fence.as_ref(), principal.as_ref()),
            None => Bytes::new(),
        };
        let mut decide = Decide {
            attempt: Some(self.identity.clone()),
            locks: Some(locks),
            writes,
            outcome: Some(outcome),
            content_digest,
            not_after: not_after.0,
            prepared: take(&mut self.prepares.indexes),
        };
        if decide.encoded_len() > DECISION_BYTES_MAX {
            let refusal = ProgramRefusal::of(RefusalCause::DecisionBytes, DECISION_BYTES_MAX);
            decide.writes.clear();
            decide.outcome = Some(refused(refusal).outcome);
            result = None;
        }
        let mut command = command::decide(decide, session.clone());
        if let Some(principal) = principal {
            command::set_principal(&mut command, principal);
        }
        (command, result)
    }

    fn interpret(
        &self,
        applied: Applied,
        mut result: Option<ProgramResult>,
    ) -> Result<Committed, Abort> {
        let shard = GroupId(self.identity.coordinator_shard);
        let Applied { index, term, mut response, .. } = applied;
        let (cause, prepared) = match &mut response {
            CommandResponse::Transaction(first) if first.replayed => {
                (AbortCause::Duplicate, first.prepared.clone())
            }
            CommandResponse::Transaction(decided) => {
                self.node.env.observe(Event::Decided);
                delivery::start(self.node, shard, &self.identity.id);
                if let Some(result) = &mut result {
                    result.set_commit_time(decided.log_time.0);
                }
                decided.outcome.result = result;
                let prepared = decided.prepared.clone();
                return Ok(Committed { index, term, response, prepared });
            }
            // The times were acceptable before, so Decide was probably just delayed.
            CommandResponse::Rejected(rejection @ Rejection::TimeAhead { .. }) => {
                return Err(Abort::retry(AbortCause::TimeAhead, rejected(shard, rejection)));
            }
            CommandResponse::Rejected(
                rejection @ (Rejection::WrongTerm { .. }
                | Rejection::WrongShard { .. }
                | Rejection::TxnsFull { .. }),
            ) => return Err(Abort::failed(shard, rejected(shard, rejection))),
            _ => (AbortCause::Refused, Vec::new()),
        };
        Err(Abort::answer(cause, Ok(Committed { index, term, response, prepared })))
    }
}

/// Waits until a Decide of unknown outcome is applied or never can be, or until the replica is gone
/// and so answers no questions about it.
async fn settle(node: &Node, replica: &dyn Replica, attempt: &TxnAttempt) {
    let (shard, term) = (GroupId(attempt.coordinator_shard), attempt.coordinator_term);
    while replica.watermark().term <= term {
        if replica.leader_term() == Some(term) {
            // The term may last forever, but any later entry settles the Decide too.
            let barrier = replica.propose(command::tick(Tick::default(), 0), LogTime(0));
            if timed(shard, barrier).await.is_ok() {
                return;
            }
        } else if node.env.replica(shard).is_none_or(|it| it.watermark().term > term) {
            return;
        }
        sleep(SETTLE_INTERVAL).await;
    }
}

fn refused(refusal: ProgramRefusal) -> Evaluation {
    let outcome = ProgramOutcome { applied: false, result: None, refusal: Some(refusal) };
    Evaluation { outcome, writes: Vec::new() }
}
