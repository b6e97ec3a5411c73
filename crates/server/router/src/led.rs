//! A shard that this node leads.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_multiraft::{AckPolicy, ReplicaHandle};
use quorate_proto::raft::v1::Command;
use quorate_proto::raft::v1::command::Action;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, Term};
use quorate_state_machine::{ApplyError, LogTime, Watermark, command};
use quorate_storage::ScanPin;
use quorate_txn::Applied;
use tokio::time::{Instant, timeout_at};

use crate::context::RequestContext;
use crate::jobs::Job;
use crate::node_context::NodeContext;
use crate::proposal::{LocalProposal, propose_exempt};
use crate::read::{self, Consistency, ReadRoute, from_disk};
use crate::response_holds::ShardHolds;
use crate::routing::no_leader;
use crate::time::{self, ExpiryClocks};

/// A local replica during one term as leader.
#[derive(Clone)]
pub struct LedShard {
    /// The node.
    pub node_ctx: Arc<NodeContext>,
    /// The replica.
    pub shard: Arc<ReplicaHandle>,
    /// The term in which it leads.
    pub term: Term,
}

impl LedShard {
    /// Returns the replica, if it leads a shard that has user keys and can still change them.
    #[must_use]
    pub fn find(node_ctx: &Arc<NodeContext>, group: GroupId) -> Option<Self> {
        let (shard, term) = leading(node_ctx, group)?;
        Some(Self { node_ctx: node_ctx.clone(), shard, term })
    }

    /// Identifies the leadership.
    #[must_use]
    pub fn id(&self) -> (GroupId, Term) {
        (self.shard.group, self.term)
    }

    /// Whether the leadership lasts.
    #[must_use]
    pub fn is_led(&self) -> bool {
        // The handle of a removed replica keeps its last leadership, so it is looked up again.
        leading(&self.node_ctx, self.shard.group).is_some_and(|(_, term)| term == self.term)
    }

    /// Fails with NO_LEADER if the leadership has ended.
    pub fn check_led(&self) -> Result<(), Failure> {
        if self.is_led() { Ok(()) } else { Err(self.deposed()) }
    }

    /// The failure of a call that had no effect, because the leadership has ended.
    #[must_use]
    pub fn deposed(&self) -> Failure {
        no_leader(&self.shard, "its leader has just changed")
    }

    /// Returns what responses in progress need from the change history.
    #[must_use]
    pub fn response_holds(&self) -> Arc<ShardHolds> {
        let lasts = |group, term| leading(&self.node_ctx, group).is_some_and(|(_, it)| it == term);
        self.node_ctx.response_holds.of(self.id(), lasts)
    }

    /// The id of the shard's keyspace.
    #[must_use]
    pub fn keyspace(&self) -> u32 {
        self.shard.span.keyspace()
    }

    /// The clocks that set and fire deadlines. Fails with NO_LEADER if too few are known.
    pub fn clocks(&self) -> Result<ExpiryClocks, Failure> {
        let cause =
            "a deadline needs the clocks of a majority of its voters, and too few are known";
        time::expiry_clocks(&self.node_ctx, &self.shard)
            .ok_or_else(|| no_leader(&self.shard, cause))
    }

    /// Confirms the leadership with a quorum, so that later reads are linearizable.
    pub fn confirm<'a>(
        &'a self,
        context: &'a RequestContext,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            match read::ready(&self.node_ctx, context, &self.shard, &Consistency::Linearizable)
                .await?
            {
                ReadRoute::Local(_) => self.check_led(),
                ReadRoute::Forward | ReadRoute::Reroute => Err(self.deposed()),
            }
        })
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
        result.map_err(|error| read::read_failure(&self.node_ctx, &self.shard, &error))
    }

    /// Queues a command with [`propose`].
    pub fn propose(
        &self,
        command: Command,
        after: LogTime,
    ) -> impl Future<Output = Result<Applied, Failure>> + Send + use<> {
        propose(&self.node_ctx, &self.shard, command, after)
    }

    /// Proposes a command, and waits until `deadline` for it to be applied.
    ///
    /// # Errors
    /// The failure's outcome says whether the command may still be applied.
    pub fn commit(
        &self,
        command: Command,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Applied, Failure>> {
        Box::pin(async move {
            let applied = timeout_at(deadline, self.propose(command, LogTime(0))).await;
            let shard = self.shard.group.0;
            applied.map_err(|_| {
                failure(Reason::OutcomeUnknown, GroupId(shard), "did not commit in time")
            })?
        })
    }

    /// Waits until the watermark `is_reached`, or the shard has a seal or a later term. Returns
    /// `false` at the deadline.
    pub async fn wait_for(
        &self,
        deadline: Instant,
        is_reached: impl Fn(&Watermark) -> bool,
    ) -> bool {
        let mut watermark = self.shard.watch_watermark();
        let is_over = |now: &Watermark| now.sealed || now.term > self.term.0 || is_reached(now);
        timeout_at(deadline, watermark.wait_for(is_over)).await.is_ok()
    }

    /// Logs and counts the failure of a job, unless the next leader has taken it over.
    pub fn report(&self, job: Job, failure: &Failure) {
        if self.is_led() {
            self.node_ctx.metrics.jobs.report(job, self.shard.group, failure);
        }
    }
}

fn leading(node_ctx: &NodeContext, group: GroupId) -> Option<(Arc<ReplicaHandle>, Term)> {
    let shard = node_ctx.engine.shards().get(group).filter(|_| group != GroupId::META)?;
    let leadership = shard.leadership();
    let is_led = leadership.is_leader && shard.is_serving() && shard.seal().is_none();
    is_led.then_some((shard, leadership.term))
}

/// Queues one of the node's own commands at once, regardless of admission, quotas and the disk
/// reserve. Its entry is stamped above `after`. The future has no deadline, and dropping it cancels
/// nothing.
pub fn propose(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    mut command: Command,
    after: LogTime,
) -> impl Future<Output = Result<Applied, Failure>> + Send + use<> {
    let ack = match &command.action {
        Some(Action::Prepare(_) | Action::Steps(_)) => AckPolicy::Barrier,
        Some(Action::Tick(tick)) if tick.mode.is_some() => AckPolicy::Barrier,
        _ => AckPolicy::Quorum,
    };
    let id = shard.group.0;
    command::upgrade_to(&mut command, node_ctx.map.get().map_or(0, |map| map.cluster_version()));
    let payload = command::encode(&mut command, id, shard.epoch);
    // A Decide must not share the outcome of another attempt of its session.
    let proposal = LocalProposal { payload, write: None, ack, after };
    propose_exempt(&node_ctx.engine, shard.group, proposal)
}

/// Creates a failure whose message has the shard as its subject.
#[must_use]
pub fn failure(reason: Reason, GroupId(shard): GroupId, predicate: &str) -> Failure {
    Failure { shard, ..Failure::of(reason, format!("shard {shard} {predicate}")) }
}

/// The time with which this node looks for deadlines that are due. To act on one, it also needs
/// [`LedShard::clocks`].
#[must_use]
pub fn clock_ms(node_ctx: &NodeContext) -> u64 {
    let (now, node) = (node_ctx.clock.moment(), node_ctx.node);
    node_ctx.clocks.for_expiry(now, node, &[node]).map_or(now.wall_ms, |clocks| clocks.fire_ms)
}
