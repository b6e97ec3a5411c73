//! A node's copy of the auth state: fetched from the meta group, kept on the disk, and confirmed
//! again before its lease ends.
//!
//! While callers are not checked a node asks once, and again when another node says so: such a
//! cluster serves without its meta group, and leaves it at rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_auth::change;
use quorate_proto::raft::v1::records_server::{Records, RecordsServer};
use quorate_proto::raft::v1::{
    ConfirmAuthRequest, ConfirmAuthResponse, ReadRecordRequest, ReadRecordResponse, StoredAuth,
    SwapRecordRequest, SwapRecordResponse,
};
use quorate_proto::v1::{AuthMode, AuthState, Failure, Reason};
use quorate_proto::version::AUTH_LEVEL;
use quorate_store::context::Context;
use quorate_store::node_context::{Shared, SharedCell};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};
use tracing::{debug, info, warn};

use super::records::{self, AUTH_KEY, META};
use super::{Answer, commit};

/// The pause after a confirmation has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A lease is renewed this often in its time.
const RENEWALS: u32 = 5;
/// How long a change waits for a node to take it.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes a copy durable, or ends the process. It may wait for the disk.
pub type Keep = Box<dyn Fn(&StoredAuth) + Send + Sync>;

/// The copy of a node, and what other nodes ask of it about records.
#[derive(Clone)]
pub struct AuthCopy(Arc<Inner>);

struct Inner {
    cell: SharedCell,
    keep: Keep,
    /// As in [`StoredAuth`].
    reset_of: u64,
    /// Held while a state is taken.
    taking: Mutex<()>,
    /// The revision of the record that it was taken of; 0 = not known.
    record: AtomicU64,
}

impl AuthCopy {
    /// The copy that the guard of this cell has begun with.
    #[must_use]
    pub fn new(cell: SharedCell, reset_of: u64, keep: Keep) -> Self {
        let (taking, record) = Default::default();
        Self(Arc::new(Inner { cell, keep, reset_of, taking, record }))
    }

    /// The gRPC service for other nodes; their listener checks their proofs.
    #[must_use]
    pub fn into_server(self) -> RecordsServer<Self> {
        RecordsServer::new(self)
    }

    /// Keeps the copy confirmed, until the node ends.
    pub async fn keep(self, shared: Arc<Shared>) {
        let (guard, mut maps) = (&self.0.cell.guard, shared.map.watch());
        let version = || shared.map.get().map(|map| map.cluster_version());
        let mut has_asked = false;
        while version().is_none_or(|version| version < AUTH_LEVEL) {
            // There are no users yet, and enabling will wait for this node.
            if version().is_some() && guard.state().is_none() {
                self.take(0, AuthState::default()).await;
            }
            if maps.changed().await.is_err() {
                return;
            }
        }
        loop {
            let is_checked = guard.state().is_none_or(|it| it.mode() != AuthMode::Unspecified);
            if is_checked || !has_asked {
                let context = Context::internal();
                if let Err(failure) = self.confirm(&shared, &context).await {
                    debug!(why = failure.message, "auth state: not confirmed");
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                has_asked = true;
                // Beside the next confirmation, which must not wait for it.
                tokio::spawn(self.clone().tend(shared.clone()));
            }
            sleep(shared.config.auth_lease / RENEWALS).await;
        }
    }

    async fn confirm(&self, shared: &Arc<Shared>, context: &Context) -> Result<(), Failure> {
        let (asked, known) = (Instant::now(), self.0.record.load(Ordering::Acquire));
        let (record, state) = records::read(shared, context, AUTH_KEY, known).await?;
        if self.take(record, state).await {
            self.0.cell.guard.confirm(asked);
        }
        Ok(())
    }

    /// Keeps and adopts the state of a record, unless a newer one is here; whether that was done.
    /// It continues when its caller leaves.
    async fn take(&self, record: u64, state: AuthState) -> bool {
        let inner = self.0.clone();
        let take = move || {
            let (_taking, guard) = (inner.taking.lock(), &inner.cell.guard);
            if guard.state().is_none_or(|own| own.revision < state.revision) {
                let (revision, mode) = (state.revision, state.mode());
                (inner.keep)(&StoredAuth { state: Some(state.clone()), reset_of: inner.reset_of });
                guard.adopt(state);
                let mode = match mode {
                    AuthMode::Unspecified => "disabled",
                    AuthMode::Enabling => "enabling",
                    AuthMode::Enabled => "enabled",
                };
                info!(revision, mode, "auth state: taken");
            }
            inner.record.fetch_max(record, Ordering::Release);
        };
        tokio::task::spawn_blocking(take).await.is_ok()
    }

    /// Has every node take a revision that is committed; returns those that have not.
    pub(super) async fn spread(
        &self,
        shared: &Arc<Shared>,
        context: &Context,
        revision: u64,
    ) -> Vec<u64> {
        let mut is_here = self.confirm(shared, context).await.is_ok();
        loop {
            let (epoch, map) = (shared.map.epoch(), shared.map.get());
            let nodes = map.iter().flat_map(|map| &map.proto().nodes).filter(|it| !it.is_gone());
            let others: Vec<u64> =
                nodes.map(|it| it.id).filter(|id| *id != shared.node.0).collect();
            let answers = join_all(others.iter().map(|node| ask(shared, *node, revision))).await;
            let newest = answers.iter().flatten().map(|it| it.map_epoch).fold(epoch, u64::max);
            if newest > epoch && context.left() > RETRY_INTERVAL {
                shared.map.heard_of(newest);
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            // A node that does not know all others cannot speak for them.
            is_here &= newest == epoch;
            let has_it = answers.iter().map(|it| it.is_some_and(|it| it.revision >= revision));
            let all = others.into_iter().zip(has_it).chain([(shared.node.0, is_here)]);
            return all.filter(|(_, has_it)| !has_it).map(|(node, _)| node).collect();
        }
    }

    /// What the cluster does by itself: a new signing key when it is due, and the reset that a
    /// majority of the meta group was stopped for.
    async fn tend(self, shared: Arc<Shared>) {
        let state = self.0.cell.guard.state().unwrap_or_default();
        let context = Context::internal();
        let leads = shared.engine.shards().get(META).is_some_and(|it| it.leadership().is_leader);
        let is_checked = state.mode() != AuthMode::Unspecified;
        let resets = is_checked
            && self.0.reset_of == state.enabled_at
            && is_reset(&shared, state.enabled_at).await;
        let rotates = leads && is_checked && change::is_key_due(&state, SystemTime::now());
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
        // After a failure it is due next time too.
        if let Ok((revision, ())) = commit(&shared, &context, edit).await {
            self.spread(&shared, &context, revision).await;
        }
    }
}

/// Whether a majority of the meta group's voters has the mark of a reset, which this node has.
async fn is_reset(shared: &Shared, enabled_at: u64) -> bool {
    let voters = records::meta_voters(shared);
    let has_mark = async |node: &u64| {
        *node == shared.node.0
            || ask(shared, *node, 0).await.is_some_and(|it| it.reset_of == enabled_at)
    };
    let marked = join_all(voters.iter().map(has_mark)).await.into_iter().filter(|it| *it).count();
    marked * 2 > voters.len()
}

async fn ask(shared: &Shared, node: u64, revision: u64) -> Option<ConfirmAuthResponse> {
    let (mut client, request) = records::call(shared, node, ConfirmAuthRequest { revision })?;
    Some(timeout(SPREAD_TIMEOUT, client.confirm_auth(request)).await.ok()?.ok()?.into_inner())
}

#[tonic::async_trait]
impl Records for AuthCopy {
    async fn read_record(&self, call: Request<ReadRecordRequest>) -> Answer<ReadRecordResponse> {
        let context = Context::of(call.metadata());
        let read =
            async { records::read_here(&self.0.cell.open()?, &context, call.get_ref()).await };
        let failed = |failure| ReadRecordResponse { failure: Some(failure), ..Default::default() };
        Ok(Response::new(read.await.unwrap_or_else(failed)))
    }

    async fn swap_record(&self, call: Request<SwapRecordRequest>) -> Answer<SwapRecordResponse> {
        let swapped = match self.0.cell.get() {
            Some(it) => {
                records::swap_here(&it, &Context::of(call.metadata()), call.get_ref()).await
            }
            None => Err(Failure::of(Reason::NoLeader, "the node is starting")),
        };
        Ok(Response::new(SwapRecordResponse {
            swapped: swapped == Ok(true),
            failure: swapped.err(),
        }))
    }

    async fn confirm_auth(&self, call: Request<ConfirmAuthRequest>) -> Answer<ConfirmAuthResponse> {
        let revision = || self.0.cell.guard.state().map_or(0, |state| state.revision);
        if revision() < call.get_ref().revision {
            let shared = self.0.cell.get().ok_or_else(|| Status::unavailable("it is starting"))?;
            // The revision says whether it has worked.
            let _ = self.confirm(&shared, &Context::of(call.metadata())).await;
        }
        let (reset_of, map_epoch) = (self.0.reset_of, self.0.cell.map_epoch());
        Ok(Response::new(ConfirmAuthResponse { revision: revision(), reset_of, map_epoch }))
    }
}
