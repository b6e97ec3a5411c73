//! The node as the commit protocol sees it.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    GetOutcomeRequest, GetOutcomeResponse, PrepareShardRequest, PrepareShardResponse,
    ResolveShardRequest, ResolveShardResponse,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::jobs::Job;
use quorate_router::led::LedShard;
use quorate_router::metrics::ShedReason;
use quorate_router::node_context::NodeContext;
use quorate_state_machine::Map;
use quorate_txn::{Environment, Event, Protocol, Replica};
use tokio::time::Instant;

use crate::metrics::DataMetrics;
use crate::peers;
use crate::replica::{LocalReplica, wait_for_room};

/// The commit protocol of a running node. It must not be used before the node has a map.
pub(crate) struct DataContext {
    pub node_ctx: Arc<NodeContext>,
    pub metrics: Arc<DataMetrics>,
    pub protocol: Protocol,
}

impl DataContext {
    pub fn new(node_ctx: Arc<NodeContext>, metrics: Arc<DataMetrics>) -> Arc<Self> {
        Arc::new_cyclic(|ctx| {
            let environment = Arc::new(NodeEnvironment {
                node_ctx: node_ctx.clone(),
                metrics: metrics.clone(),
                ctx: ctx.clone(),
            });
            let protocol = Protocol::new(environment, node_ctx.waits.clone());
            Self { node_ctx, metrics, protocol }
        })
    }

    pub fn leads(&self, shard: GroupId) -> bool {
        let shard = self.node_ctx.engine.shards().get(shard);
        shard.is_some_and(|shard| shard.leadership().is_leader)
    }

    /// Prepares a local shard, if memory and disk have room.
    pub async fn prepare(&self, request: PrepareShardRequest) -> PrepareShardResponse {
        let shard = GroupId(request.shard);
        if !self.leads(shard) {
            return self.protocol.prepare_shard(request).await;
        }
        match wait_for_room(&self.node_ctx, &request).await {
            Ok(_room) => self.protocol.prepare_shard(request).await,
            Err(failure) => PrepareShardResponse {
                result: Some(Vote::Failure(Failure { shard: shard.0, ..failure })),
            },
        }
    }
}

struct NodeEnvironment {
    node_ctx: Arc<NodeContext>,
    metrics: Arc<DataMetrics>,
    /// Weak, because the context's protocol owns this environment.
    ctx: Weak<DataContext>,
}

impl NodeEnvironment {
    /// Returns the context if a call to the leader of `shard` needs no RPC.
    fn local_leader(&self, shard: GroupId) -> Option<Arc<DataContext>> {
        self.ctx.upgrade().filter(|ctx| ctx.leads(shard))
    }
}

impl Environment for NodeEnvironment {
    fn map(&self) -> Arc<Map> {
        self.node_ctx.map.get().expect("the protocol runs only once the node has a map")
    }

    fn current_map(&self) -> BoxFuture<'_, Result<Arc<Map>, Failure>> {
        Box::pin(async {
            if !self.node_ctx.map_sync.sync(&self.node_ctx, Instant::now()).await {
                let message = "the meta group did not confirm the cluster map";
                return Err(Failure::of(Reason::NoLeader, message));
            }
            self.node_ctx.map()
        })
    }

    fn replica(&self, shard: GroupId) -> Option<Arc<dyn Replica>> {
        Some(Arc::new(LocalReplica::find(&self.node_ctx, shard)?))
    }

    fn prepare_shard(
        &self,
        request: PrepareShardRequest,
    ) -> BoxFuture<'_, Result<PrepareShardResponse, Failure>> {
        match self.local_leader(GroupId(request.shard)) {
            Some(ctx) => Box::pin(async move { Ok(ctx.prepare(request).await) }),
            None => Box::pin(peers::call(&self.node_ctx, GroupId(request.shard), request)),
        }
    }

    fn resolve_shard(
        &self,
        request: ResolveShardRequest,
    ) -> BoxFuture<'_, Result<ResolveShardResponse, Failure>> {
        match self.local_leader(GroupId(request.shard)) {
            Some(ctx) => Box::pin(async move { Ok(ctx.protocol.resolve_shard(request).await) }),
            None => Box::pin(peers::call(&self.node_ctx, GroupId(request.shard), request)),
        }
    }

    fn get_outcome(
        &self,
        request: GetOutcomeRequest,
    ) -> BoxFuture<'_, Result<GetOutcomeResponse, Failure>> {
        match self.local_leader(GroupId(request.shard)) {
            Some(ctx) => Box::pin(async move { Ok(ctx.protocol.get_outcome(request).await) }),
            None => Box::pin(peers::call(&self.node_ctx, GroupId(request.shard), request)),
        }
    }

    fn now_us(&self) -> u64 {
        self.node_ctx.clocks.median_ms(self.node_ctx.clock.moment()).saturating_mul(1_000)
    }

    fn random_id(&self) -> [u8; 16] {
        rand::random()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn report(&self, shard: GroupId, failure: &Failure) {
        if let Some(led) = LedShard::find(&self.node_ctx, shard) {
            led.report(Job::TxnRecovery, failure);
        }
    }

    fn observe(&self, event: Event) {
        match event {
            Event::Begun => crash_point(CrashPoint::TxnBegun),
            Event::ShardPrepared => crash_point(CrashPoint::TxnShardPrepared),
            Event::Prepared => crash_point(CrashPoint::TxnPrepared),
            Event::DecideProposed => crash_point(CrashPoint::TxnDecideProposed),
            Event::Decided => crash_point(CrashPoint::TxnDecided),
            Event::ShardResolved => crash_point(CrashPoint::TxnShardResolved),
            Event::Resolved => crash_point(CrashPoint::TxnResolved),
            Event::Aborting(cause) => {
                self.metrics.aborts(cause).inc();
                crash_point(CrashPoint::TxnAborting);
            }
            Event::OutcomeLearned { .. } => {
                self.metrics.counts.txn_recoveries.inc();
                crash_point(CrashPoint::TxnOutcomeLearned);
            }
            Event::Shed => {
                self.node_ctx.metrics.shed.record(ShedReason::Contention);
            }
            Event::AfterIgnored => {
                self.node_ctx.metrics.calls.after_ignored.inc();
            }
        }
    }
}
