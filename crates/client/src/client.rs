//! The [`Client`] type, with its constructors and session methods.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::v1::{
    CancelRequest, CancelResponse, ClusterMap, OpenSessionRequest, OpenSessionResponse,
    SessionToken,
};

use crate::call::{CallOptions, SessionMode};
use crate::config::ClientConfig;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::inner::ClientInner;
use crate::pool::Pool;
use crate::retry::RetryClass;
use crate::router::{Route, Router, wire_name};
use crate::seed::{Resolver, Seed, SystemResolver};
use crate::write_id::WriteId;

/// A client for one cluster.
///
/// It is cheap to clone and can be used from many tasks at once. All clones share connections,
/// credentials, write sessions and the session token.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
    /// The keyspace of this handle; empty for the default keyspace.
    pub(crate) keyspace: Arc<str>,
}

impl Client {
    /// Creates a client without connecting. The first call fetches the cluster map.
    #[must_use]
    pub fn new(config: ClientConfig) -> Client {
        Client::with_resolver(config, &Arc::new(SystemResolver))
    }

    pub(crate) fn with_resolver(
        config: ClientConfig,
        resolver: &Arc<impl Resolver + 'static>,
    ) -> Client {
        let pool = Arc::new(Pool::new(&config));
        let seeds =
            config.endpoints.iter().map(|e| Seed::new(e.address(), pool.clone(), resolver.clone()));
        let router = Router::new(seeds.collect(), config.locality.clone());
        let keyspace = wire_name(&config.keyspace).into();
        Client { inner: ClientInner::new(config, pool, router), keyspace }
    }

    /// Creates a client and fetches the cluster map.
    ///
    /// All endpoints are queried in parallel, and the first response is used. If the cluster is
    /// still bootstrapping and has no map, this succeeds and later calls wait for the map.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no endpoint responds in time, or [`Error::Invalid`] if the
    /// endpoints belong to different clusters.
    pub async fn connect(config: ClientConfig) -> Result<Client> {
        let client = Client::new(config);
        client.reach_cluster().await?;
        Ok(client)
    }

    /// Does what [`Client::connect`] does after creating the client, and can be repeated.
    ///
    /// # Errors
    /// See [`Client::connect`]. It fails before the timeout once every endpoint has refused.
    pub async fn reach_cluster(&self) -> Result<()> {
        self.inner.fetch_map(self.inner.deadline(None)).await
    }

    /// Returns a clone whose requests go to the keyspace `name`. Sends no request.
    ///
    /// The handle follows the name. Its requests fail with `BAD_KEYSPACE` while there is no such
    /// keyspace, and succeed again once one is created.
    #[must_use]
    pub fn keyspace(&self, name: impl Into<String>) -> Client {
        Client { inner: Arc::clone(&self.inner), keyspace: wire_name(name).into() }
    }

    /// Returns the name of this handle's keyspace, which is empty for the default keyspace.
    #[must_use]
    pub fn keyspace_name(&self) -> &str {
        &self.keyspace
    }

    /// Opens a session for callers that construct their own [`WriteId`]s. Ordinary writes open
    /// sessions automatically. The session is valid only in this handle's keyspace.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no node responds in time.
    pub async fn open_session(&self) -> Result<OpenSessionResponse> {
        let keyspace = self.keyspace_name().to_owned();
        let request = OpenSessionRequest { keyspace, ..OpenSessionRequest::default() };
        let opened = self.inner.open_session(request, None, self.inner.deadline(None)).await;
        opened.map(|(session, _)| session)
    }

    /// Resolves a write whose outcome is unknown: either returns its stored response, or guarantees
    /// that it will never be applied. This call is idempotent. For an append, pass an empty key.
    /// For a batch, pass the first key that it writes, and for a transaction its
    /// [anchor key](crate::txn::Txn::anchor). With a key of another shard, even an applied write is
    /// reported as barred.
    ///
    /// # Errors
    /// [`Error::Unknown`] if no node responds in time or the session has expired; the outcome then
    /// stays unknown. [`Error::Invalid`] if the key or write id is malformed, or the write belongs
    /// to another keyspace.
    pub async fn cancel(&self, key: impl Into<Bytes>, write: &WriteId) -> Result<CancelResponse> {
        self.cancel_in(&self.keyspace, key, write).await
    }

    /// Like [`Client::cancel`], for a write in the given keyspace.
    ///
    /// # Errors
    /// See [`Client::cancel`].
    pub async fn cancel_in(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
        write: &WriteId,
    ) -> Result<CancelResponse> {
        let request = CancelRequest {
            key: key.into(),
            session_id: write.session.clone(),
            sequence: write.sequence,
            keyspace: wire_name(keyspace),
            ..CancelRequest::default()
        };
        let options = CallOptions {
            route: Route::Leader,
            class: RetryClass::SessionWrite,
            session: SessionMode::Explicit(write.clone()),
            slot: None,
            deadline: self.inner.deadline(None),
        };
        self.inner.execute(request, options).await
    }

    /// Returns the session token, which covers every response that this client has seen.
    ///
    /// Pass it to another client's [`absorb_token`](Self::absorb_token) to make that client's
    /// session reads at least as recent. It is not a credential.
    #[must_use]
    pub fn session_token(&self) -> SessionToken {
        self.inner.tokens.get()
    }

    /// Merges a session token, so that later session reads are at least as recent as `token`.
    pub fn absorb_token(&self, token: &SessionToken) {
        self.inner.tokens.merge(token, &self.inner.router);
    }

    /// Clears the session token. Call this after a forced recovery has changed the cluster's
    /// history.
    pub fn reset_token(&self) {
        self.inner.tokens.reset();
    }

    /// Returns the cached cluster map, or `None` if none has been fetched. Sends no request.
    #[must_use]
    pub fn known_map(&self) -> Option<ClusterMap> {
        let table = self.inner.router.table();
        (table.map.epoch != 0).then(|| table.map.clone())
    }

    /// Returns the shard that owns `key` in the cached cluster map, for grouping keys into batches.
    /// Sends no request, so the shard may have split since.
    #[must_use]
    pub fn known_shard(&self, key: &[u8]) -> Option<u64> {
        let table = self.inner.router.table();
        table.shard_of(self.keyspace_name(), key).map(|position| table.shard(position).id)
    }

    /// Checks that all endpoints that have responded belong to one cluster. Sends no request.
    ///
    /// Other calls check this automatically, so it is only needed with [`Client::status`] and
    /// [`Client::infos`].
    ///
    /// # Errors
    /// [`Error::Invalid`], with a message that lists the endpoints of each cluster, or
    /// [`Error::Refused`] if the cluster was [replaced](Error::is_cluster_replaced).
    pub fn check_endpoints(&self) -> Result<()> {
        self.inner.clusters.check().map_err(|error| error.into_error(""))
    }

    /// Returns whether no cluster seems to run: none has responded, and every endpoint refused the
    /// last connection attempt. Sends no request.
    #[must_use]
    pub fn finds_no_cluster(&self) -> bool {
        self.known_map().is_none() && self.inner.router.seeds_are_refused()
    }

    /// Returns the id and advertised address of each node to which the last connection attempt
    /// failed, ordered by id. Sends no request.
    ///
    /// Requests for these nodes are forwarded by the configured endpoints, which are never listed.
    #[must_use]
    pub fn unreachable_nodes(&self) -> Vec<(u64, String)> {
        let unreachable = self.inner.router.unreachable().into_iter();
        unreachable.map(|(id, connection)| (id, connection.address().to_owned())).collect()
    }
}
