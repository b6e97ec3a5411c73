//! A node's cache of the auth state: fetched from the meta group, persisted, and refreshed before
//! its lease expires.
//!
//! While authentication is disabled, a node fetches the state at startup and when another node asks
//! it to. Such a cluster can serve without its meta group, and lets that group quiesce.
//!
//! A change takes effect before it is persisted, so that a slow disk delays neither a new password
//! nor a revocation. The node confirms only what it has persisted, because a restart must not undo
//! a confirmed change.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::{Either, join, join_all, select};
use parking_lot::Mutex;
use quorate_auth::AUTH_KEY;
use quorate_auth::change;
use quorate_proto::raft::v1::records_server::{Records, RecordsServer};
use quorate_proto::raft::v1::{
    ConfirmAuthRequest, ConfirmAuthResponse, ReadRecordRequest, ReadRecordResponse, StoredAuth,
    SwapRecordRequest, SwapRecordResponse,
};
use quorate_proto::v1::{AuthMode, AuthState, Failure, Reason};
use quorate_proto::version::AUTH_LEVEL;
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::node_context::{NodeContext, NodeContextCell};
use quorate_router::peers;
use quorate_router::routing::wait_for_route;
use quorate_router::time::system_now;
use quorate_util::time_limit::TimeLimit;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};
use tracing::{debug, info, warn};

use super::records::{self};
use super::{RpcResult, commit};

/// The delay after a failed refresh.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The number of refreshes per lease period.
const RENEWALS: u32 = 5;
/// How long a change waits for each node to adopt it.
const PROPAGATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Persists the state, or terminates the process. May block.
pub type PersistAuth = Box<dyn Fn(&StoredAuth) + Send + Sync>;

/// The node's cache of the auth state. Also implements the Records service for other nodes.
#[derive(Clone)]
pub struct AuthCache(Arc<AuthCacheState>);

struct AuthCacheState {
    cell: NodeContextCell,
    persist: PersistAuth,
    /// As in [`StoredAuth`].
    reset_of: u64,
    /// Serializes installations.
    installing: Mutex<()>,
    /// Serializes writes of the file.
    persisting: Mutex<()>,
    /// The revision that the node would start with, if it has a state.
    persisted: watch::Sender<Option<u64>>,
    /// The revision of the record that is cached, or 0 if unknown.
    record: AtomicU64,
}

impl AuthCacheState {
    /// Writes `state`, unless the file is already as new. Blocks.
    fn persist(&self, state: &AuthState) {
        let _persisting = self.persisting.lock();
        if *self.persisted.borrow() < Some(state.revision) {
            (self.persist)(&StoredAuth { state: Some(state.clone()), reset_of: self.reset_of });
            self.persisted.send_replace(Some(state.revision));
        }
    }

    /// Adopts a state if it is newer than the cached one. Blocks.
    fn install(self: Arc<Self>, record: u64, state: AuthState) {
        let (_installing, authorizer) = (self.installing.lock(), &self.cell.authorizer);
        let own = authorizer.state().map(|own| own.revision);
        if own < Some(state.revision) {
            if own.is_none() {
                // A node that has served can do so after a restart, even without the meta group.
                self.persisted.send_replace(None);
                self.persist(&state);
            }
            let (revision, mode) = (state.revision, state.mode());
            authorizer.install_state(state);
            let mode = match mode {
                AuthMode::Unspecified => "disabled",
                AuthMode::Enabling => "enabling",
                AuthMode::Enabled => "enabled",
            };
            info!(revision, mode, "auth state: taken");
            let this = self.clone();
            spawn_blocking(move || this.persist(&this.cell.authorizer.state().unwrap_or_default()));
        }
        self.record.fetch_max(record, Ordering::Release);
    }
}

impl AuthCache {
    /// Creates the cache for the state that the cell's guard was started with.
    #[must_use]
    pub fn new(cell: NodeContextCell, reset_of: u64, persist: PersistAuth) -> Self {
        let (installing, persisting, record) = Default::default();
        let persisted = watch::Sender::new(cell.authorizer.state().map(|state| state.revision));
        Self(Arc::new(AuthCacheState {
            cell,
            persist,
            reset_of,
            installing,
            persisting,
            persisted,
            record,
        }))
    }

    /// Returns the Records service. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> RecordsServer<Self> {
        RecordsServer::new(self)
    }

    /// Refreshes the cache until the node shuts down.
    pub async fn run(self, node_ctx: Arc<NodeContext>) {
        let (authorizer, mut maps) = (&self.0.cell.authorizer, node_ctx.map.watch());
        let version = || node_ctx.map.get().map(|map| map.cluster_version());
        let (mut has_asked, mut limit) = (false, records::READ_LIMIT);
        while version().is_none_or(|version| version < AUTH_LEVEL) {
            // There are no users yet, and enabling will wait for this node.
            if version().is_some() && authorizer.state().is_none() {
                self.install(0, AuthState::default()).await;
            }
            if maps.changed().await.is_err() {
                return;
            }
        }
        loop {
            let started = Instant::now();
            let is_enforced =
                authorizer.state().is_none_or(|it| it.mode() != AuthMode::Unspecified);
            if is_enforced || !has_asked {
                let context = RequestContext::untimed();
                if let Err(failure) = self.refresh(&node_ctx, &context, &mut limit).await {
                    debug!(why = failure.message, "auth state: not confirmed");
                    wait_for_route(&node_ctx, GroupId::META, RETRY_INTERVAL).await;
                    continue;
                }
                has_asked = true;
                // Spawned so that it cannot delay the next refresh.
                tokio::spawn(self.clone().maintain(node_ctx.clone()));
            }
            // The lease runs from the start of the refresh.
            sleep((node_ctx.config.auth_lease / RENEWALS).saturating_sub(started.elapsed())).await;
        }
    }

    async fn refresh(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        limit: &mut TimeLimit,
    ) -> Result<(), Failure> {
        let (asked, known) = (Instant::now(), self.0.record.load(Ordering::Acquire));
        let (record, state) =
            records::read_within(node_ctx, context, AUTH_KEY, known, limit).await?;
        if self.install(record, state).await {
            self.0.cell.authorizer.renew_lease(asked);
        }
        Ok(())
    }

    /// Adopts a state even if the caller is cancelled. Returns `false` if that did not complete.
    async fn install(&self, record: u64, state: AuthState) -> bool {
        let inner = self.0.clone();
        spawn_blocking(move || inner.install(record, state)).await.is_ok()
    }

    /// Refreshes the cache if it is older than `revision`, and waits until it is persisted.
    async fn confirm(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        revision: u64,
    ) -> Result<(), Failure> {
        let cached = || self.0.cell.authorizer.state().map(|state| state.revision);
        if cached() < Some(revision) {
            let mut limit = records::READ_LIMIT;
            self.refresh(node_ctx, context, &mut limit).await?;
        }
        let (wanted, mut persisted) = (cached().min(Some(revision)), self.0.persisted.subscribe());
        // The sender lives as long as the cache.
        let _ = persisted.wait_for(|it| *it >= wanted).await;
        Ok(())
    }

    fn persisted_revision(&self) -> u64 {
        self.0.persisted.borrow().unwrap_or(0)
    }

    /// Asks every node to adopt a committed revision, and returns those that have not.
    pub(super) async fn propagate(
        &self,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        revision: u64,
    ) -> Vec<u64> {
        // The change is committed, so a slow disk or a cut link must not use up the deadline.
        loop {
            let (mut maps, patience) = (node_ctx.map.watch(), context.remaining() / 4 * 3);
            let (epoch, map) = (node_ctx.map.epoch(), node_ctx.map.get());
            let nodes = map.iter().flat_map(|map| &map.proto().nodes).filter(|it| !it.is_gone());
            let others: Vec<u64> =
                nodes.map(|it| it.id).filter(|id| *id != node_ctx.node.0).collect();
            let ask = async |node: &u64| {
                timeout(patience, request_refresh(node_ctx, *node, revision)).await.ok().flatten()
            };
            let here = timeout(patience, self.confirm(node_ctx, context, revision));
            let (answers, _) = join(join_all(others.iter().map(ask)), here).await;
            let newest = answers.iter().flatten().map(|it| it.map_epoch).fold(epoch, u64::max);
            if newest > epoch && context.remaining() > RETRY_INTERVAL {
                node_ctx.map.observe_epoch(newest);
                let _ = timeout(RETRY_INTERVAL, maps.changed()).await;
                continue;
            }
            // With an outdated map, this node may have missed some nodes.
            let is_here = self.persisted_revision() >= revision && newest == epoch;
            let has_it = answers.iter().map(|it| it.is_some_and(|it| it.revision >= revision));
            let all = others.into_iter().zip(has_it).chain([(node_ctx.node.0, is_here)]);
            return all.filter(|(_, has_it)| !has_it).map(|(node, _)| node).collect();
        }
    }

    /// Rotates the signing key when it is due, and disables authentication if `kvnode auth reset`
    /// was run on a majority of the meta group.
    async fn maintain(self, node_ctx: Arc<NodeContext>) {
        let state = self.0.cell.authorizer.state().unwrap_or_default();
        let context = RequestContext::internal();
        let leads =
            node_ctx.engine.shards().get(GroupId::META).is_some_and(|it| it.leadership().is_leader);
        let is_enforced = state.mode() != AuthMode::Unspecified;
        let resets = is_enforced
            && self.0.reset_of == state.enabled_at
            && is_reset(&node_ctx, state.enabled_at).await;
        let rotates = leads && is_enforced && change::is_key_due(&state, system_now(&node_ctx));
        if !resets && !rotates {
            return;
        }
        let edit = |newest: &mut AuthState| {
            if resets && newest.enabled_at == state.enabled_at {
                warn!("auth: disabled, as `kvnode auth reset` has asked on a majority");
                newest.set_mode(AuthMode::Unspecified);
            }
            Ok(())
        };
        // A failure is retried after the next refresh.
        if let Ok((revision, ())) = commit(&node_ctx, &context, edit).await {
            self.propagate(&node_ctx, &context, revision).await;
        }
    }
}

/// Whether a majority of the meta group's voters has the same reset marker as this node.
async fn is_reset(node_ctx: &NodeContext, enabled_at: u64) -> bool {
    let voters = records::meta_voters(node_ctx);
    let has_mark = async |node: &u64| {
        *node == node_ctx.node.0
            || request_refresh(node_ctx, *node, 0).await.is_some_and(|it| it.reset_of == enabled_at)
    };
    let marked = join_all(voters.iter().map(has_mark)).await.into_iter().filter(|it| *it).count();
    marked * 2 > voters.len()
}

/// Asks a node to adopt a revision. If the link to it may be cut, a third node also forwards that.
async fn request_refresh(
    node_ctx: &NodeContext,
    node: u64,
    revision: u64,
) -> Option<ConfirmAuthResponse> {
    let is_suspect = |node: u64| peers::is_suspect(node_ctx, NodeId(node));
    let direct = send(node_ctx, node, ConfirmAuthRequest { revision, forward_to: 0 });
    let forwarded = async {
        let mut others = records::meta_voters(node_ctx).into_iter().filter(|_| is_suspect(node));
        let third = others.find(|it| *it != node_ctx.node.0 && !is_suspect(*it))?;
        let response = send(node_ctx, third, ConfirmAuthRequest { revision, forward_to: node });
        response.await.filter(|it| it.forwarded_to == node)
    };
    match select(pin!(direct), pin!(forwarded)).await {
        Either::Left((None, other)) => other.await,
        Either::Right((None, other)) => other.await,
        Either::Left((response, _)) | Either::Right((response, _)) => response,
    }
}

async fn send(
    node_ctx: &NodeContext,
    node: u64,
    request: ConfirmAuthRequest,
) -> Option<ConfirmAuthResponse> {
    let (mut client, request) = records::call(node_ctx, node, request)?;
    Some(timeout(PROPAGATE_TIMEOUT, client.confirm_auth(request)).await.ok()?.ok()?.into_inner())
}

#[tonic::async_trait]
impl Records for AuthCache {
    async fn read_record(&self, call: Request<ReadRecordRequest>) -> RpcResult<ReadRecordResponse> {
        let context = RequestContext::of(call.metadata());
        let read =
            async { records::read_local(&self.0.cell.open()?, &context, call.get_ref()).await };
        let failed = |failure| ReadRecordResponse { failure: Some(failure), ..Default::default() };
        Ok(Response::new(read.await.unwrap_or_else(failed)))
    }

    async fn swap_record(&self, call: Request<SwapRecordRequest>) -> RpcResult<SwapRecordResponse> {
        let swapped = match self.0.cell.get() {
            Some(it) => {
                records::swap_local(&it, &RequestContext::of(call.metadata()), call.get_ref()).await
            }
            None => Err(Failure::of(Reason::NoLeader, "the node is starting")),
        };
        Ok(Response::new(SwapRecordResponse {
            swapped: swapped == Ok(true),
            failure: swapped.err(),
        }))
    }

    async fn confirm_auth(
        &self,
        call: Request<ConfirmAuthRequest>,
    ) -> RpcResult<ConfirmAuthResponse> {
        let ConfirmAuthRequest { revision: wanted, forward_to } = *call.get_ref();
        let node_ctx = || self.0.cell.get().ok_or_else(|| Status::unavailable("it is starting"));
        if forward_to != 0 {
            let request = ConfirmAuthRequest { revision: wanted, forward_to: 0 };
            let response = send(&*node_ctx()?, forward_to, request).await;
            let response = response.ok_or_else(|| Status::unavailable("it does not respond"))?;
            return Ok(Response::new(ConfirmAuthResponse { forwarded_to: forward_to, ..response }));
        }
        if self.persisted_revision() < wanted {
            // The returned revision shows whether this succeeded.
            let _ = self.confirm(&node_ctx()?, &RequestContext::of(call.metadata()), wanted).await;
        }
        let (reset_of, map_epoch) = (self.0.reset_of, self.0.cell.map_epoch());
        let revision = self.persisted_revision();
        Ok(Response::new(ConfirmAuthResponse { revision, reset_of, map_epoch, forwarded_to: 0 }))
    }
}
