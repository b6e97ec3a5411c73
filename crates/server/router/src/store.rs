//! The entry point for reads and writes.

use std::sync::Arc;

use futures::Stream;
use futures::future::BoxFuture;
use quorate_admission::AdmissionPermit;
use quorate_proto::v1::{
    CommitRequest, CommitResponse, Failure, GetRequest, GetResponse, MultiGetRequest,
    MultiGetResponse, ReadLevel, ScanRequest, ScanResponse,
};
use quorate_raft::GroupId;
use quorate_util::future::boxed;

use crate::context::RequestContext;
use crate::cut::{self, CutScope};
use crate::node_context::NodeContext;
use crate::txn::{self, TxnCoordinator};
use crate::validate::check_key;
use crate::write::{self, Destination, ValidatedWrite, WriteCommand, WriteOutput};
use crate::{keyspace, multi_get, read, scan};

/// A handle to all keys of the cluster, whichever nodes hold them. Cheap to clone.
///
/// Every method validates its input. Authorization and admission are up to the caller: the services
/// apply them to client requests, and the node's own work is exempt on this node.
#[derive(Clone)]
pub struct Store {
    node_ctx: Arc<NodeContext>,
}

impl Store {
    /// Creates a handle that works through this node.
    #[must_use]
    pub fn new(node_ctx: Arc<NodeContext>) -> Self {
        Self { node_ctx }
    }

    /// The node through which it works.
    #[must_use]
    pub fn node_ctx(&self) -> &Arc<NodeContext> {
        &self.node_ctx
    }

    /// Proposes a command on the leader of its shard and waits until it is applied.
    ///
    /// A command without a session is proposed at most once.
    ///
    /// # Errors
    /// The failure's outcome says whether this attempt may have been applied.
    #[inline]
    pub fn propose(
        &self,
        context: &RequestContext,
        command: WriteCommand,
    ) -> impl Future<Output = Result<WriteOutput, Failure>> + Send {
        let is_plain = command.has_default_destination() && command.options.guards.is_none();
        // Not a choice between two futures, which would copy the whole of the larger one.
        async move {
            if !is_plain {
                return self.resolve_and_propose(context, command).await;
            }
            let mut validated =
                ValidatedWrite::new(command, Destination::default(), &self.node_ctx.rules)?;
            write::write(&self.node_ctx, context, &mut validated).await
        }
    }

    /// Like [`Self::propose`], without its fast path, which is compiled in each calling crate.
    ///
    /// # Errors
    /// The failure's outcome says whether this attempt may have been applied.
    pub fn resolve_and_propose<'a>(
        &'a self,
        context: &'a RequestContext,
        mut command: WriteCommand,
    ) -> BoxFuture<'a, Result<WriteOutput, Failure>> {
        boxed(|| async move {
            let destination = command.resolve(&self.node_ctx, context).await?;
            let mut validated = ValidatedWrite::new(command, destination, &self.node_ctx.rules)?;
            if validated.options().guards.is_some() {
                return Box::pin(txn::guarded_write(&self.node_ctx, context, validated)).await;
            }
            write::write(&self.node_ctx, context, &mut validated).await
        })
    }

    /// Executes a transaction over any keys of one keyspace.
    ///
    /// # Errors
    /// The failure's outcome says whether this attempt may have been applied.
    pub fn commit<'a>(
        &'a self,
        context: &'a RequestContext,
        request: CommitRequest,
        coordinator: &'a dyn TxnCoordinator,
    ) -> BoxFuture<'a, Result<CommitResponse, Failure>> {
        Box::pin(async move { txn::commit(&self.node_ctx, context, request, coordinator).await })
    }

    /// Reads one key at the requested level.
    ///
    /// # Errors
    /// The request is invalid, or no replica can serve that level before the deadline.
    #[inline]
    pub fn read(
        &self,
        context: &RequestContext,
        request: &GetRequest,
    ) -> impl Future<Output = Result<GetResponse, Failure>> + Send {
        let is_snapshot = is_snapshot(request);
        async move {
            match is_snapshot {
                true => self.resolve_and_read(context, request.clone()).await,
                false => read::get(&self.node_ctx, context, request).await,
            }
        }
    }

    /// Like [`Self::read`], without its fast path, which is compiled in each calling crate.
    ///
    /// # Errors
    /// The request is invalid, or no replica can serve that level before the deadline.
    pub fn resolve_and_read<'a>(
        &'a self,
        context: &'a RequestContext,
        mut request: GetRequest,
    ) -> BoxFuture<'a, Result<GetResponse, Failure>> {
        Box::pin(async move {
            let node_ctx = &self.node_ctx;
            if is_snapshot(&request) {
                check_key("key", &request.key)?;
                let scope = CutScope::Keys(std::slice::from_ref(&request.key));
                let route = request.route.as_ref();
                let id = keyspace::resolve(node_ctx, context, &request.keyspace, route).await?;
                cut::fix_level(node_ctx, context, id, scope, &mut request.read).await?;
            }
            read::get(node_ctx, context, &request).await
        })
    }

    /// Reads keys from any shards, and returns the results in request order.
    ///
    /// `permit` is released once the first message is built, because later ones wait for the
    /// consumer. With `chunk_bytes`, the response is cut to one message of about that size.
    ///
    /// # Errors
    /// The request is invalid. A key that cannot be read has a failure in its own result.
    pub fn read_many<'a>(
        &'a self,
        context: &'a RequestContext,
        permit: Option<AdmissionPermit>,
        request: MultiGetRequest,
        chunk_bytes: Option<usize>,
    ) -> BoxFuture<
        'a,
        Result<impl Stream<Item = Result<MultiGetResponse, Failure>> + Send + use<>, Failure>,
    > {
        Box::pin(async move {
            multi_get::multi_get(&self.node_ctx, context, permit, request, chunk_bytes).await
        })
    }

    /// Scans one page of a range in key order. The local shards of its first key range are pinned
    /// when this returns.
    ///
    /// `only_shard` is set when another node merges this scan with those of other shards.
    ///
    /// # Errors
    /// The request is invalid, or a shard cannot be read at the requested level.
    pub fn scan<'a>(
        &'a self,
        context: &'a RequestContext,
        request: ScanRequest,
        only_shard: Option<GroupId>,
    ) -> BoxFuture<
        'a,
        Result<impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<>, Failure>,
    > {
        Box::pin(async move { scan::scan(&self.node_ctx, context, request, only_shard).await })
    }
}

fn is_snapshot(request: &GetRequest) -> bool {
    request.read.as_ref().is_some_and(|it| it.level() == ReadLevel::Snapshot)
}
