//! A local replica, as the commit protocol and expiry use it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_multiraft::{AckPolicy, ProposalOutcome, ProposalRejection, Shard};
use quorate_proto::raft::v1::command::Action;
use quorate_proto::raft::v1::{Command, LockSet, ProgramRefusal};
use quorate_proto::v1::{Failure, Reason, ScanRow};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::read::from_disk;
use quorate_router::shares::Slots;
use quorate_router::time::{self, ExpiryClocks};
use quorate_router::txn::PinnedRows;
use quorate_router::write::{LocalProposal, propose_exempt};
use quorate_state_machine::program::read_locked;
use quorate_state_machine::{ApplyError, LogTime, Ownership, Record, Watermark, command};
use quorate_storage::{Lookup, RowKey, RowKind};
use quorate_txn::{Applied, Replica};

/// The number of keys up to which a Prepare reads cached rows without changing threads.
const INLINE_KEYS_MAX: usize = 64;

/// How often a command that a test holds back checks for its release.
pub(crate) const HOLD_INTERVAL: Duration = Duration::from_millis(5);

/// Returns whether this node leads a replica that has user keys and can still change them.
pub(crate) fn is_led(shard: &Shard) -> bool {
    shard.group != GroupId(0)
        && shard.leadership().is_leader
        && shard.is_serving()
        && shard.seal().is_none()
}

#[derive(Clone)]
pub(crate) struct LocalReplica {
    pub node_ctx: Arc<NodeContext>,
    pub shard: Arc<Shard>,
}

impl LocalReplica {
    /// Returns the replica of a shard, if its rows can be trusted. An empty replica of a child
    /// lacks the decisions of its parents, and would report their transactions as aborted.
    pub fn find(node_ctx: &Arc<NodeContext>, shard: u64) -> Option<Self> {
        let shard = node_ctx.engine.shards().get(GroupId(shard)).filter(|_| shard != 0)?;
        (shard.is_serving() && shard.watermark().index > 0)
            .then(|| Self { node_ctx: node_ctx.clone(), shard })
    }

    pub fn expiry_clocks(&self) -> Result<ExpiryClocks, Failure> {
        let cause = "does not know the clocks of a majority of its voters, which a TTL needs";
        time::expiry_clocks(&self.node_ctx, &self.shard)
            .ok_or_else(|| failure(Reason::NoQuorum, self.shard.group.0, cause))
    }

    /// Reads the shard on one of `threads`.
    pub async fn read<T: Send + 'static>(
        &self,
        threads: &Slots,
        read: impl FnOnce(&Shard) -> Result<T, ApplyError> + Send + 'static,
    ) -> Result<T, Failure> {
        let shard = self.shard.clone();
        let result = from_disk(&RequestContext::internal(), threads, move || read(&shard)).await?;
        result.map_err(|error| PinnedRows::failure(&self.node_ctx, &self.shard, &error))
    }

    /// Returns the locked rows, if they are few and all in memory. They need no pin, because their
    /// intents keep them from changing.
    fn cached_rows(&self, locks: &LockSet) -> Option<BTreeMap<Bytes, Record>> {
        if !locks.ranges.is_empty() || locks.keys.len() > INLINE_KEYS_MAX {
            return None;
        }
        let mut rows = BTreeMap::new();
        for lock in &locks.keys {
            let key = RowKey::new(RowKind::User, self.shard.span.keyspace(), &lock.key);
            match self.shard.reader.try_get(&key) {
                Lookup::Found(row) => rows.insert(lock.key.clone(), Record::decode(row).ok()?),
                Lookup::Absent => continue,
                Lookup::Tree => return None,
            };
        }
        Some(rows)
    }
}

impl Replica for LocalReplica {
    fn ownership(&self) -> Ownership {
        let Shard { group, epoch, span, .. } = &*self.shard;
        Ownership { shard: group.0, shard_epoch: *epoch, span: span.clone() }
    }

    fn watermark(&self) -> Watermark {
        self.shard.watermark()
    }

    fn leader_term(&self) -> Option<u64> {
        let leadership = self.shard.leadership();
        leadership.is_leader.then_some(leadership.term.0)
    }

    fn ceiling(&self) -> LogTime {
        time::ceiling(&self.node_ctx)
    }

    fn deadline_clock_ms(&self) -> Result<u64, Failure> {
        Ok(self.expiry_clocks()?.ttl_from_ms)
    }

    fn propose(
        &self,
        mut command: Command,
        after: LogTime,
    ) -> BoxFuture<'static, Result<Applied, Failure>> {
        if is_held(&command) {
            return propose_when_released(self.clone(), command, after).boxed();
        }
        let ack = match &command.action {
            Some(Action::Prepare(prepare)) => {
                if let Some(lock) = prepare.locks.as_ref().and_then(|locks| locks.keys.first()) {
                    self.shard.stats.accesses.record(&lock.key);
                }
                AckPolicy::Barrier
            }
            Some(Action::Tick(tick)) if tick.mode.is_some() => AckPolicy::Barrier,
            _ => AckPolicy::Quorum,
        };
        let shard = self.shard.group.0;
        let version = self.node_ctx.map.get().map_or(0, |map| map.cluster_version());
        command::upgrade_to(&mut command, version);
        let payload = command::encode(&mut command, shard, self.shard.epoch);
        // A Decide must not share the outcome of another attempt of its session.
        let proposal = LocalProposal { payload, write: None, ack, after };
        let outcome = propose_exempt(&self.node_ctx, &self.shard, proposal);
        outcome.map(move |outcome| interpret(shard, outcome)).boxed()
    }

    fn read_locked(
        &self,
        locks: Arc<LockSet>,
    ) -> BoxFuture<'_, Result<Result<Vec<ScanRow>, ProgramRefusal>, Failure>> {
        Box::pin(async move {
            if let Some(mut rows) = self.cached_rows(&locks) {
                let Ok(rows) = read_locked(&locks, &mut rows);
                return Ok(rows);
            }
            let NodeContext { read_threads, scan_threads, .. } = &*self.node_ctx;
            let threads = if locks.ranges.is_empty() { read_threads } else { scan_threads };
            self.read(threads, move |shard| read_locked(&locks, &mut PinnedRows::of(shard))).await
        })
    }
}

fn is_held(command: &Command) -> bool {
    match command.action {
        Some(Action::Decide(_)) => quorate_bugs::is_held("Decide"),
        Some(Action::Resolve(_)) => quorate_bugs::is_held("Resolve"),
        _ => false,
    }
}

async fn propose_when_released(
    replica: LocalReplica,
    command: Command,
    after: LogTime,
) -> Result<Applied, Failure> {
    while is_held(&command) {
        tokio::time::sleep(HOLD_INTERVAL).await;
    }
    replica.propose(command, after).await
}

fn interpret(shard: u64, outcome: ProposalOutcome) -> Result<Applied, Failure> {
    let (reason, cause) = match outcome {
        ProposalOutcome::Applied { at, log_time, answer: response, .. } => {
            let (index, term) = (at.index.0, at.term.0);
            return Ok(Applied { index, term, log_time: LogTime(log_time), response });
        }
        ProposalOutcome::Rejected(ProposalRejection::Full) => {
            (Reason::Overloaded, "has too many uncommitted entries; retry later")
        }
        ProposalOutcome::Rejected(ProposalRejection::TooLarge) => {
            (Reason::TooLarge, "cannot fit its part of the transaction in one log entry")
        }
        ProposalOutcome::Rejected(_) | ProposalOutcome::Lost => {
            (Reason::NoLeader, "has changed its leader")
        }
        ProposalOutcome::Unknown | ProposalOutcome::Synced { .. } => {
            (Reason::OutcomeUnknown, "lost its leader before it could report the outcome")
        }
    };
    Err(failure(reason, shard, cause))
}

/// Creates a failure whose message has the shard as its subject.
pub(crate) fn failure(reason: Reason, shard: u64, predicate: &str) -> Failure {
    Failure { shard, ..Failure::of(reason, format!("shard {shard} {predicate}")) }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::Outcome;

    use super::*;

    #[test]
    fn only_a_proposal_that_can_never_apply_is_a_definite_failure() {
        let outcome = |outcome| interpret(1, outcome).unwrap_err().outcome();
        assert_eq!(outcome(ProposalOutcome::Unknown), Outcome::Unknown);
        assert_eq!(outcome(ProposalOutcome::Lost), Outcome::NotApplied);
        assert_eq!(
            outcome(ProposalOutcome::Rejected(ProposalRejection::Full)),
            Outcome::NotApplied
        );
    }
}
