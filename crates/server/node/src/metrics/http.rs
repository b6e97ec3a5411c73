//! The HTTP server for `/metrics` and the health probes.

use std::collections::VecDeque;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, Version, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::Listener;
use axum::{Extension, Router};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use quorate_listener::wrong_port;
use quorate_process::Fatal;
use quorate_service::health::Health;
use quorate_tls::{Acceptor, TlsStatus};
use tokio::net::TcpListener;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::metrics::Metrics;

/// The most HTTP/2 requests of a connection that are being refused at once.
const REFUSALS_MAX: u32 = 16;

/// The checks behind `/livez`, `/readyz`, `/caughtupz` and `/servingz`.
pub trait HealthSource: Send + Sync + 'static {
    /// Checks that the event loops and the log writer make progress. Never depends on other nodes.
    ///
    /// # Errors
    /// A message that names the stuck component.
    fn live(&self) -> Result<(), String>;

    /// Checks that storage is open and the node has caught up once and is not draining. Never
    /// depends on a single shard's quorum.
    ///
    /// # Errors
    /// The reason why the node is not ready.
    fn ready(&self) -> Result<(), String>;

    /// Checks that the node is ready, and has been current in every group in which it votes.
    ///
    /// # Errors
    /// What the node is waiting for.
    fn caught_up(&self) -> Result<(), String> {
        self.ready()
    }

    /// Checks that the node can serve what other nodes can.
    ///
    /// # Errors
    /// Why it cannot.
    fn serving(&self) -> Result<(), String> {
        self.ready()
    }

    /// Checks that the node may get traffic, and that a rollout may stop the next node.
    ///
    /// # Errors
    /// What the node is waiting for.
    fn caught_up_and_serving(&self) -> Result<(), String> {
        self.serving().and_then(|()| self.caught_up())
    }
}

impl HealthSource for Health {
    fn live(&self) -> Result<(), String> {
        self.check_live()
    }

    fn ready(&self) -> Result<(), String> {
        self.check_ready()
    }

    fn caught_up(&self) -> Result<(), String> {
        self.check_caught_up()
    }

    fn serving(&self) -> Result<(), String> {
        self.check_serving()
    }

    fn caught_up_and_serving(&self) -> Result<(), String> {
        self.check_caught_up_and_serving()
    }
}

/// Maximum concurrent connections, more than scrapers and probes need.
pub const CONNECTIONS: usize = 64;
/// Maximum connection age, longer than a scrape and the usual scrape interval.
const LIFETIME: Duration = Duration::from_secs(90);

struct HttpState {
    metrics: Arc<Metrics>,
    health: Arc<dyn HealthSource>,
    /// Whether the listener is bound to loopback. Other host names are then rejected, to prevent
    /// DNS rebinding through a local browser.
    loopback: bool,
}

/// Opens the listener.
///
/// # Errors
/// The address is in use or cannot be bound.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, Fatal> {
    TcpListener::bind(address).await.map_err(|error| {
        Fatal::AddressTaken(format!(
            "cannot listen on {address} for metrics: {error} (--metrics-listen)"
        ))
    })
}

/// Serves `/metrics` and the health probes until `stop` resolves. Metrics have the same TLS and
/// certificate requirements as the client API. The probes are open to everyone.
pub async fn serve(
    listener: TcpListener,
    tls: Acceptor,
    metrics: Arc<Metrics>,
    health: Arc<dyn HealthSource>,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let state = Arc::new(HttpState { metrics, health, loopback });
    let router = Router::new()
        .route("/metrics", get(scrape))
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/caughtupz", get(caught_up))
        .route("/servingz", get(serving))
        .layer(middleware::from_fn_with_state(state.clone(), refuse_foreign_host))
        .layer(middleware::from_fn(refuse_http2))
        .with_state(state);
    tokio::select! {
        () = stop => {}
        () = serve_bounded(listener, tls.for_pages(), router, CONNECTIONS, LIFETIME) => {}
    }
}

/// Serves with a limit on the number and age of connections, evicting the oldest, so that slow
/// clients cost little. Scrapers reconnect as needed.
async fn serve_bounded(
    mut listener: TcpListener,
    tls: Acceptor,
    router: Router,
    connections: usize,
    lifetime: Duration,
) {
    let (mut served, mut open) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        open.retain(|connection| !connection.is_finished());
        open.drain(..(open.len() + 1).saturating_sub(connections)).for_each(|old| old.abort());
        // Wait for aborted tasks to close their sockets.
        while served.len() > open.len() {
            served.join_next().await;
        }
        let (tls, router) = (tls.clone(), router.clone());
        open.push_back(served.spawn(timeout(lifetime, async move {
            let (stream, standing) = tls.accept(stream).await.ok()?;
            let pages = TowerToHyperService::new(router.layer(Extension(standing)));
            let mut server = auto::Builder::new(TokioExecutor::new());
            server.http2().max_concurrent_streams(REFUSALS_MAX);
            server.serve_connection(TokioIo::new(stream), pages).await.ok()
        })));
    }
}

/// HTTP/2 is understood only to tell a gRPC client that it has the wrong port.
async fn refuse_http2(request: Request, next: Next) -> Response {
    if request.version() != Version::HTTP_2 {
        return next.run(request).await;
    }
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
        return wrong_port("metrics and health probes").map(|()| Body::empty());
    }
    (StatusCode::HTTP_VERSION_NOT_SUPPORTED, "use HTTP/1.1\n").into_response()
}

async fn scrape(
    State(state): State<Arc<HttpState>>,
    Extension(caller): Extension<TlsStatus>,
) -> Response {
    if !matches!(caller, TlsStatus::NotRequired | TlsStatus::Verified(_)) {
        let reason = "the metrics need TLS, and with --client-ca a valid certificate\n";
        return (StatusCode::FORBIDDEN, reason).into_response();
    }
    const TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    // Set on scrape, because the gauge task does not run until the node has started.
    let node = &state.metrics.node;
    node.ready.set(i64::from(state.health.ready().is_ok()));
    node.caught_up.set(i64::from(state.health.caught_up().is_ok()));
    node.serving.set(i64::from(state.health.serving().is_ok()));
    node.live.set(i64::from(state.health.live().is_ok()));
    match state.metrics.encode() {
        Ok(text) => ([(header::CONTENT_TYPE, TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn live(State(state): State<Arc<HttpState>>) -> Response {
    probe_response(state.health.live())
}

async fn ready(State(state): State<Arc<HttpState>>) -> Response {
    probe_response(state.health.ready())
}

/// Older nodes ignore the parameter, so one chart can run the images of both.
async fn caught_up(State(state): State<Arc<HttpState>>, uri: Uri) -> Response {
    probe_response(
        match uri.query().unwrap_or_default().split('&').any(|it| it == "serving=true") {
            true => state.health.caught_up_and_serving(),
            false => state.health.caught_up(),
        },
    )
}

async fn serving(State(state): State<Arc<HttpState>>) -> Response {
    probe_response(state.health.serving())
}

fn probe_response(result: Result<(), String>) -> Response {
    match result {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
    .into_response()
}

async fn refuse_foreign_host(
    State(state): State<Arc<HttpState>>,
    request: Request,
    next: Next,
) -> Response {
    if state.loopback && !is_loopback_host(request.headers()) {
        return (StatusCode::FORBIDDEN, "this listener accepts only requests for localhost\n")
            .into_response();
    }
    next.run(request).await
}

fn is_loopback_host(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else { return true };
    let Ok(host) = host.to_str() else { return false };
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((v6, _)) => v6,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    };
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use quorate_proto::method::Method;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::sync::oneshot;

    /// A node with the given faults.
    #[derive(Default)]
    struct Node {
        not_live: Mutex<Option<String>>,
        not_ready: Mutex<Option<String>>,
    }

    impl HealthSource for Node {
        fn live(&self) -> Result<(), String> {
            self.not_live.lock().clone().map_or(Ok(()), Err)
        }

        fn ready(&self) -> Result<(), String> {
            self.not_ready.lock().clone().map_or(Ok(()), Err)
        }
    }

    async fn get(address: SocketAddr, path: &str, host: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    #[tokio::test]
    async fn silent_clients_yield_to_new_ones() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", axum::routing::get(|| async { "here" }));
        tokio::spawn(serve_bounded(listener, Acceptor::default(), router, 2, LIFETIME));
        let mut silent = Vec::new();
        for _ in 0..2 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET / HT").await.unwrap();
            silent.push(stream);
        }
        assert_eq!(get(address, "/", "localhost").await, (200, "here".to_owned()));
        let closed = timeout(Duration::from_secs(10), silent[0].read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "the oldest is still open");
    }

    #[tokio::test]
    async fn it_serves_metrics_and_verdicts_to_its_own_machine() {
        let metrics = Arc::new(Metrics::new());
        let node = Arc::new(Node::default());
        let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let health: Arc<dyn HealthSource> = node.clone();
        let server =
            tokio::spawn(serve(listener, Acceptor::default(), metrics.clone(), health, async {
                let _ = stopped.await;
            }));

        metrics.service.requests.observe(Method::Put, 0, None, Duration::from_millis(1));
        metrics.queue("inbox").bytes.set(3);
        let (code, text) = get(address, "/metrics", "localhost").await;
        assert_eq!(code, 200);
        for line in [
            r#"quorate_requests_total{method="Put",code="OK",level="none"} 1"#,
            r#"quorate_request_seconds_count{method="Put"} 1"#,
            r#"quorate_queue_bytes{queue="inbox"} 3"#,
            concat!(r#"quorate_build_info{version=""#, env!("CARGO_PKG_VERSION"), r#""} 1"#),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
        assert!(text.contains("\nprocess_resident_memory_bytes "), "{text}");

        assert_eq!(get(address, "/livez", "127.0.0.1:1").await, (200, "ok\n".to_owned()));
        *node.not_ready.lock() = Some("waiting for node 2".to_owned());
        let (_, text) = get(address, "/metrics", "localhost").await;
        assert!(text.contains("\nquorate_ready 0\n"), "{text}");
        assert!(text.contains("\nquorate_live 1\n"), "{text}");
        let waiting = (503, "waiting for node 2\n".to_owned());
        assert_eq!(get(address, "/readyz", "[::1]:80").await, waiting);
        assert_eq!(get(address, "/livez", "localhost:80").await.0, 200);
        *node.not_live.lock() = Some("the log writer is stuck".to_owned());
        assert_eq!(get(address, "/livez", "localhost").await.0, 503);
        assert!(get(address, "/metrics", "localhost").await.1.contains("\nquorate_live 0\n"));
        assert_eq!(get(address, "/other", "localhost").await.0, 404);
        assert_eq!(get(address, "/metrics", "evil.example").await.0, 403);

        stop.send(()).unwrap();
        server.await.unwrap();
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refused = bind(taken.local_addr().unwrap()).await.unwrap_err();
        assert_eq!(refused.code(), 13);
    }
}
