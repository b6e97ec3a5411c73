//! A local replica, as the commit protocol uses it. It may be a follower, or sealed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use quorate_admission::{Budget, WriteRoom};
use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::command::Action;
use quorate_proto::raft::v1::{Command, LockSet, PrepareShardRequest, ProgramRefusal};
use quorate_proto::v1::{Failure, Reason, ScanRow};
use quorate_proto::version::STEPS_LEVEL;
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::led::{self, failure};
use quorate_router::node_context::NodeContext;
use quorate_router::read::{from_disk, read_failure};
use quorate_router::{overdue, time};
use quorate_state_machine::program::read_locked;
use quorate_state_machine::{
    ApplyError, LogTime, Ownership, Record, UserRows, Watermark, cached_record, command,
};
use quorate_storage::{RowKey, RowKind};
use quorate_txn::{Applied, Replica};
use tokio::time::Instant;

/// The number of keys up to which a Prepare reads cached rows without changing threads.
const INLINE_KEYS_MAX: usize = 64;

/// How long a Prepare waits for memory. Its transaction holds keys in other shards meanwhile, so it
/// soon gives them up, and the coordinator tries again until its deadline.
const ROOM_WAIT: Duration = Duration::from_secs(1);

/// How often a command that a test holds back checks for its release.
pub(crate) const HOLD_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(crate) struct LocalReplica {
    pub node_ctx: Arc<NodeContext>,
    pub shard: Arc<ReplicaHandle>,
}

impl LocalReplica {
    /// Returns the replica of a shard, if its rows can be trusted. An empty replica of a child
    /// lacks the decisions of its parents, and would report their transactions as aborted.
    pub fn find(node_ctx: &Arc<NodeContext>, shard: GroupId) -> Option<Self> {
        let shard = node_ctx.engine.shards().get(shard).filter(|_| shard != GroupId::META)?;
        (shard.is_serving() && shard.watermark().index > 0)
            .then(|| Self { node_ctx: node_ctx.clone(), shard })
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
            let record = cached_record(&self.shard.reader, &key)?;
            rows.extend(record.map(|record| (lock.key.clone(), record)));
        }
        Some(rows)
    }
}

impl Replica for LocalReplica {
    fn ownership(&self) -> Ownership {
        let ReplicaHandle { group, epoch, span, .. } = &*self.shard;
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
        let cause = "does not know the clocks of a majority of its voters, which a TTL needs";
        let clocks = time::expiry_clocks(&self.node_ctx, &self.shard);
        Ok(clocks.ok_or_else(|| failure(Reason::NoQuorum, self.shard.group, cause))?.ttl_from_ms)
    }

    fn shares_entries(&self) -> bool {
        // A test that holds back Resolves lets Prepares pass.
        self.node_ctx.map.get().is_some_and(|map| map.cluster_version() >= STEPS_LEVEL)
            && !quorate_bugs::is_held("Resolve")
    }

    fn wait_for_room<'a>(
        &'a self,
        request: &'a PrepareShardRequest,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { wait_for_room(&self.node_ctx, request).await.map(drop) })
    }

    fn propose(
        &self,
        command: Command,
        after: LogTime,
    ) -> BoxFuture<'static, Result<Applied, Failure>> {
        if is_held(&command) {
            return propose_when_released(self.clone(), command, after).boxed();
        }
        let prepares = command.action.iter().flat_map(command::prepares);
        for lock in prepares.filter_map(|prepare| prepare.locks.as_ref()?.keys.first()) {
            self.shard.stats.accesses.record(&lock.key);
        }
        led::propose(&self.node_ctx, &self.shard, command, after).boxed()
    }

    fn find_overdue(&self, locks: Arc<LockSet>) -> BoxFuture<'_, Result<Vec<Bytes>, Failure>> {
        Box::pin(async move {
            if !overdue::is_possible(&self.node_ctx, &self.shard) {
                return Ok(Vec::new());
            }
            let context = RequestContext::internal();
            overdue::find(&self.node_ctx, &context, &self.shard, &locks).await
        })
    }

    fn expire(&self, keys: &[Bytes]) {
        overdue::expire(&self.node_ctx, &self.shard, keys);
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
            let read = move |shard: &ReplicaHandle| {
                let (pin, keyspace) = (shard.reader.pin_internal(), shard.span.keyspace());
                read_locked(&locks, &mut UserRows::new(pin, keyspace))
            };
            read_shard(&self.node_ctx, &self.shard, threads, read).await
        })
    }
}

/// This is the participant's last chance to refuse. Quotas cover a whole keyspace, so the store has
/// checked them at the anchor.
pub(crate) async fn wait_for_room<'a>(
    node_ctx: &'a NodeContext,
    request: &PrepareShardRequest,
) -> Result<WriteRoom<'a>, Failure> {
    let (shard, bytes) = (GroupId(request.shard), request.encoded_len() as u64);
    node_ctx.check_disks(shard, !request.stores_values)?;
    node_ctx.wait_for_room(shard, bytes, Instant::now() + ROOM_WAIT).await
}

fn is_held(command: &Command) -> bool {
    match command.action {
        Some(Action::Decide(_) | Action::PrepareAndDecide(_)) => quorate_bugs::is_held("Decide"),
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

/// Reads a shard on one of `threads`.
pub(crate) async fn read_shard<T: Send + 'static>(
    node_ctx: &NodeContext,
    shard: &Arc<ReplicaHandle>,
    threads: &Budget,
    read: impl FnOnce(&ReplicaHandle) -> Result<T, ApplyError> + Send + 'static,
) -> Result<T, Failure> {
    let owned = shard.clone();
    let result = from_disk(&RequestContext::internal(), threads, move || read(&owned)).await?;
    result.map_err(|error| read_failure(node_ctx, shard, &error))
}
