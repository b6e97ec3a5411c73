//! The hooks through which the store reaches two-phase commit and leases, which are built on it.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::{
    CommandSession, LiveLease, PrepareShardRequest, PrepareShardResponse, ResolveShardRequest,
    ResolveShardResponse,
};
use quorate_proto::v1::{
    Failure, ListTransactionsRequest, ListTransactionsResponse, Program, Receipt,
};
use quorate_state_machine::CommandResponse;
use quorate_state_machine::program::Guards;

use crate::context::RequestContext;

/// A transaction that extends beyond its anchor's shard. It has passed all checks of a write.
pub struct CrossShardTxn {
    /// The request's deadline and principal.
    pub context: RequestContext,
    /// The local replica that owns `anchor`. It was the leader a moment ago.
    pub shard: Arc<ReplicaHandle>,
    /// The id of the keyspace.
    pub keyspace: u32,
    /// The key whose shard decides. It differs from the program's anchor if that has no owner.
    pub anchor: Bytes,
    /// The program.
    pub program: Program,
    /// Its fence, and those of its leases that have ended.
    pub guards: Guards,
    /// The exactly-once identity; always `None` if the program only reads.
    pub session: Option<CommandSession>,
    /// The client's lower bound for the commit time; 0 = none.
    pub after: u64,
}

/// The receipt and the response of a Decide.
pub type Decided = (Receipt, CommandResponse);

/// Commits and lists transactions across shards.
pub trait TxnCoordinator: Send + Sync {
    /// Commits a transaction at a quorum. Returns `None` if it was certainly not applied and must
    /// be routed again. The future may be dropped at any time.
    fn commit(&self, txn: CrossShardTxn) -> BoxFuture<'_, Result<Option<Decided>, Failure>>;

    /// Serves another node's Prepare.
    fn prepare(
        &self,
        request: PrepareShardRequest,
    ) -> BoxFuture<'_, Result<PrepareShardResponse, Failure>>;

    /// Serves another node's Resolve.
    fn resolve(
        &self,
        request: ResolveShardRequest,
    ) -> BoxFuture<'_, Result<ResolveShardResponse, Failure>>;

    /// Lists the prepared transactions of the cluster, whatever the caller may read.
    fn list(
        &self,
        context: RequestContext,
        request: ListTransactionsRequest,
    ) -> BoxFuture<'_, Result<ListTransactionsResponse, Failure>>;
}

/// What a write with a lease or a fence needs from other shards.
pub trait GuardServices: Send + Sync {
    /// The coordinator of a write whose lock is in another shard.
    fn coordinator(&self) -> &dyn TxnCoordinator;

    /// Reads leases linearizably, and returns those that are alive, in id order.
    fn live_leases(
        &self,
        context: RequestContext,
        keyspace: u32,
        ids: Vec<u64>,
    ) -> BoxFuture<'_, Result<Vec<LiveLease>, Failure>>;
}
