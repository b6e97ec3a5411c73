//! The entry points of the protocol.

use std::sync::Arc;

use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    GetOutcomeRequest, GetOutcomeResponse, PrepareShardRequest, PrepareShardResponse,
    ReleaseBarrierRequest, ReleaseBarrierResponse, ResolveShardRequest, ResolveShardResponse,
};
use quorate_proto::v1::Failure;
use quorate_raft::GroupId;

use crate::coordinator::{self, Committed, Transaction};
use crate::environment::Environment;
use crate::node::Node;
use crate::wait_queue::WaitQueues;
use crate::{barrier, participant, proposer, recovery};

/// The commit protocol on one node. All of its futures may be dropped at any time.
#[derive(Clone)]
pub struct Protocol(Arc<Node>);

impl Protocol {
    /// Creates the protocol. A node must have only one, because it alone knows which of the node's
    /// attempts are still running.
    #[must_use]
    pub fn new(env: Arc<dyn Environment>, waits: Arc<WaitQueues>) -> Self {
        Self(Arc::new(Node::new(env, waits)))
    }

    /// Coordinates a transaction whose anchor is in a shard that this node leads. If it has to
    /// queue behind conflicting ones, it holds the result of `while_queued` for that time.
    ///
    /// # Errors
    /// The failure's outcome says whether this request may have been applied. After NO_LEADER and
    /// WRONG_SHARD, which always concern the anchor's shard, route the request again.
    pub async fn commit<G>(
        &self,
        transaction: Transaction,
        while_queued: impl FnOnce() -> G,
    ) -> Result<Committed, Failure> {
        coordinator::commit(&self.0, transaction, while_queued).await
    }

    /// Handles `Data.PrepareShard`.
    pub async fn prepare_shard(&self, request: PrepareShardRequest) -> PrepareShardResponse {
        let vote = participant::prepare(&self.0, request).await.unwrap_or_else(Vote::Failure);
        PrepareShardResponse { result: Some(vote) }
    }

    /// Handles `Data.ResolveShard`.
    pub async fn resolve_shard(&self, request: ResolveShardRequest) -> ResolveShardResponse {
        let resolutions = request.resolve.unwrap_or_default().resolutions;
        let result = proposer::resolve(&self.0, GroupId(request.shard), resolutions).await;
        ResolveShardResponse { failure: result.err() }
    }

    /// Handles `Data.ReleaseBarrier`.
    pub async fn release_barrier(&self, request: ReleaseBarrierRequest) -> ReleaseBarrierResponse {
        ReleaseBarrierResponse { failure: barrier::release(&self.0, request).await.err() }
    }

    /// Handles `Data.GetOutcome`.
    pub async fn get_outcome(&self, request: GetOutcomeRequest) -> GetOutcomeResponse {
        let outcome = |attempt| recovery::outcome(&self.0, GroupId(request.shard), &attempt);
        GetOutcomeResponse { resolution: request.attempt.and_then(outcome) }
    }

    /// Ensures that a shard's old intents are recovered and its decisions delivered, if this node
    /// leads it. Call it whenever its intents, decisions or leadership have changed.
    pub fn sweep(&self, shard: GroupId) {
        recovery::sweep(&self.0, shard);
    }
}
