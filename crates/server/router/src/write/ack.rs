//! Acknowledgement levels: which one a write gets, and the wait for it on the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_multiraft::{AckPolicy, ReplicaHandle};
use quorate_proto::method::Method;
use quorate_proto::v1::{AckLevel, Failure, KeyspaceSettings, NodePhase, Reason};
use quorate_state_machine::{CommandResponse, LogTime};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::proposal::{Proposed, propose_behind};
use super::{ValidatedWrite, is_replay};
use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::proposal::{LocalProposal, voter_unavailable};

/// The wait for all voters ends up to this long before the deadline, so that a distant client still
/// learns that its write was applied.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// A write on the node that leads its shard.
pub(super) struct LocalWrite<'a> {
    pub(super) node_ctx: &'a NodeContext,
    pub(super) context: &'a RequestContext,
    pub(super) shard: &'a ReplicaHandle,
    pub(super) command: &'a ValidatedWrite,
    /// The keys to expire first, if they are due.
    pub(super) overdue: &'a [Bytes],
}

impl LocalWrite<'_> {
    /// Proposes the encoded command, and waits for the level that the request and keyspace select.
    pub(super) async fn propose(&self, payload: Bytes, settings: &KeyspaceSettings) -> Proposed {
        // The rare levels are boxed to keep the future of every write small.
        match self.command.ack() {
            _ if self.command.needs_all_voters(settings) => {
                Box::pin(self.propose_to_all(payload)).await
            }
            AckLevel::Leader => Box::pin(self.propose_early(payload, settings)).await,
            _ => self.submit(payload, AckPolicy::Quorum).await,
        }
    }

    fn submit(&self, payload: Bytes, ack: AckPolicy) -> impl Future<Output = Proposed> {
        let Self { node_ctx, context, shard, command, overdue } = *self;
        let (write, after) = (command.write_key(), LogTime(command.options.after));
        let proposal = LocalProposal { payload, write, ack, after };
        propose_behind(node_ctx, context, shard, proposal, overdue)
    }

    async fn propose_early(&self, payload: Bytes, settings: &KeyspaceSettings) -> Proposed {
        let NodeContext { engine, lifecycle, metrics, .. } = self.node_ctx;
        let max_lag = settings.async_lag.and_then(|lag| Duration::try_from(lag).ok());
        // A draining node may exit before it has replicated the write.
        let early = max_lag
            .filter(|lag| {
                !lag.is_zero() && self.is_blind() && lifecycle.phase() == NodePhase::Ready
            })
            // Clients take the index in an early receipt for the revision.
            .filter(|_| self.shard.watermark().history.counter.is_none())
            .and_then(|lag| engine.early_acks().reserve(payload.len(), lag));
        let proposed = self.submit(payload, early.map_or(AckPolicy::Quorum, AckPolicy::Leader));
        Ok(proposed.await?.inspect(|(receipt, _)| {
            match receipt.ack() {
                AckLevel::Leader => metrics.calls.ack_leader.inc(),
                _ => metrics.calls.ack_leader_fallbacks.inc(),
            };
        }))
    }

    /// Whether the result of the write depends on no state.
    fn is_blind(&self) -> bool {
        let (options, operations) = (&self.command.options, self.command.operations());
        matches!(options.method, Method::Put | Method::Delete)
            && options.session.is_none()
            && options.guards.is_none()
            && operations.iter().all(|it| it.condition.is_none() && !it.return_previous)
    }

    async fn propose_to_all(&self, payload: Bytes) -> Proposed {
        let Self { node_ctx, context, shard, command, .. } = *self;
        let proposed = match self.replicate(payload.clone(), false).await {
            // Rejecting the retry of an applied write would hide its outcome.
            Err(failure)
                if failure.reason() == Reason::NoQuorum
                    && is_replay(node_ctx, context, shard, command).await =>
            {
                self.replicate(payload, true).await
            }
            proposed => proposed,
        };
        proposed.inspect_err(|failure| {
            if matches!(failure.reason(), Reason::NoQuorum | Reason::FewerCopies) {
                node_ctx.metrics.calls.ack_all_failures.inc();
            }
        })
    }

    /// Proposes the write and waits for every voter. A replay has a later entry than the original,
    /// so confirming it confirms both.
    async fn replicate(&self, payload: Bytes, is_replay: bool) -> Proposed {
        let Self { node_ctx, context, shard, .. } = *self;
        let draining = shard.members().voters().find(|voter| (node_ctx.is_draining)(voter.node));
        if let Some(voter) = draining.filter(|_| !is_replay) {
            return Err(voter_unavailable(shard.group, voter.node));
        }
        let (confirm, confirmed) = oneshot::channel();
        let proposed = self.submit(payload, AckPolicy::All { confirm, is_replay }).await?;
        let Some((mut receipt, response)) = proposed else { return Ok(None) };
        let applied = match &response {
            CommandResponse::Completed(result) => result.applied,
            CommandResponse::Transaction(txn) => txn.outcome.applied,
            _ => return Ok(Some((receipt, response))),
        };

        let until = context.deadline - RESPONSE_MARGIN.min(context.remaining() / 4);
        match timeout_at(until, confirmed).await {
            Ok(Ok(voters)) => {
                context.record_stage("all voters synced");
                node_ctx.metrics.calls.ack_all.inc();
                receipt.set_ack(AckLevel::All);
                (receipt.copies, receipt.replicas) = (voters, voters);
            }
            // A false condition wrote nothing, so no copy is missing.
            _ if !applied => {}
            Ok(Err(_)) => {
                return Err(fewer_copies(
                    shard,
                    "the leader changed before all voters confirmed it",
                ));
            }
            Err(_) => {
                let node = shard.stats.slowest_voter.load(Ordering::Relaxed);
                return Err(fewer_copies(
                    shard,
                    &format!("node {node} did not confirm it in time"),
                ));
            }
        }
        Ok(Some((receipt, response)))
    }
}

fn fewer_copies(shard: &ReplicaHandle, cause: &str) -> Failure {
    let shard = shard.group.0;
    let message = format!(
        "the write is applied, and durable on a quorum of shard {shard}, but {cause}; a retry in \
         the same session waits again"
    );
    Failure { shard, ..Failure::of(Reason::FewerCopies, message) }
}
