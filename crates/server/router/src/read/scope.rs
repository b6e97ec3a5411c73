//! The keys of a read, and its wait for the transactions that may write them.
//!
//! A client learns of a commit before all shards have applied its writes, so a read must not pass
//! an exclusive intent. It can ignore intents that appear after it has reached its level: it is
//! ordered before those transactions, and so cannot be starved. A scan also checks its pin.

use bytes::Bytes;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::{LockSet, RangeLock};
use quorate_proto::v1::Failure;
use quorate_state_machine::{Conflict, LogTime, Watermark};
use quorate_storage::ScanRange;
use quorate_txn::{WaitKind, key_locks};
use tokio::time::Instant;

use super::consistency::Consistency;
use crate::context::RequestContext;
use crate::intents::{WaitEnd, key_locked, wait_deadline, wait_for_holder};
use crate::node_context::NodeContext;

/// What a request reads in one shard.
#[derive(Clone, Copy)]
pub(crate) enum ReadScope<'a> {
    /// Nothing that an intent can cover, or the caller handles intents itself.
    Unchecked,
    Key(&'a Bytes),
    Keys(&'a KeySelection<'a>),
    Range(&'a ScanRange),
}

/// One shard's part of a MultiGet.
pub(crate) struct KeySelection<'a> {
    pub keys: &'a [Bytes],
    /// The indexes of the shard's keys in `keys`.
    pub positions: &'a [u32],
}

impl ReadScope<'_> {
    /// The exclusive intents in the scope.
    pub(crate) fn conflicts(self, watermark: &Watermark) -> Vec<Conflict> {
        match self {
            Self::Unchecked => Vec::new(),
            Self::Key(key) => watermark.read_conflict(key).into_iter().collect(),
            Self::Keys(KeySelection { keys, positions }) => {
                let keys = positions.iter().map(|at| &keys[*at as usize]);
                keys.filter_map(|key| watermark.read_conflict(key)).collect()
            }
            Self::Range(ScanRange { start, end: Some(end), .. }) if start >= end => Vec::new(),
            Self::Range(ScanRange { start, end, .. }) => {
                watermark.scan_conflicts(start, end.as_deref().unwrap_or_default())
            }
        }
    }

    /// An exclusive intent in the scope whose transaction may commit at or before `time`.
    pub(super) fn conflict_at(self, watermark: &Watermark, time: LogTime) -> Option<Conflict> {
        self.conflicts(watermark).into_iter().find(|it| it.holder.prepared_at() < time)
    }

    /// Waits until the exclusive intents now in the scope are resolved, or the shard is sealed.
    /// Returns `false` if the read should be forwarded instead.
    pub(super) async fn wait_for_intents(
        self,
        node_ctx: &NodeContext,
        context: &RequestContext,
        shard: &ReplicaHandle,
        level: &Consistency,
    ) -> Result<bool, Failure> {
        let conflicts = self.conflicts(&shard.watermark());
        if conflicts.is_empty() {
            return Ok(true);
        }
        node_ctx.metrics.calls.intent_waits.inc();
        let _parked = context.park();
        let _ticket = node_ctx.waits.enter(shard.group, WaitKind::Read, self.locks(&conflicts));
        // These levels need no contact with the leader, so this follower may just be lagging.
        let may_forward = matches!(level, Consistency::Session(_) | Consistency::Bounded(_))
            && context.hops == 0
            && shard.leadership().leader.is_some_and(|leader| leader != node_ctx.node);
        let until = match may_forward {
            true => Instant::now() + context.remaining() / 2,
            false => wait_deadline(context),
        };
        for conflict in &conflicts {
            match wait_for_holder(shard, conflict, until, |now| !now.is_outside_group()).await {
                WaitEnd::Released => {}
                WaitEnd::TimedOut if !may_forward => return Err(key_locked(shard, conflict)),
                WaitEnd::TimedOut | WaitEnd::RoleChanged => return Ok(false),
            }
        }
        context.record_stage("unlocked");
        Ok(true)
    }

    /// What the read is listed as waiting for.
    pub(crate) fn locks(self, conflicts: &[Conflict]) -> LockSet {
        let Self::Range(range) = self else {
            return key_locks(conflicts.iter().map(|conflict| (conflict.key.clone(), false)));
        };
        let (start, end) = (range.start.clone(), range.end.clone().unwrap_or_default());
        LockSet { keys: Vec::new(), ranges: vec![RangeLock { start, end, ..Default::default() }] }
    }
}
