//! Sends the steps of commits and imports to other nodes. The caller times and repeats them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_proto::v1::Failure;
use quorate_raft::NodeId;
use quorate_router::context::RequestContext;
use quorate_router::forward::Forward;
use quorate_router::leader::{Candidate, call_leader};
use quorate_router::node_context::NodeContext;
use quorate_router::routing::send_to;
use tokio::sync::Semaphore;

pub(crate) struct Peers {
    node_ctx: Arc<NodeContext>,
    /// Keeps waiting Prepares from taking all streams to a node, which the Resolves that they wait
    /// for need too.
    waiting_calls: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl Peers {
    pub fn new(node_ctx: Arc<NodeContext>) -> Self {
        Self { node_ctx, waiting_calls: Mutex::default() }
    }

    /// Sends a request once to the leader of `shard`.
    pub async fn call<R: Forward>(&self, shard: u64, request: R) -> Result<R::Response, Failure> {
        self.send(shard, request, false).await
    }

    /// Like [`Self::call`], for a request that may wait for other transactions.
    pub async fn call_waiting<R: Forward>(
        &self,
        shard: u64,
        request: R,
    ) -> Result<R::Response, Failure> {
        self.send(shard, request, true).await
    }

    async fn send<R: Forward>(
        &self,
        shard: u64,
        request: R,
        may_wait: bool,
    ) -> Result<R::Response, Failure> {
        let request = &request;
        let send = |Candidate { node, .. }| async move {
            let _permit = match may_wait {
                true => self.waiting_limit(node).acquire_owned().await.ok(),
                false => None,
            };
            send_to(&self.node_ctx, &RequestContext::untimed(), node, request).await
        };
        call_leader(&self.node_ctx, shard, R::ON_LOSS, send).await.into_result()
    }

    fn waiting_limit(&self, node: NodeId) -> Arc<Semaphore> {
        let permits = (self.node_ctx.config.max_calls_per_connection as usize * 3 / 4).max(1);
        let mut limits = self.waiting_calls.lock();
        limits.entry(node).or_insert_with(|| Arc::new(Semaphore::new(permits))).clone()
    }
}
