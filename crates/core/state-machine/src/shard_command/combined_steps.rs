//! The commands that combine several steps of two-phase commit in one entry.

use quorate_proto::limits::CROSS_SHARD_READ_BYTES_MAX;
use quorate_proto::raft::v1::{LockSet, PrepareAndDecide, ProgramRefusal, RefusalCause, TxnSteps};
use quorate_proto::v1::{ScanRow, SessionTokenPart};

use super::transactions::has_exclusive;
use super::{CommandError, CommandResult, ShardCommand, validate};
use crate::cached_response::CachedOutcome;
use crate::change::EntryPosition;
use crate::error::ApplyError;
use crate::log_time::LogTime;
use crate::program::{
    CommitStamp, Evaluation, Guards, collect_rows, evaluate_guarded, read_locked,
};
use crate::response::{CommandResponse, Rejection, TxnResponse};
use crate::rows::RowTransaction;
use crate::sessions::RequestContent;
use crate::user_rows::read_in;

impl<R: RowTransaction> ShardCommand<'_, R> {
    pub fn steps(&mut self, steps: &TxnSteps) -> CommandResult {
        if let Some(resolve) = &steps.resolve {
            self.resolve(resolve)?;
        }
        let mut responses = Vec::with_capacity(steps.prepares.len());
        for prepare in &steps.prepares {
            responses.push(match self.prepare(prepare) {
                Err(CommandError::Rejected(rejection)) => CommandResponse::Rejected(rejection),
                response => response?,
            });
        }
        Ok(CommandResponse::Steps(responses))
    }

    /// This shard's keys need no intents, because one entry reads and writes them.
    pub fn prepare_and_decide(&mut self, commit: &PrepareAndDecide) -> CommandResult {
        let EntryPosition { index, log_time, clock_ms, level, .. } = self.position;
        let (attempt, txn, program, locks) = validate::prepare_and_decide(commit)?;
        if program.has_ttl() {
            validate::ttl(level, clock_ms)?;
        }
        let session = self.session_request(RequestContent::Program, 0, &txn.content_digest)?;
        let owned = self.ownership.check_txn(attempt.keyspace, |it| it.contains(&attempt.anchor));
        self.run_once(session.as_ref(), owned, |this| {
            let span = &this.ownership.span;
            if this.state.decisions.contains(&attempt.id) {
                return Err(Rejection::malformed("another attempt has the same id").into());
            }
            this.check_mode(|| has_exclusive(&locks))?;
            this.check_may_commit(attempt, LogTime(commit.not_after))?;
            let keys = locks.keys.iter().filter(|lock| span.contains(&lock.key));
            let own_locks = LockSet { keys: keys.cloned().collect(), ranges: Vec::new() };
            this.check_unlocked(&own_locks, &[])?;

            // The other shards assign their own revisions, so the results have none.
            let stamp = CommitStamp { revision: 0, log_time: log_time.0, clock_ms, level };
            let guards =
                Guards { fence: txn.fence.clone(), ended_leases: txn.ended_leases.clone() };
            let Ok(Evaluation { outcome, writes }) =
                match this.all_rows(&own_locks, &commit.rows)? {
                    Ok(rows) => evaluate_guarded(program, &guards, &mut collect_rows(rows), stamp),
                    Err(refusal) => Ok(Evaluation::refused(refusal)),
                };
            for write in writes.iter().filter(|write| span.contains(&write.key)) {
                this.apply_write(write, log_time)?;
            }
            this.store_decision(attempt, locks, writes)?;
            // A retry after a split needs a token for the children that do not own the anchor.
            let own_part = SessionTokenPart { shard: this.ownership.shard, index };
            Ok(CachedOutcome::Transaction(Box::new(TxnResponse {
                outcome,
                replayed: false,
                index: this.state.derived.history.revision_at(index),
                log_time,
                prepared: [&commit.prepared[..], &[own_part]].concat(),
            })))
        })
    }

    /// Adds the rows that a Prepare of `own_locks` would return to those of the other shards.
    fn all_rows(
        &mut self,
        own_locks: &LockSet,
        others: &[ScanRow],
    ) -> Result<Result<Vec<ScanRow>, ProgramRefusal>, ApplyError> {
        let keyspace = self.ownership.span.keyspace();
        let own = read_in(self.rows, keyspace, |rows| read_locked(own_locks, rows))?;
        Ok(own.and_then(|mut rows| {
            rows.extend_from_slice(others);
            let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
            if bytes > CROSS_SHARD_READ_BYTES_MAX {
                return Err(ProgramRefusal::of(
                    RefusalCause::ReadBytes,
                    CROSS_SHARD_READ_BYTES_MAX,
                ));
            }
            Ok(rows)
        }))
    }
}
