//! The listeners of a node, and the services behind them.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::join_all;
use quorate_config::{EtcdEndpoint, HostPort};
use quorate_etcd::{EtcdApi, EtcdShards};
use quorate_listener::{
    ConnectionAcceptor, EtcdRoutes, HttpRoutes, Listener, Services, serve_clients, serve_etcd,
    serve_http, serve_peers,
};
use quorate_process::Fatal;
use quorate_proto::v1::GetDiagnosticsResponse;
use quorate_service::auth::AuthService;
use quorate_service::backup::BackupService;
use quorate_service::cluster::ClusterService;
use quorate_service::crdt::CrdtService;
use quorate_service::history::HistoryService;
use quorate_service::keyspaces::KeyspacesService;
use quorate_service::kv::KvService;
use quorate_service::leases::LeasesService;
use quorate_service::middleware::Middleware;
use quorate_service::monitor::MonitorService;
use quorate_service::txn::TxnService;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::Signal;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::Node;
use crate::metrics::http;
use crate::security;

/// All clients reconnect at once after a restart. The system caps this, on Linux at `somaxconn`.
const BACKLOG: u32 = 65_535;

impl Node {
    /// Starts the listeners, which respond with `STARTING` until the node is ready. Returns a task
    /// that finishes after the last connection of a client.
    pub(super) async fn listen(&self, hangup: Signal) -> Result<JoinHandle<()>, Fatal> {
        let config = &self.config;
        let clients = bind(config.listen, "--listen").await?;
        self.health.clone().start_reporting().await;
        let services = self.services();
        let mut others = Vec::new();
        if let Some(address) = config.http_listen {
            others.push(self.listen_for_http(address, &services).await?);
        }
        for endpoint in &config.etcd_listen {
            others.push(self.listen_for_etcd(endpoint, &services).await?);
        }
        let is_shared = config.shares_listener() && !self.has_secret;
        if let Some(address) = config.peer_listen.filter(|_| !is_shared) {
            let bound = self.peers.spawn(bind(address, "--peer-listen")).await;
            let peers = bound.map_err(|error| Fatal::Bug(error.to_string()))??;
            let acceptor =
                ConnectionAcceptor::for_peers(self.tls.for_peers(), self.peer_service.clone());
            let peers = self.listener(peers, acceptor, &self.stop);
            self.peers.spawn(serve_peers(peers, services.clone(), config));
        }
        if let Some(address) = config.metrics_listen {
            let listener = http::bind(address).await?;
            let (metrics, health) = (self.metrics.clone(), Arc::new(self.health.clone()));
            let (tls, stop) = (self.tls.for_clients(), self.stop.clone().cancelled_owned());
            tokio::spawn(http::serve(listener, tls, metrics, health, stop));
        }
        let (authorizer, health) = (self.cell.authorizer.clone(), self.health.clone());
        tokio::spawn(security::watch(
            self.tls.clone(),
            authorizer,
            health,
            self.metrics.clone(),
            hangup,
        ));
        let acceptor = if is_shared {
            ConnectionAcceptor::shared(self.cell.clone())
        } else {
            ConnectionAcceptor::for_clients(self.tls.for_clients(), self.cell.clone())
        };
        let clients = serve_clients(self.listener(clients, acceptor, &self.stop), services, config);
        let clients = tokio::spawn(async move {
            clients.await;
            join_all(others).await;
        });
        let (node, listen) = (config.node_id.0, config.listen);
        let peers = config.peer_listen.map(tracing::field::display);
        info!(node, %listen, peers, "node: listening");
        Ok(clients)
    }

    fn listener(
        &self,
        socket: TcpListener,
        acceptor: ConnectionAcceptor,
        stop: &CancellationToken,
    ) -> Listener {
        let (bodies, files) = (self.bodies.clone(), self.files.clone());
        Listener { socket, acceptor, bodies, files, stop: stop.clone() }
    }

    async fn listen_for_etcd(
        &self,
        EtcdEndpoint { address, keyspace }: &EtcdEndpoint<SocketAddr>,
        services: &Services,
    ) -> Result<JoinHandle<()>, Fatal> {
        let listener = bind(*address, "--etcd-listen").await?;
        let (cell, config) = (self.cell.clone(), self.config.clone());
        let middleware = Middleware::new(cell.clone(), self.metrics.service.clone());
        let (leases, metrics) = (self.leases.clone(), self.metrics.etcd.clone());
        let (shards, auth) = (services.etcd.clone(), services.auth.clone());
        let series = self.metrics.etcd_series.clone();
        let api = EtcdApi::new(keyspace, middleware, shards, leases, auth, metrics, series);
        let acceptor =
            ConnectionAcceptor::for_clients(self.tls.for_clients().with_http1(), cell.clone());
        let routes = EtcdRoutes::new(api, cell, config.clone(), services.health.clone());
        info!(%address, keyspace, "etcd API: listening");
        let listener = self.listener(listener, acceptor, &self.draining);
        Ok(tokio::spawn(serve_etcd(listener, routes, &config)))
    }

    async fn listen_for_http(
        &self,
        address: SocketAddr,
        services: &Services,
    ) -> Result<JoinHandle<()>, Fatal> {
        let (listener, config) = (bind(address, "--http-listen").await?, self.config.clone());
        let acceptor =
            ConnectionAcceptor::for_clients(self.tls.for_clients().with_http1(), self.cell.clone());
        let routes = HttpRoutes::new(services.clone(), &config, quorate_console::FILES);
        let scheme = if config.cert.is_some() { "https" } else { "http" };
        let url = match address.ip().is_unspecified() {
            true => format!(
                "{scheme}://{}",
                HostPort { port: address.port(), ..config.advertise_client.clone() }
            ),
            false => format!("{scheme}://{address}"),
        };
        info!(url, "console: listening");
        let listener = self.listener(listener, acceptor, &self.stop);
        Ok(tokio::spawn(serve_http(listener, routes, &config)))
    }

    fn monitor(&self, middleware: Middleware, cluster: ClusterService) -> MonitorService {
        let (config, metrics) = (self.config.clone(), self.metrics.clone());
        let diagnostics = Arc::new(move || GetDiagnosticsResponse {
            node_id: config.node_id.0,
            settings: config.values().into_iter().map(|(key, it)| (key.to_string(), it)).collect(),
            metrics: metrics.encode().unwrap_or_default(),
        });
        MonitorService {
            middleware,
            cluster,
            diagnostics,
            cell: self.cell.clone(),
            leases: self.leases.clone(),
            recorder: self.recorder.clone(),
        }
    }

    fn services(&self) -> Services {
        let middleware = Middleware::new(self.cell.clone(), self.metrics.service.clone());
        let cluster = ClusterService::new(
            middleware.clone(),
            self.config.clone(),
            self.health.clone(),
            self.controller.admin_handler(),
        );
        Services {
            cell: self.cell.clone(),
            monitor: self.monitor(middleware.clone(), cluster.clone()),
            kv: KvService::new(middleware.clone()),
            txn: TxnService::new(
                middleware.clone(),
                self.controller.admin_handler(),
                Arc::new(self.shard_leader.clone()),
            ),
            history: HistoryService::new(
                middleware.clone(),
                Arc::new(self.shard_leader.clone()),
                self.watches.clone(),
            ),
            leases: LeasesService::new(middleware.clone(), self.leases.clone()),
            crdt: CrdtService::new(middleware.clone(), self.crdt_replica.clone()),
            backup: BackupService::new(
                middleware.clone(),
                self.controller.keyspace_swapper(),
                Arc::new(self.shard_leader.clone()),
                self.shard_leader.clone(),
                self.crdt_replica.clone(),
                self.leases.clone(),
            ),
            keyspaces: KeyspacesService::new(
                middleware.clone(),
                self.controller.admin_handler(),
                self.controller.keyspace_lister(),
            ),
            auth: AuthService::new(middleware, self.auth.clone(), self.has_secret),
            records: self.auth.clone(),
            cluster,
            peer: self.peer_service.clone(),
            controller: self.controller.clone(),
            shard_leader: self.shard_leader.clone(),
            changes: self.watches.clone(),
            lease_shards: self.leases.clone(),
            crdt_replica: self.crdt_replica.clone(),
            etcd: EtcdShards::new(self.cell.clone()),
            health: self.health.clone(),
        }
    }
}

async fn bind(address: SocketAddr, flag: &str) -> Result<TcpListener, Fatal> {
    let listen = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    listen().map_err(|error| {
        Fatal::AddressTaken(format!("cannot listen on {address}: {error} ({flag})"))
    })
}
