//! A shard that this node leads.

use std::sync::Arc;

use quorate_multiraft::{ProposalOutcome, ProposalRejection, Shard};
use quorate_proto::raft::v1::LeaseChange;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, Term};
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_router::read::{self, Consistency, ReadRoute, from_disk};
use quorate_router::routing::no_leader;
use quorate_router::time::{self, ExpiryClocks};
use quorate_router::txn::PinnedRows;
use quorate_router::write::{LocalProposal, propose_exempt, rejected};
use quorate_state_machine::leases::LeaseResponse;
use quorate_state_machine::{ApplyError, CommandResponse, Watermark, command};
use quorate_storage::ScanPin;
use quorate_txn::{WaitKind, key_locks};
use tokio::time::timeout_at;

/// The most leases that one entry ends or cleans up.
pub(crate) const ENTRY_LEASES_MAX: usize = 4_096;

/// A local replica during one term as leader.
#[derive(Clone)]
pub(crate) struct LedShard {
    pub node_ctx: Arc<NodeContext>,
    pub shard: Arc<Shard>,
    pub term: Term,
}

impl LedShard {
    /// Returns the replica, if it leads a shard that has user keys and can still change them.
    pub fn find(node_ctx: &Arc<NodeContext>, group: GroupId) -> Option<Self> {
        let shard = node_ctx.engine.shards().get(group).filter(|_| group != GroupId(0))?;
        let leadership = shard.leadership();
        (leadership.is_leader && shard.is_serving() && shard.seal().is_none()).then(|| Self {
            node_ctx: node_ctx.clone(),
            shard,
            term: leadership.term,
        })
    }

    /// Identifies the leadership.
    pub fn id(&self) -> (GroupId, Term) {
        (self.shard.group, self.term)
    }

    pub fn is_led(&self) -> bool {
        Self::find(&self.node_ctx, self.shard.group).is_some_and(|now| now.term == self.term)
    }

    pub fn check_led(&self) -> Result<(), Failure> {
        if self.is_led() { Ok(()) } else { Err(self.deposed()) }
    }

    fn deposed(&self) -> Failure {
        no_leader(&self.shard, "its leader has just changed")
    }

    pub fn keyspace(&self) -> u32 {
        self.shard.span.keyspace()
    }

    /// The clocks that set and fire deadlines.
    pub fn clocks(&self) -> Result<ExpiryClocks, Failure> {
        let cause = "a lease needs the clocks of a majority of its voters, and too few are known";
        time::expiry_clocks(&self.node_ctx, &self.shard)
            .ok_or_else(|| no_leader(&self.shard, cause))
    }

    /// Confirms the leadership with a quorum, so that later reads are linearizable.
    pub async fn confirm(&self, context: &RequestContext) -> Result<(), Failure> {
        match read::ready(&self.node_ctx, context, &self.shard, &Consistency::Linearizable).await? {
            ReadRoute::Local(_) => self.check_led(),
            ReadRoute::Forward | ReadRoute::Reroute => Err(self.deposed()),
        }
    }

    /// Reads the applied rows, given a pin and the keyspace id. It uses a thread of point reads, so
    /// that clients' scans cannot delay expiry; `read` must therefore be short.
    pub async fn read<T: Send + 'static>(
        &self,
        context: &RequestContext,
        read: impl FnOnce(&ScanPin, u32) -> Result<T, ApplyError> + Send + 'static,
    ) -> Result<T, Failure> {
        let (reader, keyspace) = (self.shard.reader.clone(), self.keyspace());
        let pinned = move || read(&reader.pin_internal(), keyspace);
        let result = from_disk(context, &self.node_ctx.read_threads, pinned).await?;
        result.map_err(|error| PinnedRows::failure(&self.node_ctx, &self.shard, &error))
    }

    /// Logs a change, regardless of admission and the disk reserve. After a failure it may still be
    /// applied.
    pub async fn change(
        &self,
        context: &RequestContext,
        change: LeaseChange,
        clock_ms: u64,
    ) -> Result<Box<LeaseResponse>, Failure> {
        let Self { node_ctx, shard, .. } = self;
        let mut command = command::lease(change, clock_ms);
        command::upgrade_to(&mut command, node_ctx.map()?.cluster_version());
        let payload = command::encode(&mut command, shard.group.0, shard.epoch);
        let outcome = propose_exempt(node_ctx, shard, LocalProposal::new(payload));
        match timeout_at(context.deadline, outcome).await {
            Ok(ProposalOutcome::Applied { answer: CommandResponse::Leases(done), .. }) => Ok(done),
            Ok(ProposalOutcome::Applied { answer, .. }) => Err(rejected(answer, false)),
            Ok(ProposalOutcome::Rejected(ProposalRejection::Full)) => {
                Err(Failure::of(Reason::Overloaded, "the shard has too many uncommitted entries"))
            }
            Ok(_) => Err(self.deposed()),
            Err(_) => Err(no_leader(shard, "it did not commit in time")),
        }
    }

    /// Deletes all of the shard's keys of these leases, which must have ended.
    pub async fn purge(&self, context: &RequestContext, mut ids: Vec<u64>) -> Result<(), Failure> {
        // Without a ticket, the shared intents of fenced writes could keep a lock alive forever.
        let mut _ticket = None;
        while !ids.is_empty() {
            let change = LeaseChange { detach: ids, ..LeaseChange::default() };
            let LeaseResponse { unfinished, locked, deleted_keys, .. } =
                *self.change(context, change, 0).await?;
            ids = unfinished;
            if locked.is_empty() {
                continue;
            }
            let locks = key_locks(locked.iter().map(|key| (key.clone(), true)));
            _ticket = Some(self.node_ctx.waits.enter(self.shard.group.0, WaitKind::Expiry, locks));
            if deleted_keys == 0 {
                self.wait_for(context, |now| locked.iter().any(|key| !now.is_locked(key))).await?;
            }
        }
        Ok(())
    }

    /// Waits until the shard's intents satisfy `is_free`.
    pub async fn wait_for(
        &self,
        context: &RequestContext,
        is_free: impl Fn(&Watermark) -> bool,
    ) -> Result<(), Failure> {
        let mut watermark = self.shard.watch_watermark();
        let freed = watermark.wait_for(|now| now.sealed || now.term > self.term.0 || is_free(now));
        if timeout_at(context.deadline, freed).await.is_err() {
            let message = "a prepared transaction locks a key of the lease; see `kvctl txns`";
            return Err(Failure::of(Reason::KeyLocked, message));
        }
        self.check_led()
    }
}

/// The time with which this node compares deadlines. To end a lease, it also needs
/// [`LedShard::clocks`].
pub(crate) fn clock_ms(node_ctx: &NodeContext) -> u64 {
    let (now, node) = (node_ctx.clock.moment(), node_ctx.node);
    node_ctx.clocks.for_expiry(now, node, &[node]).map_or(now.wall_ms, |clocks| clocks.fire_ms)
}
