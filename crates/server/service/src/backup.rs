//! The Backup service.
//!
//! Holds and modes are fields of the cluster map. The node that receives a request edits them, and
//! the meta group's leader commits the result if the keyspaces have not changed meanwhile.

mod holds;
mod map;
pub mod mirrors;
mod modes;
mod owners;
mod periods;
#[cfg(test)]
mod tests;
pub mod upkeep;

use std::sync::Arc;

use quorate_crdt_replica::{CrdtReplicaService, requests};
use quorate_proto::v1::backup_server::Backup;
use quorate_proto::v1::{
    CutKeyspacesRequest, CutKeyspacesResponse, ExportCrdtRequest, ExportCrdtResponse,
    ExportLeasesRequest, ExportLeasesResponse, Failure, HoldRequest, HoldResponse, ImportRequest,
    ImportResponse, ListMirrorsRequest, ListMirrorsResponse, RecordMirrorRequest,
    RecordMirrorResponse, SetModeRequest, SetModeResponse,
};
use quorate_raft::GroupId;
use quorate_router::admin::KeyspaceSwapper;
use quorate_router::context::{RequestContext, ResponseStream};
use quorate_router::cut::{self, StrictCuts};
use quorate_router::node_context::NodeContext;
use quorate_router::{history_mark, keyspace};
use quorate_shard_leader::ShardLeaderService;
use quorate_shard_leader::lease::LeaseService;
use tonic::{Request, Response, Status};

use self::map::MapEditor;
use self::modes::ModeChange;
use crate::middleware::{Middleware, RequestInfo};

type RpcResult<T> = Result<Response<T>, Status>;

/// The Backup service.
#[derive(Clone)]
pub struct BackupService {
    middleware: Middleware,
    swapper: KeyspaceSwapper,
    strict_cuts: Arc<dyn StrictCuts>,
    importer: ShardLeaderService,
    crdt_replica: CrdtReplicaService,
    leases: LeaseService,
}

impl BackupService {
    /// Creates the service.
    #[must_use]
    pub fn new(
        middleware: Middleware,
        swapper: KeyspaceSwapper,
        strict_cuts: Arc<dyn StrictCuts>,
        importer: ShardLeaderService,
        crdt_replica: CrdtReplicaService,
        leases: LeaseService,
    ) -> Self {
        Self { middleware, swapper, strict_cuts, importer, crdt_replica, leases }
    }

    /// Runs a unary handler if the cluster version allows it.
    async fn unary<R: RequestInfo, T: prost::Message, F: Future<Output = Result<T, Failure>>>(
        &self,
        request: Request<R>,
        run: impl FnOnce(Arc<NodeContext>, RequestContext, R) -> F,
    ) -> RpcResult<T> {
        self.middleware
            .unary(request, |node_ctx, context, request| async move {
                map::check_offered(&node_ctx)?;
                run(node_ctx, context, request).await
            })
            .await
    }

    fn editor(&self, node_ctx: Arc<NodeContext>) -> MapEditor {
        MapEditor { node_ctx, swapper: self.swapper.clone() }
    }
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn hold(&self, request: Request<HoldRequest>) -> RpcResult<HoldResponse> {
        self.unary(request, |node_ctx, context, request| async move {
            holds::hold(&self.editor(node_ctx), &context, &request).await
        })
        .await
    }

    async fn cut_keyspaces(
        &self,
        request: Request<CutKeyspacesRequest>,
    ) -> RpcResult<CutKeyspacesResponse> {
        self.unary(request, |node_ctx, context, request| async move {
            map::check_names("keyspaces", &request.keyspaces)?;
            history_mark::confirm(&node_ctx, &context, request.history_mark).await?;
            let mut ids = Vec::new();
            for name in &request.keyspaces {
                ids.push(keyspace::resolve(&node_ctx, &context, name, None).await?);
            }
            let strict = request.strict.then_some(&*self.strict_cuts);
            let (time, bounds) = cut::take_across(&node_ctx, &context, &ids, strict).await?;
            let map = node_ctx.map()?;
            let bound_of = |id: u32| {
                // A shard that has left the map since the cut may have been of any keyspace.
                let is_own = |shard: GroupId| map.shard(shard).is_none_or(|it| it.keyspace == id);
                let own = bounds.iter().filter(|(shard, _)| is_own(GroupId(**shard)));
                own.map(|(_, bound)| *bound).max()
            };
            let etcd = ids.iter().filter_map(|id| map.proto().keyspace(*id)).filter(|it| it.etcd);
            let etcd_revisions = etcd.filter_map(|it| Some((it.name.clone(), bound_of(it.id)?)));
            Ok(CutKeyspacesResponse {
                time: time.0,
                max_revision: bounds.values().copied().max().unwrap_or(0),
                history: map.proto().history.clone(),
                history_mark: node_ctx.map.history_mark(),
                etcd_revisions: etcd_revisions.collect(),
            })
        })
        .await
    }

    type ExportCrdtStream = ResponseStream<ExportCrdtResponse>;

    async fn export_crdt(
        &self,
        request: Request<ExportCrdtRequest>,
    ) -> RpcResult<Self::ExportCrdtStream> {
        let open = |context, request| async move {
            self.middleware.node_ctx().as_deref().map_or(Ok(()), map::check_offered)?;
            requests::export(&self.crdt_replica, &context, request).await
        };
        self.middleware.subscribe(request, Clone::clone, open).await
    }

    async fn export_leases(
        &self,
        request: Request<ExportLeasesRequest>,
    ) -> RpcResult<ExportLeasesResponse> {
        self.unary(request, |_, context, request| async move {
            let mut page = self.leases.export(&context, request).await?;
            let auth = self.middleware.guard().state().unwrap_or_default();
            owners::add_names(&mut page.leases, &auth.users);
            Ok(page)
        })
        .await
    }

    async fn set_mode(&self, request: Request<SetModeRequest>) -> RpcResult<SetModeResponse> {
        self.unary(request, |node_ctx, context, request| async move {
            history_mark::confirm(&node_ctx, &context, request.history_mark).await?;
            let (importer, crdt_replica) = (self.importer.clone(), self.crdt_replica.clone());
            let change =
                ModeChange { editor: self.editor(node_ctx), importer, crdt_replica, request };
            Ok(SetModeResponse { keyspaces: change.run(&context).await? })
        })
        .await
    }

    async fn import(&self, request: Request<ImportRequest>) -> RpcResult<ImportResponse> {
        self.unary(request, |node_ctx, context, mut request| async move {
            history_mark::confirm(&node_ctx, &context, request.history_mark).await?;
            let auth = self.middleware.guard().state().unwrap_or_default();
            let unknown_owners = owners::resolve_names(&mut request.leases, &auth.users);
            let response = self.importer.import(&context, request).await?;
            Ok(ImportResponse {
                unknown_owners,
                history_mark: node_ctx.map.history_mark(),
                ..response
            })
        })
        .await
    }

    async fn record_mirror(
        &self,
        request: Request<RecordMirrorRequest>,
    ) -> RpcResult<RecordMirrorResponse> {
        self.unary(request, |node_ctx, context, request| async move {
            history_mark::confirm(&node_ctx, &context, request.history_mark).await?;
            mirrors::record(&node_ctx, &context, &request.checkpoints).await?;
            let editor = self.editor(node_ctx);
            periods::follow_checkpoints(&editor, &context, &request.checkpoints).await?;
            mirrors::record_omissions(&editor, &context, &request.omissions).await?;
            Ok(RecordMirrorResponse {})
        })
        .await
    }

    async fn list_mirrors(
        &self,
        request: Request<ListMirrorsRequest>,
    ) -> RpcResult<ListMirrorsResponse> {
        let viewer = self.middleware.viewer(&request);
        self.unary(request, |node_ctx, context, _| async move {
            mirrors::list(&node_ctx, &context, viewer?.as_deref()).await
        })
        .await
    }
}
