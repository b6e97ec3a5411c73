//! Range scans. Each shard is pinned at one index, and the serving node merges them in key order.

mod merge;
mod page_token;
mod plan;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use quorate_bugs::Bug;
use quorate_multiraft::Shard;
use quorate_proto::v1::{Failure, MapShard, Reason, Receipt, ScanRequest, ScanResponse};
use quorate_raft::{GroupId, NodeId};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use crate::context::RequestContext;
use crate::forward::{ConnectionClass, SCANS_PER_CONNECTION, is_not_serving};
use crate::metrics::ShedReason;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::read::{Consistency, ReadRoute, ready, storage_failure};
use crate::{keyspace, routing};
use merge::ScanMerge;
use source::{RemoteScan, RowSource};

pub use page_token::{PageToken, TokenOrigin};
pub use plan::ScanPlan;

/// The header that restricts a forwarded scan to one shard. Every response then has the receipt.
pub const ONLY_SHARD_HEADER: &str = "quorate-scan-shard";

/// The messages buffered for a slow client. The scan then blocks until its pins expire.
const RESPONSES_BUFFERED: usize = 2;

/// Implements [`Store::scan`](crate::Store::scan).
pub(crate) async fn scan(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: ScanRequest,
    only: Option<GroupId>,
) -> Result<impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<>, Failure> {
    // Required first, because the page token is checked against the map's history.
    let map = node_ctx.map()?;
    let keyspace =
        keyspace::resolve(node_ctx, context, &request.keyspace, request.route.as_ref()).await?;
    let plan = ScanPlan::of(node_ctx, keyspace, &request)?;
    let level = Consistency::of(node_ctx, keyspace, request.read.as_ref())?;
    if let Some(route) = &request.route {
        let route = quorate_proto::v1::RouteHint { shard: 0, ..route.clone() };
        // A scan covers all shards, so only the cluster id is checked.
        if let Some(first) = map.proto().shards_in(keyspace).first() {
            routing::check_hint(node_ctx, Some(&route), first)?;
        }
    }
    let is_forwarded = only.is_some();
    let scan = ScanOpener {
        node_ctx,
        context,
        level: &level,
        request: &request,
        plan: &plan,
        is_forwarded,
    };
    let leader_deadline = context.deadline.min(context.started + routing::LEADER_TIMEOUT);
    let opened = loop {
        match scan.open_all(only).await {
            // A shard was split or merged, and this node or another has yet to get that map.
            Err(failure)
                if failure.reason() == Reason::WrongShard
                    && !is_forwarded
                    && Instant::now() + routing::RETRY_DELAY < leader_deadline =>
            {
                sleep(routing::RETRY_DELAY).await;
            }
            opened => break opened?,
        }
    };
    // Pin only once all shards are ready, so that no pin is held while waiting.
    let sources = opened.into_iter().map(|opened| opened.pin(node_ctx, &plan));
    let sources = sources.collect::<Result<_, _>>()?;
    Ok(spawn_merge(node_ctx, context, plan, sources, is_forwarded))
}

/// Spawns the merge and returns its messages. The last one has its own channel, so that a slow
/// client cannot keep the merge from ending.
fn spawn_merge(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    plan: ScanPlan,
    sources: Vec<RowSource>,
    is_forwarded: bool,
) -> impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<> {
    let (sender, waiting) = mpsc::channel(RESPONSES_BUFFERED);
    let (end, ended) = oneshot::channel();
    let merge =
        ScanMerge::new(node_ctx.clone(), context.clone(), plan, sources, sender, is_forwarded);
    let call = node_ctx.lifecycle.call();
    tokio::spawn(async move {
        let _call = call;
        // There is no last message if the client has disconnected.
        if let Some(last) = merge.run().await.transpose() {
            let _ = end.send(last);
        }
    });
    let last = async {
        ended
            .await
            .unwrap_or_else(|_| Err(Failure::of(Reason::Draining, "the node is shutting down")))
    };
    ReceiverStream::new(waiting).map(Ok).chain(stream::once(last))
}

/// Merges scripted responses of remote shards.
#[cfg(feature = "testing")]
pub fn merge_scripted(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &ScanRequest,
    shards: Vec<crate::context::ResponseStream<ScanResponse>>,
) -> impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<> {
    let plan = ScanPlan::of(node_ctx, 0, request).expect("the request is valid");
    let sources =
        shards.into_iter().map(|it| RowSource::Remote(RemoteScan::new(it, None))).collect();
    spawn_merge(node_ctx, context, plan, sources, false)
}

/// A shard that can be read at the level of the scan.
enum OpenedShard {
    /// A local shard, and its receipt without the final index.
    Local(Arc<Shard>, Receipt),
    Remote(RemoteScan),
}

impl OpenedShard {
    /// Pins a local shard. A remote one is already pinned by its node.
    fn pin(self, node_ctx: &NodeContext, plan: &ScanPlan) -> Result<RowSource, Failure> {
        let (shard, receipt) = match self {
            Self::Local(shard, receipt) => (shard, receipt),
            Self::Remote(remote) => return Ok(RowSource::Remote(remote)),
        };
        let group = shard.group.0;
        let pin = shard.reader.pin().map_err(|error| match error {
            quorate_storage::StorageError::TooManyPins { .. } => {
                node_ctx.metrics.shed(ShedReason::ScanPins).inc();
                let message =
                    format!("too many scans of shard {group} are in progress; retry later");
                retry_after(Failure::of(Reason::Overloaded, message), 1_000)
            }
            error => storage_failure(node_ctx, &shard, &error),
        })?;
        let receipt = Receipt { index: shard.clamp_to_seal(pin.index()).0, ..receipt };
        let rows = Box::new(pin.scan(&plan.range, plan.reverse));
        Ok(RowSource::Local { shard, rows, receipt })
    }
}

/// The state that a scan's remote streams share.
#[derive(Default)]
struct RemoteStreams {
    /// One permit for all of the scan's streams. Permits per stream could deadlock two scans.
    permit: OnceCell<Arc<OwnedSemaphorePermit>>,
    /// The number of streams opened to each node.
    opened: Mutex<BTreeMap<NodeId, usize>>,
}

impl RemoteStreams {
    /// The connection to a node for one more stream.
    fn connection(&self, node: NodeId) -> ConnectionClass {
        let mut opened = self.opened.lock();
        let opened = opened.entry(node).or_default();
        *opened += 1;
        ConnectionClass::Scans(((*opened - 1) / SCANS_PER_CONNECTION) as u32)
    }
}

fn not_in_map(shard: u64) -> Failure {
    Failure::of(Reason::WrongShard, format!("this node's map has no shard {shard}"))
}

/// A scan whose shards are being opened.
struct ScanOpener<'a> {
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    level: &'a Consistency,
    request: &'a ScanRequest,
    plan: &'a ScanPlan,
    /// Whether the scan was forwarded. Its origin holds the permit; a second one could deadlock.
    is_forwarded: bool,
}

impl ScanOpener<'_> {
    async fn open_all(&self, only: Option<GroupId>) -> Result<Vec<OpenedShard>, Failure> {
        let (node_ctx, map) = (self.node_ctx, self.node_ctx.map()?);
        let owners = map
            .proto()
            .shards_in(self.plan.range.keyspace)
            .iter()
            .filter(|shard| only.is_none_or(|only| only.0 == shard.id));
        let has_no_leader = |shard: &MapShard| {
            let here = node_ctx.engine.shards().get(GroupId(shard.id));
            here.is_some_and(|here| here.leadership().leader.is_none())
        };
        let skips = |shard: &MapShard| {
            node_ctx.config.bugs.when(Bug::ScanSkipsShard, || has_no_leader(shard))
        };
        let owners = owners.filter(|shard| !skips(shard));
        let remote = RemoteStreams::default();
        let opened = try_join_all(owners.map(|owner| self.open(&remote, owner))).await?;
        only.filter(|_| opened.is_empty()).map_or(Ok(opened), |only| Err(not_in_map(only.0)))
    }

    async fn open(&self, remote: &RemoteStreams, owner: &MapShard) -> Result<OpenedShard, Failure> {
        let shards = self.node_ctx.engine.shards();
        if let Some(shard) = shards.get(GroupId(owner.id)).filter(|shard| shard.is_serving()) {
            match ready(self.node_ctx, self.context, &shard, self.level).await? {
                ReadRoute::Local(receipt) => return Ok(OpenedShard::Local(shard, receipt)),
                ReadRoute::Reroute => return Err(not_in_map(owner.id)),
                ReadRoute::Forward => {}
            }
        }
        self.open_remote(remote, owner).await
    }

    async fn permit(&self, remote: &RemoteStreams) -> Result<Arc<OwnedSemaphorePermit>, Failure> {
        let take = async {
            let permits = self.node_ctx.forwarder.scans.clone();
            // The semaphore is never closed.
            permits.acquire_owned().await.map(Arc::new).map_err(|_| ())
        };
        let permit = remote.permit.get_or_try_init(|| take);
        match timeout_at(self.context.deadline, permit).await {
            Ok(Ok(permit)) => Ok(permit.clone()),
            Ok(Err(())) | Err(_) => {
                self.node_ctx.metrics.shed(ShedReason::RemoteScans).inc();
                let message = "too many scans over other nodes are in progress; retry later";
                Err(retry_after(Failure::of(Reason::Overloaded, message), 1_000))
            }
        }
    }

    /// Opens a remote scan of one shard over the remaining range. It keeps the page size, because
    /// one shard may fill the whole page.
    async fn open_remote(
        &self,
        remote: &RemoteStreams,
        owner: &MapShard,
    ) -> Result<OpenedShard, Failure> {
        let ScanOpener { node_ctx, context, request, plan, .. } = *self;
        let permit = match self.is_forwarded {
            true => None,
            false => Some(self.permit(remote).await?),
        };
        let mut last = format!("no node with a replica of shard {} can be reached", owner.id);
        for node in routing::other_replicas(node_ctx, owner) {
            let map = node_ctx.map()?;
            let Some(address) = map.node(node).map(|node| node.peer_address.clone()) else {
                continue;
            };
            let mut client = node_ctx.forwarder.client(node, remote.connection(node), &address)?;
            let message = ScanRequest {
                prefix: Bytes::new(),
                start: plan.range.start.clone(),
                end: plan.range.end.clone().unwrap_or_default(),
                // Even a count needs the keys, to merge them and find where the page ends.
                keys_only: plan.keys_only,
                count_only: false,
                limit: if plan.rows_left == u64::MAX { 0 } else { plan.rows_left },
                page_token: Bytes::new(),
                route: None,
                ..request.clone()
            };
            let mut call = Request::new(message);
            if let Err(failure) = context.forward_into(call.metadata_mut()) {
                return Err(Failure { shard: owner.id, ..failure });
            }
            if let Err(failure) = node_ctx.forwarder.add_credentials(node, call.metadata_mut()) {
                last = failure.message;
                continue;
            }
            if let Ok(shard) = owner.id.to_string().parse() {
                call.metadata_mut().insert(ONLY_SHARD_HEADER, shard);
            }
            call.set_timeout(context.remaining());
            match client.scan(call).await {
                Ok(response) => {
                    let responses = Box::pin(response.into_inner());
                    return Ok(OpenedShard::Remote(RemoteScan::new(responses, permit)));
                }
                Err(status) => match Failure::from_details(status.details()) {
                    Some((failure, _)) if is_not_serving(&failure) => last = failure.message,
                    Some((failure, _)) => return Err(failure),
                    None => last = format!("node {node} cannot be reached: {}", status.message()),
                },
            }
        }
        let failure = Failure { shard: owner.id, ..Failure::of(Reason::NoLeader, last) };
        Err(retry_after(failure, 100))
    }
}
