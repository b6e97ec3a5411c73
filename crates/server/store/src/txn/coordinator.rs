//! The hook through which the store reaches two-phase commit, which is built on top of it.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_multiraft::Shard;
use quorate_proto::raft::v1::CommandSession;
use quorate_proto::v1::{
    CommitResponse, Failure, ListTransactionsRequest, ListTransactionsResponse, Program,
};

use crate::context::RequestContext;

/// A transaction that extends beyond its anchor's shard. It has passed all checks of a write.
pub struct CrossShardTxn {
    /// The request's deadline and principal.
    pub context: RequestContext,
    /// The local replica that owns `anchor`. It was the leader a moment ago.
    pub shard: Arc<Shard>,
    /// The id of the keyspace.
    pub keyspace: u32,
    /// The key whose shard decides. It differs from the program's anchor if that has no owner.
    pub anchor: Bytes,
    /// The program.
    pub program: Program,
    /// The exactly-once identity; always `None` if the program only reads.
    pub session: Option<CommandSession>,
    /// The client's lower bound for the commit time; 0 = none.
    pub after: u64,
}

/// Commits and lists transactions across shards.
pub trait TxnCoordinator: Send + Sync {
    /// Commits a transaction at a quorum. Returns `None` if it was certainly not applied and must
    /// be routed again. The future may be dropped at any time.
    fn commit(&self, txn: CrossShardTxn) -> BoxFuture<'_, Result<Option<CommitResponse>, Failure>>;

    /// Lists the prepared transactions of the cluster, whatever the caller may read.
    fn list(
        &self,
        context: RequestContext,
        request: ListTransactionsRequest,
    ) -> BoxFuture<'_, Result<ListTransactionsResponse, Failure>>;
}
