//! Transactions on one shard, and the three commands of two-phase commit.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::limits::{
    CROSS_SHARD_WRITES_MAX, INTENT_BYTES_MAX, PREPARED_TXNS_MAX, TXN_VISITED_BYTES_MAX,
};
use quorate_proto::raft::v1::{
    Decide, LockSet, Prepare, ProgramRefusal, RefusalCause, Resolve, RunProgram, TxnAttempt,
    TxnWrite,
};
use quorate_proto::v1::ChangeCause;
use quorate_storage::{RowKey, RowKind};

use super::{CommandResult, ShardCommand, validate};
use crate::cached_response::CachedOutcome;
use crate::change::{Change, EntryPosition, Lifetime, Succession, change_with};
use crate::command::fits_in;
use crate::conflict;
use crate::decisions::{DECISIONS_BYTES_MAX, Decision};
use crate::error::ApplyError;
use crate::intents::IntentRequest;
use crate::log_time::LogTime;
use crate::program::{CommitStamp, Evaluation, Guards, RowSource, evaluate_guarded};
use crate::range_set::RangeSet;
use crate::record::Record;
use crate::response::{CommandResponse, Rejection, TxnResponse};
use crate::rows::RowTransaction;
use crate::sessions::RequestContent;
use crate::user_rows::read_in;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn txn(&mut self, txn: &RunProgram) -> CommandResult {
        let EntryPosition { index, revision, log_time, clock_ms, .. } = self.position;
        let (program, locks) = validate::txn(txn)?;
        if program.has_ttl() {
            validate::ttl(self.position.level, clock_ms)?;
        }
        let session = self.session_request(RequestContent::Program, 0, &txn.content_digest)?;
        let owned = self.ownership.check_txn(txn.keyspace, |span| fits_in(&locks, span));
        self.run_once(session.as_ref(), owned, |this| {
            this.check_mode(|| has_exclusive(&locks))?;
            this.check_unlocked(&locks, &[])?;
            let stamp = CommitStamp {
                revision,
                log_time: log_time.0,
                clock_ms,
                level: this.position.level,
            };
            let mut ended_leases = this.ended_here(program.lease_ids())?;
            ended_leases.extend(&txn.ended_leases);
            let guards = Guards { fence: txn.fence.clone(), ended_leases };
            let Evaluation { outcome, writes } =
                read_in(this.rows, this.ownership.span.keyspace(), |rows| {
                    evaluate_guarded(program, &guards, rows, stamp)
                })?;
            for write in &writes {
                this.apply_write(write, log_time)?;
            }
            let index = this.state.derived.history.revision_at(index);
            let response =
                TxnResponse { outcome, replayed: false, index, log_time, prepared: Vec::new() };
            Ok(CachedOutcome::Transaction(Box::new(response)))
        })
    }

    pub fn prepare(&mut self, prepare: &Prepare) -> CommandResult {
        let (attempt, locks) = validate::prepare(prepare)?;
        self.check_epoch()?;
        self.ownership.check_txn(attempt.keyspace, |span| {
            locks.keys.iter().all(|lock| span.contains(&lock.key))
                && locks.ranges.iter().all(|lock| span.overlaps(&lock.start, &lock.end))
        })?;
        if self.state.intents.get(&attempt.id).is_some_and(|held| held.attempt != *attempt) {
            return Err(Rejection::malformed("another attempt has the same id").into());
        }
        // A strict cut has no anchor, and reads no key.
        if !attempt.anchor.is_empty() {
            self.check_mode(|| has_exclusive(locks))?;
        }
        // Ranges that the attempt holds are checked again: after a merge they cover keys of the
        // other parent, for which they were never granted.
        self.check_unlocked(locks, &attempt.id)?;
        let request = IntentRequest {
            attempt,
            keys: self.keys_to_lock(locks)?,
            ranges: RangeSet::of_locks(&locks.ranges),
            shard: self.ownership.shard,
            index: self.position.index,
            stamp: self.position.log_time,
        };
        let new = self.state.intents.missing(&request);
        self.check_intent_limits(&attempt.id, new.bytes())?;
        self.state.intents.grant(new, self.rows)?;
        Ok(CommandResponse::Prepared)
    }

    pub fn decide(&mut self, decide: &Decide) -> CommandResult {
        let (attempt, locks) = validate::decide(decide)?;
        let session = self.session_request(RequestContent::Program, 0, &decide.content_digest)?;
        // Any other response would tell the coordinator to abort an attempt that has committed.
        if let Some(decision) = self.state.decisions.get(&attempt.id) {
            return Ok(self.outcome_of(decide, decision.commit_time).into());
        }
        let owned = self.ownership.check_txn(attempt.keyspace, |it| it.contains(&attempt.anchor));
        self.run_once(session.as_ref(), owned, |this| {
            this.check_mode(|| !decide.writes.is_empty())?;
            this.check_may_commit(attempt, LogTime(decide.not_after))?;
            let commit_time = this.position.log_time;
            this.resolve_attempt(&attempt.id, commit_time, &decide.writes)?;
            this.store_decision(attempt, locks.clone(), decide.writes.clone())?;
            Ok(this.outcome_of(decide, commit_time))
        })
    }

    pub fn resolve(&mut self, resolve: &Resolve) -> CommandResult {
        validate::resolve(resolve)?;
        self.check_epoch()?;
        let cut = match &resolve.resolutions[..] {
            [only] => self.state.intents.get(&only.id).filter(|holder| holder.is_cut()),
            _ => None,
        };
        let response = cut.map_or(CommandResponse::Resolved, |holder| {
            CommandResponse::CutReleased { prepared_at: holder.prepared_at() }
        });
        for resolution in &resolve.resolutions {
            let commit_time = LogTime(resolution.commit_time);
            self.resolve_attempt(&resolution.id, commit_time, &resolution.writes)?;
        }
        Ok(response)
    }

    pub(super) fn check_unlocked(&self, locks: &LockSet, own_id: &[u8]) -> Result<(), Rejection> {
        let conflicts = conflict::of_locks(&self.state.intents, locks, own_id);
        conflicts.into_iter().next().map_or(Ok(()), |oldest| Err(Rejection::KeyLocked(oldest)))
    }

    /// Returns the keys of `locks` and the present keys of the ranges that it may delete, and for
    /// each whether its intent is exclusive.
    fn keys_to_lock(&mut self, locks: &LockSet) -> CommandResult<BTreeMap<Bytes, bool>> {
        let mut keys: BTreeMap<_, _> =
            locks.keys.iter().map(|lock| (lock.key.clone(), lock.exclusive)).collect();
        let (mut count, mut bytes, mut exceeded) = (0, 0, None);
        for range in RangeSet::of_locks(locks.ranges.iter().filter(|it| it.deletes)).ranges() {
            let mut visit = |key: Bytes, record: Record| {
                count += 1;
                bytes += key.len() + record.value.len();
                keys.insert(key, true);
                if count > CROSS_SHARD_WRITES_MAX {
                    exceeded = Some((RefusalCause::WrittenKeys, CROSS_SHARD_WRITES_MAX));
                } else if bytes > TXN_VISITED_BYTES_MAX {
                    exceeded = Some((RefusalCause::ReadBytes, TXN_VISITED_BYTES_MAX));
                }
                if exceeded.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            read_in(self.rows, self.ownership.span.keyspace(), |rows| {
                rows.scan(&range.start, &range.end, false, false, &mut visit)
            })?;
            if let Some((cause, limit)) = exceeded {
                return Err(Rejection::Refused(Box::new(ProgramRefusal::of(cause, limit))).into());
            }
        }
        Ok(keys)
    }

    /// A merge can leave the table above its limits. It then keeps its intents and grants no more.
    fn check_intent_limits(&self, id: &[u8], new_bytes: u64) -> Result<(), Rejection> {
        let intents = &self.state.intents;
        let (what, limit) = ("bytes of intents", INTENT_BYTES_MAX as u64);
        if new_bytes > limit {
            return Err(Rejection::TxnTooLarge { what, limit });
        }
        if new_bytes > limit.saturating_sub(intents.bytes()) {
            return Err(Rejection::TxnsFull { what, limit });
        }
        if intents.len() >= PREPARED_TXNS_MAX && !intents.contains(id) {
            let limit = PREPARED_TXNS_MAX as u64;
            return Err(Rejection::TxnsFull { what: "prepared transactions", limit });
        }
        Ok(())
    }

    /// Records that this entry commits an attempt, with what remains for the other shards.
    pub(super) fn store_decision(
        &mut self,
        attempt: &TxnAttempt,
        mut locks: LockSet,
        mut writes: Vec<TxnWrite>,
    ) -> Result<(), ApplyError> {
        locks.keys.retain(|lock| !self.ownership.span.contains(&lock.key));
        writes.retain(|write| !self.ownership.span.contains(&write.key));
        let commit_time = self.position.log_time;
        let decision = Decision { attempt: attempt.clone(), commit_time, locks, writes };
        self.state.decisions.store(decision, self.rows)
    }

    pub(super) fn check_may_commit(
        &self,
        attempt: &TxnAttempt,
        not_after: LogTime,
    ) -> Result<(), Rejection> {
        let EntryPosition { term, log_time, .. } = self.position;
        let shard = self.ownership.shard;
        // Recovery aborts an undecided attempt as soon as it sees a later term or shard.
        if (shard, term) != (attempt.coordinator_shard, attempt.coordinator_term) {
            return Err(Rejection::WrongTerm { shard, term });
        }
        if not_after != LogTime(0) && log_time > not_after {
            return Err(Rejection::TimeAhead { log_time });
        }
        if self.state.decisions.bytes() >= DECISIONS_BYTES_MAX {
            let what = "bytes of unresolved decisions";
            return Err(Rejection::TxnsFull { what, limit: DECISIONS_BYTES_MAX });
        }
        Ok(())
    }

    fn outcome_of(&self, decide: &Decide, commit_time: LogTime) -> CachedOutcome {
        let mut outcome = decide.outcome.clone().unwrap_or_default();
        if let Some(result) = &mut outcome.result {
            result.set_commit_time(commit_time.0);
        }
        CachedOutcome::Transaction(Box::new(TxnResponse {
            outcome,
            replayed: false,
            index: self.state.derived.history.revision_at(self.position.index),
            log_time: commit_time,
            prepared: decide.prepared.clone(),
        }))
    }

    /// Removes the intents of an attempt and applies its writes. Commit time 0 aborts it.
    fn resolve_attempt(
        &mut self,
        id: &[u8],
        commit_time: LogTime,
        writes: &[TxnWrite],
    ) -> Result<(), ApplyError> {
        let Some(holder) = self.state.intents.release(id, self.rows)? else { return Ok(()) };
        for write in writes.iter().filter(|write| holder.permits_write(&write.key, commit_time)) {
            self.apply_write(write, commit_time)?;
        }
        Ok(())
    }

    pub(super) fn apply_write(
        &mut self,
        write: &TxnWrite,
        commit_time: LogTime,
    ) -> Result<(), ApplyError> {
        let key = RowKey::new(RowKind::User, self.ownership.span.keyspace(), &write.key);
        let current = self.rows.get(&key)?.map(Record::decode).transpose()?;
        let written = Change {
            key: &key,
            current: current.as_ref(),
            value: write.value.clone(),
            lifetime: Lifetime::new(write.expires_at_ms, write.lease_id),
            entry: self.position,
            commit_time,
            cause: ChangeCause::Write,
            position: 0,
        };
        let succession = if write.recreates {
            Succession::Recreated
        } else {
            Succession::at(self.position.level)
        };
        let adjust = |record| succession.adjust(current.as_ref(), record);
        change_with(adjust, written, self.rows, &mut self.state.derived)?;
        Ok(())
    }
}

pub(super) fn has_exclusive(locks: &LockSet) -> bool {
    locks.keys.iter().any(|key| key.exclusive) || locks.ranges.iter().any(|range| range.deletes)
}
