//! Opens the shards of a scan, on this node or on others.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_admission::Permit;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, MapShard, Reason, Receipt, ScanRequest, ScanResponse};
use quorate_raft::GroupId;
use quorate_state_machine::history::PastRows;
use quorate_storage::ScanRange;
use tokio::sync::OnceCell;
use tokio::time::timeout_at;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::pin::{Pinned, pin, pin_share, pin_unlocked};
use super::plan::ScanPlan;
use super::source::{RemoteScan, RowSource};
use crate::connections::{Pool, StreamGuard};
use crate::context::{RequestContext, ResponseStream};
use crate::forward::{Forward, LostResponse, Patience, is_not_serving, kv};
use crate::metrics::ShedReason;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::peers::{self, Target};
use crate::read::{Consistency, ReadRoute, ReadScope, from_disk, history_failure, ready_for};
use crate::{keyspace, routing};

/// The limit on concurrent scans that read remote shards.
pub const REMOTE_SCANS_MAX: u64 = 8;

/// The header that restricts a forwarded scan to one shard. Every response then has the receipt.
pub const ONLY_SHARD_HEADER: &str = "quorate-scan-shard";

/// A shard that can be read at the level of the scan.
enum OpenedShard {
    /// A local shard, and its receipt without the final index.
    Local(Arc<ReplicaHandle>, Receipt),
    Remote(RemoteScan),
}

/// One permit for all of a scan's remote streams. Permits per stream could deadlock two scans.
type RemotePermit = OnceCell<Arc<Permit>>;

/// The part of a scan that another node reads from one shard.
struct ShardScan<'a> {
    shard: GroupId,
    request: ScanRequest,
    context: &'a RequestContext,
}

#[tonic::async_trait]
impl Forward for ShardScan<'_> {
    type Response = ResponseStream<ScanResponse>;
    const ON_LOSS: LostResponse = LostResponse::Read;

    fn pool(&self) -> Pool {
        Pool::Scans
    }

    fn patience(&self) -> Patience {
        Patience::WHOLE
    }

    fn with_stream(responses: Self::Response, stream: StreamGuard) -> Self::Response {
        stream.attach(responses)
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let mut request = head.map(|()| self.request.clone());
        request.metadata_mut().insert(ONLY_SHARD_HEADER, self.shard.0.into());
        // A replica has a share of the time to open the stream, but all of it to send rows.
        request.set_timeout(self.context.remaining());
        Ok(Box::pin(kv(channel).scan(request).await?.into_inner()))
    }
}

pub(super) fn not_in_map(GroupId(shard): GroupId) -> Failure {
    Failure::of(Reason::WrongShard, format!("this node's map has no shard {shard}"))
}

/// A scan whose shards are being opened.
pub(super) struct ScanOpener<'a> {
    pub node_ctx: &'a Arc<NodeContext>,
    pub context: &'a RequestContext,
    pub level: &'a Consistency,
    pub request: &'a ScanRequest,
    pub plan: &'a ScanPlan,
    /// Whether the scan was forwarded. Its origin holds the permit; a second one could deadlock.
    pub is_forwarded: bool,
}

impl ScanOpener<'_> {
    /// Opens shards concurrently. Fails with WRONG_SHARD if one has been split or merged.
    pub(super) async fn open_all(&self, shards: &[GroupId]) -> Result<Vec<RowSource>, Failure> {
        let map = self.node_ctx.map()?;
        let owners = shards.iter().map(|id| map.shard(*id).ok_or_else(|| not_in_map(*id)));
        let owners = owners.collect::<Result<Vec<_>, _>>()?;
        let remote = RemotePermit::default();
        let opened = try_join_all(owners.iter().map(|owner| self.open(&remote, owner))).await?;
        // Pin only once all shards are ready, so that pins are rarely held while waiting.
        let opened = owners.into_iter().zip(opened);
        try_join_all(opened.map(|(owner, opened)| self.pin(&remote, owner, opened))).await
    }

    /// Pins a local shard. A remote one is already pinned by its node.
    async fn pin(
        &self,
        remote: &RemotePermit,
        owner: &MapShard,
        opened: OpenedShard,
    ) -> Result<RowSource, Failure> {
        let ScanOpener { node_ctx, context, level, plan, .. } = *self;
        let (shard, receipt) = match opened {
            OpenedShard::Local(shard, receipt) => (shard, receipt),
            OpenedShard::Remote(scan) => return Ok(RowSource::Remote(scan)),
        };
        let pinned = match level {
            Consistency::Stale | Consistency::Snapshot(_) => Pinned::Local(pin(node_ctx, &shard)?),
            _ => pin_unlocked(node_ctx, context, &shard, &plan.range).await?,
        };
        let pin = match pinned {
            Pinned::Local(pin) => pin,
            Pinned::Forward => {
                return Box::pin(self.open_remote(remote, owner)).await.map(RowSource::Remote);
            }
            Pinned::Sealed => {
                routing::wait_for_children(node_ctx, context, GroupId(owner.id)).await?;
                return Err(not_in_map(GroupId(owner.id)));
            }
        };
        let _share = pin_share(node_ctx, context, &shard)?;
        // The pin may include entries of a later term than the receipt's.
        let term = receipt.term.max(shard.leadership().term.0);
        let index = shard.clamp_to_seal(pin.index()).0;
        let mut receipt = Receipt { term, index, ..receipt };
        shard.stats.accesses.record(shard.span.keys().0.max(&plan.range.start));
        if let Consistency::Snapshot(at) = *level {
            let (ScanRange { keyspace, start, end, .. }, reverse) =
                (plan.range.clone(), plan.reverse);
            let end = end.unwrap_or_default();
            let open = move || Ok(PastRows::new(pin, keyspace, at)?.scan(&start, &end, reverse));
            let rows = from_disk(context, &node_ctx.scan_threads, open).await?;
            let rows =
                Box::new(rows.map_err(|error| history_failure(node_ctx, &shard, at, error))?);
            return Ok(RowSource::Past { shard, rows, receipt, _share });
        }
        receipt.log_time = shard.clamp_time_to_seal(pin.applied_state().log_time);
        let rows = Box::new(pin.scan(&plan.range, plan.reverse));
        Ok(RowSource::Local { shard, rows, receipt, _share })
    }

    async fn open(&self, remote: &RemotePermit, owner: &MapShard) -> Result<OpenedShard, Failure> {
        let shards = self.node_ctx.engine.shards();
        if let Some(shard) = shards.get(GroupId(owner.id)).filter(|shard| shard.is_serving()) {
            let scope = ReadScope::Range(&self.plan.range);
            match ready_for(self.node_ctx, self.context, &shard, self.level, &scope).await? {
                ReadRoute::Local(receipt) => return Ok(OpenedShard::Local(shard, receipt)),
                ReadRoute::Reroute => return Err(not_in_map(GroupId(owner.id))),
                ReadRoute::Forward => {}
            }
        }
        self.open_remote(remote, owner).await.map(OpenedShard::Remote)
    }

    async fn permit(&self, remote: &RemotePermit) -> Result<Arc<Permit>, Failure> {
        let slots = &self.node_ctx.remote_scans;
        let take = || async { Arc::new(slots.take(self.context.principal, 1).await) };
        match timeout_at(self.context.deadline, remote.get_or_init(take)).await {
            Ok(permit) => Ok(permit.clone()),
            Err(_) => {
                self.node_ctx.metrics.shed.record(ShedReason::RemoteScans);
                let message = "too many scans over other nodes are in progress; retry later";
                Err(retry_after(Failure::of(Reason::Overloaded, message), 1_000))
            }
        }
    }

    /// Opens a remote scan of one shard over the remaining range. It keeps the page size, because
    /// one shard may fill the whole page.
    async fn open_remote(
        &self,
        remote: &RemotePermit,
        owner: &MapShard,
    ) -> Result<RemoteScan, Failure> {
        let ScanOpener { node_ctx, context, request, plan, .. } = *self;
        let permit = match self.is_forwarded {
            true => None,
            false => Some(self.permit(remote).await?),
        };
        let request = ScanRequest {
            prefix: Bytes::new(),
            start: plan.range.start.clone(),
            end: plan.range.end.clone().unwrap_or_default(),
            // Even a count needs the keys, to merge them and find where the page ends.
            keys_only: plan.keys_only,
            count_only: false,
            limit: if plan.rows_left == u64::MAX { 0 } else { plan.rows_left },
            page_token: Bytes::new(),
            keyspace: keyspace::forwarded_name(&request.keyspace),
            route: keyspace::pin(None, plan.range.keyspace),
            ..request.clone()
        };
        let scan = ShardScan { shard: GroupId(owner.id), request, context };
        match peers::call(node_ctx, context, Target::Replica(owner), &scan).await.into_result() {
            Ok(responses) => Ok(RemoteScan::new(responses, permit)),
            // That describes another node, and this one is serving.
            Err(failure) if is_not_serving(&failure) => {
                let failure = Failure::of(Reason::NoLeader, failure.message);
                Err(retry_after(Failure { shard: owner.id, ..failure }, 100))
            }
            Err(failure) => Err(Failure { shard: owner.id, ..failure }),
        }
    }
}
