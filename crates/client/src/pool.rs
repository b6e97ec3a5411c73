//! The connection pool, with one lazily opened connection per address.
//!
//! Each reconnect resolves the name again. Failing connections are avoided while others work.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_proto::pipeline::PipelineSender;
use quorate_tls::Dialer;
use tokio::sync::watch;
use tonic::transport::{Endpoint, Uri};

use crate::channel::{BearerToken, Channel};
use crate::config::ClientConfig;
use crate::flow::FlowControl;
use crate::stream_pool::{StreamPool, StreamSlot};
use crate::stub;

/// The initial delay before reconnecting. It doubles up to [`RECONNECT_BACKOFF_MAX`].
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(100);
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// How long a node is avoided after a timeout or a node-specific rejection.
const SUSPECT_DURATION: Duration = Duration::from_secs(1);

/// How often a request connects again to get past nodes behind one address that do not serve.
pub(crate) const RECONNECTS_MAX: usize = 8;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Connections to every address used so far. The cluster map bounds their number.
#[derive(Debug)]
pub(crate) struct Pool {
    connect_timeout: Duration,
    /// An error if an endpoint requires TLS but none is configured.
    dialer: Result<Dialer, &'static str>,
    bearer: BearerToken,
    all: Mutex<HashMap<String, Arc<Connection>>>,
    /// Connections to the individual addresses of DNS names. Each closes when its record
    /// disappears.
    resolved: Mutex<Vec<Weak<Connection>>>,
}

impl Pool {
    pub fn new(config: &ClientConfig) -> Pool {
        let (connect_timeout, bearer) = (config.connect_timeout, BearerToken::default());
        let dialer = config.lack().map_or_else(|| Ok(config.dialer.clone()), Err);
        Pool { connect_timeout, dialer, bearer, all: Mutex::default(), resolved: Mutex::default() }
    }

    /// Replaces the bearer token. Open pipelines carry the old token, so they are replaced too.
    pub fn set_bearer_token(&self, token: &str) -> crate::error::Result<()> {
        self.bearer.set(token)?;
        self.all.lock().values().for_each(|connection| connection.state.lock().pipeline = None);
        for connection in self.resolved.lock().iter().filter_map(Weak::upgrade) {
            connection.state.lock().pipeline = None;
        }
        Ok(())
    }

    /// Returns the connection to `address`, which may not be open yet.
    pub fn connection(&self, address: &str) -> Arc<Connection> {
        let mut all = self.all.lock();
        if let Some(connection) = all.get(address) {
            return Arc::clone(connection);
        }
        let connection = Arc::new(Connection::new(address, None, self));
        all.insert(address.to_owned(), Arc::clone(&connection));
        connection
    }

    /// Creates a connection to one of the addresses of `name`, a `host:port`.
    pub fn resolved(&self, name: &str, address: SocketAddr) -> Arc<Connection> {
        let connection = Arc::new(Connection::new(&address.to_string(), Some(name), self));
        let mut resolved = self.resolved.lock();
        resolved.retain(|other| other.strong_count() > 0);
        resolved.push(Arc::downgrade(&connection));
        connection
    }
}

/// The health of a connection, for routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionHealth {
    /// Open, or not tried yet.
    Healthy,
    /// Used only as a last resort, because of a recent connection failure, timeout or rejection.
    Suspect,
}

/// The connection to one address.
#[derive(Debug)]
pub(crate) struct Connection {
    address: String,
    /// The `host:port` that resolved to `address`, if it is one of several.
    name: Option<String>,
    endpoint: Result<(Endpoint, Dialer), String>,
    bearer: BearerToken,
    state: Mutex<ConnectionState>,
    /// Held while one task connects, so that the others wait for its result instead of connecting
    /// too.
    connecting: tokio::sync::Mutex<()>,
    /// Held while one task asks the node for its cluster.
    identifying: tokio::sync::Mutex<()>,
    probing: watch::Sender<bool>,
    has_connected: AtomicBool,
    /// Set when a `GetMap` times out while its response is arriving.
    pub has_slow_map: AtomicBool,
    /// Set if the node does not implement `Pipeline`.
    pipeline_unsupported: AtomicBool,
    flow: FlowControl,
    streams: StreamPool,
}

#[derive(Debug, Default)]
struct ConnectionState {
    channel: Option<Channel>,
    /// Incremented on each connect, so that a late failure of an old channel does not close the new
    /// one.
    generation: u64,
    /// The pipeline, and the generation of the channel that carries it.
    pipeline: Option<(u64, PipelineSender)>,
    failed: Option<ConnectFailure>,
    suspect_until: Option<Instant>,
    /// When the node last responded.
    last_response: Option<Instant>,
    /// When the map was last fetched from this address.
    served_map: Option<Instant>,
    /// When the node last proved that it belongs to the client's cluster, or refused to say.
    identified: Option<Instant>,
}

#[derive(Clone, Debug)]
struct ConnectFailure {
    error: String,
    refused: bool,
    until: Instant,
    backoff: Duration,
}

impl Connection {
    fn new(address: &str, name: Option<&str>, pool: &Pool) -> Connection {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .and_then(|e| {
                e.connect_timeout(pool.connect_timeout)
                    .tcp_nodelay(true)
                    .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
                    .keep_alive_timeout(KEEPALIVE_TIMEOUT)
                    .keep_alive_while_idle(true)
                    .user_agent(concat!("quorate-client/", env!("CARGO_PKG_VERSION")))
            })
            .map_err(|e| format!("`{address}` is not an address: {e}"))
            .and_then(|endpoint| {
                let dialer = pool.dialer.clone()?;
                let Some(name) = name else { return Ok((endpoint, dialer)) };
                // Certificates and proxies know the name, not its addresses.
                let origin = Uri::try_from(format!("http://{name}")).map_err(|e| e.to_string())?;
                let dialer = dialer.for_host(origin.host().unwrap_or_default())?;
                Ok((endpoint.origin(origin), dialer))
            });
        Connection {
            address: address.to_owned(),
            name: name.map(str::to_owned),
            endpoint,
            bearer: pool.bearer.clone(),
            state: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
            identifying: tokio::sync::Mutex::default(),
            probing: watch::Sender::new(false),
            has_connected: AtomicBool::new(false),
            has_slow_map: AtomicBool::new(false),
            pipeline_unsupported: AtomicBool::new(false),
            flow: FlowControl::default(),
            streams: StreamPool::default(),
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the endpoint that resolved to this address, if it has several.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns whether `GetMap` has ever succeeded on this address.
    pub fn has_served_map(&self) -> bool {
        self.state.lock().served_map.is_some()
    }

    /// Records a successful `GetMap`.
    pub fn record_map_served(&self) {
        self.state.lock().served_map = Some(Instant::now());
    }

    /// Waits until no other task asks the node for its cluster.
    pub async fn lock_identity(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.identifying.lock().await
    }

    /// Records that the node need not be asked for its cluster for a while.
    pub fn record_identified(&self) {
        self.state.lock().identified = Some(Instant::now());
    }

    pub fn was_identified_within(&self, time: Duration) -> bool {
        self.state.lock().identified.is_some_and(|at| at.elapsed() < time)
    }

    /// Returns the timeout for opening the connection.
    pub fn connect_timeout(&self) -> Duration {
        let endpoint = self.endpoint.as_ref().ok();
        endpoint.and_then(|(endpoint, _)| endpoint.get_connect_timeout()).unwrap_or_default()
    }

    /// Returns the connection's health. Once its backoff has elapsed, a failed connection is
    /// retried in the background, so that another failure delays no call.
    pub fn health(self: &Arc<Self>) -> ConnectionHealth {
        let state = self.state.lock();
        if let Some(failed) = &state.failed {
            if Instant::now() >= failed.until {
                self.probe();
            }
            return ConnectionHealth::Suspect;
        }
        match state.suspect_until {
            Some(until) if Instant::now() < until => ConnectionHealth::Suspect,
            _ => ConnectionHealth::Healthy,
        }
    }

    /// Returns the channel and its generation, connecting first if necessary.
    ///
    /// # Errors
    /// Returns a message if the connection failed, in which case nothing was sent.
    pub async fn channel(&self) -> Result<(Channel, u64), String> {
        if let Some(open) = self.open_channel() {
            return Ok(open);
        }
        let (endpoint, dialer) = self.endpoint.as_ref().map_err(String::clone)?;
        let started = Instant::now();
        let _guard = self.connecting.lock().await;
        if let Some(open) = self.open_channel() {
            return Ok(open);
        }
        if let Some(error) = self.failed_since(started) {
            return Err(error);
        }
        match dialer.connect(endpoint).await {
            Ok(bare) => Ok(self.connected(Channel { bare, bearer: self.bearer.clone() })),
            Err(error) => Err(self.connect_failed(&error)),
        }
    }

    /// Like [`Self::channel`], for a long-lived request, which must keep the slot until it ends.
    pub async fn stream_channel(&self) -> Result<(Channel, StreamSlot), String> {
        let (endpoint, dialer) = self.endpoint.as_ref().map_err(String::clone)?;
        let slot = self.streams.reserve();
        let bare = slot.connect(endpoint, dialer).await.map_err(|error| self.describe(&*error))?;
        Ok((Channel { bare, bearer: self.bearer.clone() }, slot))
    }

    /// Returns the channel's pipeline, opening it if necessary, or `None` if the node does not
    /// support pipelining.
    pub fn pipeline(&self, channel: &Channel, generation: u64) -> Option<PipelineSender> {
        if self.pipeline_unsupported.load(Ordering::Relaxed) {
            return None;
        }
        let mut state = self.state.lock();
        let known = state
            .pipeline
            .as_ref()
            .filter(|(of, pipeline)| *of == generation && pipeline.is_open());
        if let Some((_, pipeline)) = known {
            return Some(pipeline.clone());
        }
        let pipeline = PipelineSender::open(stub::kv(channel.bare.clone()), self.bearer.metadata());
        state.pipeline = Some((generation, pipeline.clone()));
        Some(pipeline)
    }

    /// Records that the node does not implement `Pipeline`.
    pub fn disable_pipeline(&self) {
        self.pipeline_unsupported.store(true, Ordering::Relaxed);
    }

    /// Returns whether the last attempt to connect failed.
    pub fn is_unreachable(&self) -> bool {
        self.state.lock().failed.is_some()
    }

    /// Returns whether the last attempt to connect found nothing listening.
    pub fn is_refused(&self) -> bool {
        self.state.lock().failed.as_ref().is_some_and(|it| it.refused)
    }

    /// Returns the node's flow-control window.
    pub fn flow(&self) -> &FlowControl {
        &self.flow
    }

    /// Returns whether no response at all has arrived since `since`, which distinguishes an
    /// unresponsive node from a slow one.
    pub fn is_unresponsive_since(&self, since: Instant) -> bool {
        self.state.lock().last_response.is_none_or(|last_response| last_response < since)
    }

    /// Returns whether the connection is open, and the node has responded within `time`.
    pub fn has_responded_within(&self, time: Duration) -> bool {
        let state = self.state.lock();
        let last = state.last_response.max(state.served_map);
        state.channel.is_some() && last.is_some_and(|at| at.elapsed() < time)
    }

    /// Records a response from the node.
    pub fn record_response(&self) {
        let mut state = self.state.lock();
        state.last_response = Some(Instant::now());
        if state.suspect_until.is_some() {
            state.suspect_until = None;
        }
    }

    /// Avoids the node for [`SUSPECT_DURATION`].
    pub fn mark_suspect(&self) {
        self.state.lock().suspect_until = Some(Instant::now() + SUSPECT_DURATION);
    }

    /// Closes the connection and avoids the node after a node-specific rejection, such as its
    /// connection limit.
    pub fn record_rejection(&self, generation: u64) {
        self.mark_suspect();
        self.close(generation);
    }

    /// Drops a broken channel; the next call connects again.
    pub fn close(&self, generation: u64) {
        let mut state = self.state.lock();
        if state.generation == generation {
            state.channel = None;
            state.pipeline = None;
        }
    }

    /// Returns the channel and its generation, if there is one.
    pub fn open_channel(&self) -> Option<(Channel, u64)> {
        let state = self.state.lock();
        Some((state.channel.clone()?, state.generation))
    }

    /// Returns the error of a connection attempt that another task made while this one waited.
    fn failed_since(&self, started: Instant) -> Option<String> {
        let state = self.state.lock();
        let failed = state.failed.as_ref()?;
        (failed.until > started + failed.backoff).then(|| failed.error.clone())
    }

    fn connected(&self, channel: Channel) -> (Channel, u64) {
        let mut state = self.state.lock();
        if state.failed.take().is_some() {
            tracing::info!(address = self.address, "connection: open again");
        }
        state.suspect_until = None;
        self.has_connected.store(true, Ordering::Relaxed);
        state.generation += 1;
        state.channel = Some(channel.clone());
        (channel, state.generation)
    }

    fn describe(&self, error: &dyn std::error::Error) -> String {
        let mut cause = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        format!("{} cannot be reached: {cause}", self.name().unwrap_or(&self.address))
    }

    fn connect_failed(&self, error: &(dyn std::error::Error + 'static)) -> String {
        let refused = std::iter::successors(Some(error), |&it| it.source())
            .filter_map(|it| it.downcast_ref::<io::Error>())
            .any(|it| it.kind() == io::ErrorKind::ConnectionRefused);
        let error = self.describe(error);
        let mut state = self.state.lock();
        let backoff = match &state.failed {
            Some(failed) => (failed.backoff * 2).min(RECONNECT_BACKOFF_MAX),
            // Common and harmless, as with the IPv6 address of `localhost`.
            None if self.name.is_some() => RECONNECT_BACKOFF_MIN,
            None => {
                tracing::warn!(
                    address = self.address,
                    error,
                    "connection: failed; other endpoints are used and this one is retried"
                );
                RECONNECT_BACKOFF_MIN
            }
        };
        state.failed = Some(ConnectFailure {
            error: error.clone(),
            refused,
            until: Instant::now() + backoff,
            backoff,
        });
        error
    }

    /// Returns whether the connection has ever been open.
    pub fn has_connected(&self) -> bool {
        self.has_connected.load(Ordering::Relaxed)
    }

    /// Waits for the end of a [probe](Self::probe), if one is running.
    pub async fn probed(&self) {
        let _ = self.probing.subscribe().wait_for(|probing| !probing).await;
    }

    /// Connects in the background.
    pub fn probe(self: &Arc<Self>) {
        if self.probing.send_replace(true) {
            return;
        }
        let this = Arc::clone(self);
        tokio::spawn(async move {
            // The outcome is recorded in the state.
            let _ = this.channel().await;
            this.probing.send_replace(false);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_is_known_by_its_kind() {
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = not_listening.local_addr().unwrap().to_string();
        let connection = Pool::new(&ClientConfig::new([&address]).unwrap()).connection(&address);
        assert!(connection.channel().await.is_err() && connection.is_refused());
        connection.connect_failed(&io::Error::other("Connection refused"));
        assert!(!connection.is_refused());
    }
}
