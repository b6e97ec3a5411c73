//! The console of a dev cluster. It forwards the API to a running node, so that it outlives any of
//! them, and has the playground's controls, which therefore do not exist in a node.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_gateway::{HttpError, browser, failure_response, json_response};
use quorate_proto::v1::Reason;
use quorate_tls::Dialer;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::child::{DevNode, ProcessState};
use super::console::{self, ConsoleCommand};
use super::network::Cuts;
use super::probe;

/// The request header that selects a node.
const NODE_HEADER: &str = "quorate-dev-node";
const COMMAND_BYTES_MAX: usize = 256;

#[derive(Clone, Copy)]
struct Target {
    id: u16,
    client: SocketAddr,
    http: SocketAddr,
    state: ProcessState,
    /// The number of its links that are cut.
    cuts: usize,
    /// When one of those two last changed.
    since: Instant,
}

pub(super) struct Proxy {
    cluster: Mutex<(Vec<Target>, Cuts)>,
    commands: mpsc::Sender<ConsoleCommand>,
    /// What the last node that responded said.
    has_auth: AtomicBool,
}

impl Proxy {
    pub fn new(commands: mpsc::Sender<ConsoleCommand>) -> Arc<Self> {
        Arc::new(Self { cluster: Mutex::default(), commands, has_auth: AtomicBool::new(false) })
    }

    /// Starts serving, and returns the address.
    pub fn spawn(self: Arc<Self>, listener: TcpListener) -> io::Result<SocketAddr> {
        listener.set_nonblocking(true)?;
        let (address, listener) =
            (listener.local_addr()?, tokio::net::TcpListener::from_std(listener)?);
        let listener = axum::serve::ListenerExt::tap_io(listener, |it| _ = it.set_nodelay(true));
        tokio::spawn(
            axum::serve(listener, axum::Router::new().fallback(handle).with_state(self))
                .into_future(),
        );
        Ok(address)
    }

    pub fn update(&self, nodes: &[DevNode], all_cuts: &Cuts) {
        let mut cluster = self.cluster.lock();
        let targets = nodes.iter().map(|node| {
            let (id, state) = (node.spec.id, node.state());
            let cuts = nodes.iter().filter(|it| all_cuts.separates(id, it.spec.id)).count();
            let known = cluster.0.iter().find(|it| (it.id, it.state, it.cuts) == (id, state, cuts));
            Target {
                id,
                client: node.spec.client,
                http: node.spec.http,
                state,
                cuts,
                since: known.map_or_else(Instant::now, |it| it.since),
            }
        });
        *cluster = (targets.collect(), all_cuts.clone());
    }

    /// Returns the running nodes, first those that are most likely to have a quorum and be ready.
    fn running(&self) -> Vec<Target> {
        let mut targets = self.cluster.lock().0.clone();
        targets.retain(|it| matches!(it.state, ProcessState::Running(_)));
        targets.sort_by_key(|it| (it.cuts, it.since));
        targets
    }

    async fn serve(&self, head: Parts, body: Body) -> Result<Response, HttpError> {
        browser::check_site(&head, &[])?;
        if let Some(page) = browser::page(&head, quorate_console::FILES) {
            return Ok(page.map(Body::from));
        }
        let (status, body) = match (head.method.as_str(), head.uri.path()) {
            ("GET", "/dev/nodes") => (StatusCode::OK, self.describe().await?),
            ("POST", "/dev/command") => (StatusCode::ACCEPTED, self.submit(body).await?),
            _ => return self.forward(head, body).await,
        };
        let mut response = json_response(&body).map(Body::from);
        *response.status_mut() = status;
        Ok(response)
    }

    /// Rights cannot be checked without a quorum, which is when the controls are needed.
    async fn check_open(&self) -> Result<(), HttpError> {
        let nodes = Vec::from_iter(self.running().iter().map(|it| it.client));
        let reports = probe::fetch_all(&Dialer::default(), nodes).await.into_iter().flatten();
        let verdict = reports.map(|it| it.phase == probe::AUTH_REQUIRED).max();
        verdict.into_iter().for_each(|it| self.has_auth.store(it, Ordering::Relaxed));
        if self.has_auth.load(Ordering::Relaxed) {
            let message = "the playground is off while authentication is on; use the terminal";
            return Err(HttpError::new(Reason::PermissionDenied, message));
        }
        Ok(())
    }

    async fn describe(&self) -> Result<Value, HttpError> {
        self.check_open().await?;
        let (targets, cuts) = &*self.cluster.lock();
        let nodes = targets.iter().map(|it| {
            let state = match it.state {
                ProcessState::Running(_) => "running",
                ProcessState::Paused(_) => "paused",
                ProcessState::Stopped => "stopped",
            };
            json!({ "id": it.id, "state": state })
        });
        Ok(json!({ "nodes": Value::from_iter(nodes), "cuts": cuts.0 }))
    }

    async fn submit(&self, body: Body) -> Result<Value, HttpError> {
        self.check_open().await?;
        let invalid = |message: String| HttpError::new(Reason::BadRequest, message);
        let line = to_bytes(body, COMMAND_BYTES_MAX).await.unwrap_or_default();
        match console::parse(&String::from_utf8_lossy(&line)).map_err(invalid)? {
            None | Some(ConsoleCommand::Quit | ConsoleCommand::Help | ConsoleCommand::Status) => {
                Err(invalid("expected kill, pause, start, add, partition, cut or heal".into()))
            }
            Some(command) => match self.commands.send(command).await {
                Ok(()) => Ok(json!({})),
                Err(_) => Err(HttpError::new(Reason::Draining, "the cluster is stopping")),
            },
        }
    }

    async fn forward(&self, head: Parts, body: Body) -> Result<Response, HttpError> {
        let mut targets = self.running();
        let chosen = head.headers.get(NODE_HEADER);
        targets.retain(|it| chosen.is_none_or(|id| *id == it.id.to_string()));
        let message =
            if chosen.is_some() { "that node is not running" } else { "no node is running" };
        for Target { id, http, .. } in targets {
            let Ok(stream) = TcpStream::connect(http).await else { continue };
            let _ = stream.set_nodelay(true);
            let lost =
                |_| HttpError::new(Reason::OutcomeUnknown, format!("n{id} closed the connection"));
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
            tokio::spawn(connection);
            return Ok(sender
                .send_request(Request::from_parts(head, body))
                .await
                .map_err(lost)?
                .map(Body::new));
        }
        Err(HttpError::new(Reason::Starting, message))
    }
}

async fn handle(State(proxy): State<Arc<Proxy>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let served = proxy.serve(head.clone(), body).await;
    let mut response = served.unwrap_or_else(|it| failure_response(&head, it).map(Body::from));
    browser::protect(response.headers_mut());
    response
}
