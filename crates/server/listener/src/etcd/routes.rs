//! What the connections of an etcd listener share, and when it takes their requests.

use std::sync::Arc;
use std::time::Duration;

use hyper::http::HeaderMap;
use quorate_admission::Budget;
use quorate_config::Config;
use quorate_etcd::EtcdApi;
use quorate_proto::method::Method;
use quorate_proto::v1::NodePhase;
use quorate_router::context::given_timeout;
use quorate_router::node_context::NodeContextCell;
use quorate_service::health::Health;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

use crate::dispatch::RouteTable;
use crate::health;

/// A node with open storage is ready after about this long, even if a shard has no leader.
const START_WAIT_MAX: Duration = Duration::from_millis(10_500);

/// What an etcd listener serves.
#[derive(Clone)]
pub struct EtcdRoutes {
    pub(super) api: EtcdApi,
    pub(super) cell: NodeContextCell,
    pub(super) config: Arc<Config>,
    pub(super) health: Health,
    pub(super) health_routes: RouteTable,
    /// The streams that all connections together may have beyond `--max-calls-per-connection`.
    pub(crate) extra_streams: Budget,
}

impl EtcdRoutes {
    /// Creates the routes to the API of a keyspace, and to the node's gRPC health service.
    #[must_use]
    pub fn new(api: EtcdApi, cell: NodeContextCell, config: Arc<Config>, health: Health) -> Self {
        let routes = Routes::new(health::server(health.clone())).prepare();
        let health_routes = RouteTable { routes, peers: None, direct: None };
        // Many clients open a stream for each watcher, and another for each lease.
        let extra_streams = Budget::new(2 * config.max_watches as u64);
        Self { api, cell, config, health, health_routes, extra_streams }
    }

    /// Returns the HTTP/2 limit on the streams of a connection. At that limit, a client would wait
    /// without an error, so it lets a stream reach the refusal that explains it.
    pub(crate) fn streams_max(&self) -> u32 {
        2 * self.config.max_calls_per_connection + self.extra_streams.limit() as u32 + 1
    }

    /// Waits until the node has opened its storage, or has failed to.
    pub(crate) async fn wait_for_storage(&self) {
        self.wait_for_start(|cell| cell.get().is_some()).await;
    }

    pub(super) fn is_starting(&self) -> bool {
        matches!(self.cell.lifecycle.phase(), NodePhase::Forming | NodePhase::Starting)
    }

    /// Waits until the node has started, or has come far enough.
    async fn wait_for_start(&self, suffices: impl Fn(&NodeContextCell) -> bool) {
        let (mut life, mut auth) =
            (self.cell.lifecycle.subscribe(), self.cell.authorizer.subscribe());
        while self.is_starting() && !self.cell.lifecycle.is_out() && !suffices(&self.cell) {
            // Both senders live as long as `self`.
            tokio::select! {
                _ = life.changed() => {}
                _ = auth.changed() => {}
            }
        }
    }

    /// Delays a request that a starting node would refuse, for a part of its timeout.
    pub(super) async fn delay_for_start(&self, method: Method, headers: &HeaderMap) {
        let given = given_timeout(&MetadataMap::from_headers(headers.clone()));
        let patience = given.map_or(START_WAIT_MAX, |given| START_WAIT_MAX.min(given / 4 * 3));
        let is_served_early = matches!(method, Method::EtcdLeaseKeepAlive | Method::EtcdStatus);
        let started = self.wait_for_start(|cell| {
            is_served_early && cell.lifecycle.is_member() && cell.authorizer.is_confirmed()
        });
        // The request is then refused, unless it is a stale read.
        let _ = timeout(patience, started).await;
    }
}
