//! Admission of connections to a listener, and their lifetimes: a connection is new until its first
//! request shows that the caller is a client, or its proof that it is a peer; then it gets a place
//! of that kind.
//!
//! Clients and peers have separate places, so that neither can block the other, and none is given
//! for what a caller says of itself. New connections have a few places for a short time: one that
//! is still new at its deadline is closed, and when all places are used the oldest is closed, so
//! that silent sockets and strangers do not block others.
//!
//! A client keeps its place while it uses it: a connection without a call in flight is closed after
//! its idle time, an old one is closed when its calls have ended, and if no place is free the
//! client that was idle for longest yields its place. Peers keep theirs.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_config::{Config, Key};
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::v1::{Failure, Reason};
use quorate_service::context::Context;
use quorate_service::metrics::ServiceMetrics;
use quorate_service::outcome::Subject;
use quorate_transport::{CALL_PROOF, Entrance, PeerService};
use rand::Rng;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status};
use tracing::{debug, warn};

use crate::metrics::ListenerMetrics;

/// Connections of peers: three of each other node (control, bulk, snapshot), one with the calls and
/// one with the streams of operations that it passes on, and twice as many while old ones end.
pub const PEERS_MAX: usize = 192;
/// Connections whose callers have no place so far. `limits.rs` counts their files.
pub const PENDING_MAX: usize = 256;
/// Connections that have yielded their places and are not closed yet. `limits.rs` counts their
/// files.
pub const EVICTED_MAX: u64 = 64;
/// A connection that is still new gets a GOAWAY after this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may then take to close. It counts as new meanwhile, and a call that crosses the
/// GOAWAY is still served.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a connection may take to close after it was asked to: the longest call, and a margin.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(TIMEOUT_MAX.as_secs() + 5);
/// The same for a connection without a call in flight that has yielded its place.
const EVICT_TIMEOUT: Duration = Duration::from_secs(1);
/// Fraction of the setting by which idle times and ages differ between connections, so that clients
/// that connected together do not all reconnect together.
const JITTER: f64 = 0.1;

/// The limits of a listener.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimits {
    /// Places of clients.
    pub(crate) clients: usize,
    /// A client is asked to close after this time without a call in flight.
    pub(crate) idle: Duration,
    /// A client is asked to close its connection at this age.
    pub(crate) age: Duration,
    /// A connection without a request is asked to close after this time.
    pub(crate) first_request: Duration,
}

impl ConnectionLimits {
    /// The limits of a listener for clients.
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            clients: config.max_connections,
            idle: config.max_connection_idle,
            age: config.max_connection_age,
            first_request: FIRST_REQUEST_TIMEOUT,
        }
    }
}

/// The places of one listener.
pub(crate) struct ConnectionLimiter {
    limits: ConnectionLimits,
    /// Clients that have a place.
    clients: Mutex<HashMap<u64, Arc<ConnectionSlot>>>,
    peers: Arc<Semaphore>,
    /// The id of the next place.
    next: AtomicU64,
    evicted: AtomicU64,
    metrics: Arc<ListenerMetrics>,
}

impl ConnectionLimiter {
    /// Places for the clients of `limits`, and for peers.
    pub(crate) fn new(limits: ConnectionLimits, metrics: Arc<ListenerMetrics>) -> Self {
        Self {
            limits,
            clients: Mutex::default(),
            peers: Arc::new(Semaphore::new(PEERS_MAX)),
            next: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            metrics,
        }
    }

    /// The place of a connection that was just accepted.
    pub(crate) fn register(self: &Arc<Self>) -> Arc<ConnectionSlot> {
        self.metrics.connections.inc();
        let now = Instant::now();
        let ConnectionLimits { idle, age, first_request, .. } = self.limits;
        let factor = rand::rng().random_range(1.0 - JITTER..=1.0 + JITTER);
        Arc::new(ConnectionSlot {
            id: self.next.fetch_add(1, Ordering::Relaxed),
            limiter: self.clone(),
            first_request_by: now + first_request,
            idle: idle.mul_f64(factor),
            ages_at: now + age.mul_f64(factor),
            state: Mutex::new(SlotState::Pending),
            activity: Mutex::new(Activity { calls: 0, idle_since: now }),
            admitted: Notify::new(),
            leaving: CancellationToken::new(),
            closed: CancellationToken::new(),
            verified_proof: OnceLock::new(),
        })
    }

    fn refused(&self, message: &str) {
        self.metrics.connections_refused.inc();
        warn!(why = message, "connection: rejected");
    }

    /// The failure of a call without a place. It reports to clients that other nodes may have one;
    /// a node that forwards a call has no other way to this node.
    fn refusal(&self, caller: CallerKind, message: String) -> Failure {
        let refused = Failure::of(Reason::Overloaded, message);
        match caller {
            CallerKind::Peer => refused,
            CallerKind::Client | CallerKind::Probe => Failure {
                only_this_node: true,
                limit: self.limits.clients as u64,
                config_key: Key::MaxConnections.name().to_owned(),
                ..refused
            },
        }
    }

    /// The sentence for a caller beyond the limit.
    fn full(&self, caller: CallerKind) -> String {
        match caller {
            CallerKind::Client | CallerKind::Probe => format!(
                "this node already serves {} client connections, and none is idle; the limit is \
                 --{}",
                self.limits.clients,
                Key::MaxConnections
            ),
            CallerKind::Peer => {
                format!("this node already serves {PEERS_MAX} connections of nodes")
            }
        }
    }

    /// Makes room for a client: the client that was idle for longest yields its place, unless
    /// [`YIELDED_MAX`] such connections are not closed yet. Returns whether there is room now.
    fn ensure_capacity(&self, clients: &mut HashMap<u64, Arc<ConnectionSlot>>) -> bool {
        if clients.len() < self.limits.clients {
            return true;
        }
        if self.evicted.load(Ordering::Relaxed) >= EVICTED_MAX {
            return false;
        }
        let idle = clients.values().filter_map(|slot| Some((slot.idle_since()?, slot.id)));
        let Some((_, id)) = idle.min() else { return false };
        let Some(slot) = clients.remove(&id) else { return false };
        slot.evict();
        true
    }
}

/// The kind of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerKind {
    /// A client.
    Client,
    /// A client that asks for the health of the node: it is answered even if no place is free,
    /// otherwise a busy node would look like a dead one.
    Probe,
    /// Another node.
    Peer,
}

/// The place of one connection. It ends with the connection, though calls may keep it longer.
pub(crate) struct ConnectionSlot {
    id: u64,
    limiter: Arc<ConnectionLimiter>,
    first_request_by: Instant,
    /// How long the connection may be idle.
    idle: Duration,
    ages_at: Instant,
    /// Locked after the clients of the listener if both are locked.
    state: Mutex<SlotState>,
    /// Locked last.
    activity: Mutex<Activity>,
    /// Notified when the connection gets a place among the clients.
    admitted: Notify,
    leaving: CancellationToken,
    closed: CancellationToken,
    /// The proof of the first call that a node has passed on here. Such a node sends the same with
    /// every call, so that it is compared and not computed again.
    verified_proof: OnceLock<MetadataValue<Ascii>>,
}

enum SlotState {
    Pending,
    /// Among the clients.
    Client,
    /// It was among the clients, and another one has its place now.
    Evicted,
    /// Among the peers.
    Peer {
        _permit: OwnedSemaphorePermit,
    },
    Ended,
}

struct Activity {
    /// Calls in flight.
    calls: usize,
    /// The end of the last call, or the beginning of the connection.
    idle_since: Instant,
}

/// A call in flight, until it is dropped.
pub(crate) struct RequestGuard(Arc<ConnectionSlot>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.calls -= 1;
        activity.idle_since = Instant::now();
    }
}

impl ConnectionSlot {
    /// When the connection is closed by force if it is still new.
    pub(crate) fn deadline(&self) -> Instant {
        self.first_request_by + GOAWAY_TIMEOUT
    }

    /// Whether the connection is open and has no place among clients or peers.
    pub(crate) fn is_pending(&self) -> bool {
        matches!(*self.state.lock(), SlotState::Pending)
    }

    /// Whether the connection has a place of clients.
    pub(crate) fn is_client(&self) -> bool {
        matches!(*self.state.lock(), SlotState::Client)
    }

    /// Whether the connection has a place of peers.
    pub(crate) fn is_peer(&self) -> bool {
        matches!(*self.state.lock(), SlotState::Peer { .. })
    }

    /// Cancelled when the connection is to be closed regardless of calls in flight.
    pub(crate) fn closed(&self) -> &CancellationToken {
        &self.closed
    }

    /// Cancelled when the connection is to be closed in order, and when it has ended.
    pub(crate) fn leaving(&self) -> &CancellationToken {
        &self.leaving
    }

    /// Where the calls of the connection are counted.
    pub(crate) fn metrics(&self) -> &Arc<ServiceMetrics> {
        &self.limiter.metrics.service
    }

    /// Counts a call.
    pub(crate) fn begin(self: &Arc<Self>) -> RequestGuard {
        self.activity.lock().calls += 1;
        RequestGuard(self.clone())
    }

    /// The end of the last call; `None` while a call is in flight.
    fn idle_since(&self) -> Option<Instant> {
        let activity = self.activity.lock();
        (activity.calls == 0).then_some(activity.idle_since)
    }

    /// Waits until the connection is to be closed in order, or has ended.
    pub(crate) async fn until_shutdown(&self) {
        while !self.leaving.is_cancelled() {
            let check_at = self.check_expiry(Instant::now());
            tokio::select! {
                () = self.leaving.cancelled() => {}
                () = self.admitted.notified() => {}
                () = sleep_until(check_at) => {}
            }
        }
    }

    /// Asks an unused, idle or old connection to close. Returns the time of the next check.
    fn check_expiry(&self, now: Instant) -> Instant {
        if self.is_pending() {
            if now < self.first_request_by {
                return self.first_request_by;
            }
            self.expire_unused();
        }
        if !matches!(*self.state.lock(), SlotState::Client) {
            return now + self.idle;
        }
        let idle_until = self.idle_since().unwrap_or(now) + self.idle;
        let cause = match () {
            () if self.ages_at <= now => &self.limiter.metrics.closed_aged,
            () if idle_until <= now => &self.limiter.metrics.closed_idle,
            () => return idle_until.min(self.ages_at),
        };
        cause.inc();
        self.leaving.cancel();
        now + self.idle
    }

    /// Waits for the longest time that a connection may take to close in order.
    pub(crate) async fn until_overdue(&self) {
        let is_evicted = matches!(*self.state.lock(), SlotState::Evicted);
        if is_evicted {
            sleep(EVICT_TIMEOUT).await;
            // A call may have begun before the client received the request to close.
            if self.idle_since().is_some() {
                return;
            }
        }
        sleep(SHUTDOWN_TIMEOUT).await;
    }

    /// Closes the connection regardless of calls in flight.
    pub(crate) fn close(&self) {
        debug!("connection: closed by force, the client did not close it in time");
        self.closed.cancel();
    }

    /// Closes the connection if it is still new at its deadline.
    pub(crate) fn close_overdue(&self) {
        if self.is_pending() {
            self.expire_unused();
            self.closed.cancel();
        }
    }

    /// Asks a connection that has sent no request in time to close, and counts it once.
    fn expire_unused(&self) {
        if !self.leaving.is_cancelled() {
            debug!(after = ?self.limiter.limits.first_request, "connection: closed, it sent no request");
            self.limiter.metrics.connections_refused.inc();
            self.leaving.cancel();
        }
    }

    /// Closes the connection, which is new, because newer ones need its place.
    pub(crate) fn evict_pending(&self) {
        self.limiter.refused("too many connections without a request");
        self.closed.cancel();
    }

    /// Frees the place: the connection has ended.
    pub(crate) fn release(&self) {
        let before = std::mem::replace(&mut *self.state.lock(), SlotState::Ended);
        match before {
            SlotState::Ended => return,
            SlotState::Client => drop(self.limiter.clients.lock().remove(&self.id)),
            SlotState::Evicted => drop(self.limiter.evicted.fetch_sub(1, Ordering::Relaxed)),
            SlotState::Pending | SlotState::Peer { .. } => {}
        }
        self.limiter.metrics.connections.dec();
        self.leaving.cancel();
    }

    /// Yields the place to another connection.
    fn evict(&self) {
        let mut state = self.state.lock();
        if matches!(*state, SlotState::Client) {
            *state = SlotState::Evicted;
            self.limiter.evicted.fetch_add(1, Ordering::Relaxed);
            self.limiter.metrics.closed_yielded.inc();
            drop(state);
            self.leaving.cancel();
        }
    }

    /// Gets a place for the caller, unless the connection has one.
    fn take(self: &Arc<Self>, caller: CallerKind) -> Result<(), String> {
        if !self.is_pending() {
            return Ok(());
        }
        let taken = match caller {
            CallerKind::Client | CallerKind::Probe => self.take_client_slot(),
            CallerKind::Peer => self.take_peer_slot(),
        };
        match taken {
            true => Ok(()),
            false if caller == CallerKind::Probe => Ok(()),
            false => Err(self.limiter.full(caller)),
        }
    }

    /// Gets a place for the caller of this request, unless the connection has one.
    ///
    /// # Errors
    /// The status for the caller when no place is free.
    fn admit(self: &Arc<Self>, caller: CallerKind, request: &Request<()>) -> Result<(), Status> {
        self.take(caller).map_err(|message| {
            self.limiter.refused(&message);
            // Only its message shows whether the call is a write with a session, and it is not
            // read here: the reported outcome is true of every write.
            let failure = Subject::Attempt.report(self.limiter.refusal(caller, message));
            Context::of(request.metadata()).status(&failure)
        })
    }

    fn take_client_slot(self: &Arc<Self>) -> bool {
        let mut clients = self.limiter.clients.lock();
        // Another request of the connection may have been first, or the connection has ended.
        if !self.is_pending() {
            return true;
        }
        if !self.limiter.ensure_capacity(&mut clients) {
            return false;
        }
        let mut state = self.state.lock();
        if matches!(*state, SlotState::Pending) {
            *state = SlotState::Client;
            clients.insert(self.id, self.clone());
            self.admitted.notify_one();
        }
        true
    }

    fn take_peer_slot(&self) -> bool {
        let Ok(permit) = self.limiter.peers.clone().try_acquire_owned() else { return false };
        let mut state = self.state.lock();
        if matches!(*state, SlotState::Pending) {
            *state = SlotState::Peer { _permit: permit };
        }
        true
    }
}

/// The interceptor of a service: a request of a new connection gets a place for it, or is rejected.
pub(crate) fn admit(
    caller: CallerKind,
) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |request| {
        let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>() else {
            return Ok(request);
        };
        slot.admit(caller, &request)?;
        Ok(request)
    }
}

/// The node that the certificate of a call's connection names.
fn certified(request: &Request<()>) -> Option<u64> {
    match request.extensions().get::<Arc<quorate_auth::Caller>>()?.standing {
        quorate_tls::Standing::Certified(quorate_tls::Name::Node(node)) => Some(node),
        _ => None,
    }
}

/// The interceptor of the service for streams of nodes: a connection gets a place among those of
/// nodes once its caller has proved the secret. Until then it is a new one, which has little time
/// and yields to newer ones: strangers keep no place from a node.
pub(crate) fn admit_peer_stream()
-> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |mut request| {
        if let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>().cloned() {
            let enter = move || {
                let taken = slot.take(CallerKind::Peer);
                taken.inspect_err(|message| slot.limiter.refused(message))
            };
            let entrance = Entrance::new(certified(&request), enter);
            request.extensions_mut().insert(entrance);
        }
        Ok(request)
    }
}

/// The interceptor of a service whose calls come from nodes, which pass them on: each has to prove
/// the secret of the cluster to `gate` before it gets a place, or anything else.
pub(crate) fn admit_forwarded(
    gate: PeerService,
) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + Send + Sync + 'static {
    move |request| {
        let slot = request.extensions().get::<Arc<ConnectionSlot>>();
        let given = request.metadata().get(CALL_PROOF);
        let known = slot.and_then(|slot| slot.verified_proof.get());
        if known.is_none() || known != given {
            gate.check_call(request.metadata(), certified(&request))?;
        }
        if let Some(slot) = slot {
            if let Some(given) = given {
                slot.verified_proof.get_or_init(|| given.clone());
            }
            slot.admit(CallerKind::Peer, &request)?;
        }
        Ok(request)
    }
}
