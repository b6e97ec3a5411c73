//! The handle of a CRDT keyspace, which sends its requests.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::v1::{
    CrdtType, CreateKeyspaceRequest, ExplainRequest, ExplainResponse, Reason, ShapeReport,
};

use super::causal::CausalSession;
use super::rpc::{CrdtRpc, Observed};
use crate::attempt::AttemptError;
use crate::call::{CallOptions, SessionMode};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::router::Route;

impl Client {
    /// Returns a handle for the CRDT keyspace `name`. Sends no request.
    #[must_use]
    pub fn crdt(&self, name: impl Into<String>) -> Crdt {
        Crdt { client: self.keyspace(name), route: Route::Sticky, session: None }
    }

    /// Creates a CRDT keyspace with the default settings. While authentication is on, use
    /// [`Client::create_keyspace`] and choose `serve_unconfirmed`.
    ///
    /// # Errors
    /// See [`Client::create_keyspace`].
    pub async fn create_crdt_keyspace(
        &self,
        name: impl Into<String>,
        crdt_type: CrdtType,
    ) -> Result<ShapeReport> {
        let (name, crdt_type) = (name.into(), crdt_type.into());
        self.create_keyspace(CreateKeyspaceRequest { name, crdt_type, ..Default::default() }).await
    }

    /// Returns the type of a keyspace according to the cached map, which is fetched if there is
    /// none. Returns `None` if the map has no such CRDT keyspace.
    pub async fn crdt_type(&self, name: &str) -> Option<CrdtType> {
        self.inner.ensure_map(self.inner.deadline(None)).await;
        let crdt_type = self.inner.router.table().keyspace(name)?.crdt_type();
        (crdt_type != CrdtType::Unspecified).then_some(crdt_type)
    }

    /// Tells which nodes an operation needs, and why. It works in any keyspace, by default in that
    /// of this handle.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the operation does not fit the keyspace.
    pub async fn explain(&self, mut request: ExplainRequest) -> Result<ExplainResponse> {
        if request.keyspace.is_empty() {
            request.keyspace = self.keyspace_name().to_owned();
        }
        self.crdt(&request.keyspace).send(request, None).await
    }
}

/// A CRDT keyspace, returned by [`Client::crdt`]. It is cheap to clone.
///
/// An operation that does not fit the keyspace's type fails with `WRONG_KIND`.
#[derive(Clone, Debug)]
pub struct Crdt {
    pub(super) client: Client,
    route: Route,
    session: Option<CausalSession>,
}

impl Crdt {
    /// Returns a clone that sends requests only to this node, and never fails over.
    #[must_use]
    pub fn pinned(&self, node_id: u64) -> Crdt {
        Crdt { route: Route::Node(node_id), ..self.clone() }
    }

    /// Returns a clone whose requests belong to `session`.
    #[must_use]
    pub fn causal(&self, session: &CausalSession) -> Crdt {
        Crdt { session: Some(session.clone()), ..self.clone() }
    }

    pub(super) async fn send<R: CrdtRpc>(
        &self,
        mut request: R,
        timeout: Option<Duration>,
    ) -> Result<R::Answer> {
        let (inner, route) = (&self.client.inner, self.route);
        let deadline = inner.deadline(timeout);
        if let Route::Node(id) = route {
            Box::pin(self.check_node(id, deadline)).await?;
        }
        let session = SessionMode::None;
        let options = CallOptions { route, class: R::CLASS, session, slot: None, deadline };
        let Some(session) = &self.session else { return inner.execute(request, options).await };
        let permit = session.permit(R::IS_THRESHOLD);
        let Ok(_permit) = tokio::time::timeout_at(deadline.into(), permit).await else {
            let message = "too many requests in flight in the causal session";
            return Err(AttemptError::local(Reason::Overloaded, message).into_error(""));
        };
        let relevant = Box::pin(self.relevant_seen(session, request.key(), deadline)).await;
        let sent = request.seen_mut().map_or_else(Vec::new, |seen| {
            seen.extend_from_slice(&relevant);
            relevant
        });
        let response = inner.execute(request, options).await?;
        let (receipts, seen) = response.observed();
        for (receipt, seen) in receipts.iter().zip(seen) {
            session.advance(receipt.shard, &sent, seen.clone());
        }
        Ok(response)
    }

    /// Returns the session's values for the shard of `key`, or else for the whole keyspace.
    async fn relevant_seen(
        &self,
        session: &CausalSession,
        key: Option<&Bytes>,
        deadline: Instant,
    ) -> Vec<Bytes> {
        let (inner, name) = (&self.client.inner, self.client.keyspace_name());
        if inner.router.table().keyspace(name).is_none() {
            inner.refresh_map(deadline).await;
        }
        let table = inner.router.table();
        match (table.keyspace(name), key.and_then(|key| table.shard_of(name, key))) {
            (_, Some(position)) => session.seen_in([table.shard(position).id]),
            (Some(it), None) => session.seen_in(table.map.shards_in(it.id).iter().map(|it| it.id)),
            (None, None) => session.seen().into_iter().map(|(_, seen)| seen).collect(),
        }
    }

    async fn check_node(&self, id: u64, deadline: Instant) -> Result<()> {
        let inner = &self.client.inner;
        let is_known = || inner.router.table().nodes().any(|(node, _)| node == id);
        if !is_known() {
            inner.refresh_map(deadline).await;
        }
        if inner.router.epoch() != 0 && !is_known() {
            let message = format!("the cluster has no node n{id}");
            return Err(Error::invalid(Reason::BadRequest, message));
        }
        Ok(())
    }
}
