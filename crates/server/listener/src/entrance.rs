//! The one path by which a request of any API reaches its handler. In order:
//!
//! 1. Its headers identify the caller, who must be allowed to use the method.
//! 2. A stream is counted against the limit of the listener.
//! 3. The connection gets a slot, if it has none yet.
//! 4. The body is charged to the budget as it arrives.
//! 5. The request waits for a permit of its connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::http::Response;
use hyper::http::request::Parts;
use quorate_admission::{Budget, Permit};
use quorate_auth::Caller;
use quorate_proto::method::Method;
use quorate_proto::v1::Failure;
use quorate_router::metrics::{Arrival, ShedReason};
use quorate_service::middleware::RequestTracker;
use tonic::{Code, Status};

use crate::acceptor::ConnectionAcceptor;
use crate::bodies::{Api, BodyBudget, RequestBody, RequestProfile, ResponseBody};
use crate::limiter::streams::{HEALTH_WATCH, StreamKind, StreamQueue, is_stream};
use crate::limiter::{CallerKind, ConnectionSlot, RequestGuard};
use crate::payload::Payload;

const TOO_MANY_UNPROVEN: &str = "this connection has not proved the cluster's secret, and has \
                                 too many calls (--max-calls-per-connection)";

/// The limits that the requests of one connection meet.
pub(crate) struct Entrance {
    pub slot: Arc<ConnectionSlot>,
    pub acceptor: Arc<ConnectionAcceptor>,
    pub caller: Arc<Caller>,
    pub bodies: Arc<BodyBudget>,
    /// Limits the short requests that are being served. HTTP/2 cannot tell them from streams.
    pub calls: Budget,
    pub streams: Streams,
}

/// What becomes of the streams beyond the limit of a connection.
pub(crate) enum Streams {
    /// They wait.
    Queued(StreamQueue),
    /// They use this budget of the listener, because etcd's clients open only one connection.
    Shared(Budget),
}

/// What a request must get from its connection.
#[derive(Clone, Copy, Default)]
enum Need {
    #[default]
    Nothing,
    Call,
    Stream(StreamKind),
}

/// What a request holds until its response has been sent.
#[derive(Default)]
pub(crate) struct Entry {
    guard: Option<RequestGuard>,
    need: Need,
    /// The permit to run.
    running: Option<Permit>,
    /// The place of a stream, or of a request beyond the limit of its connection.
    place: Option<Permit>,
    /// Counts the request if no handler does. A draining node waits for it to be dropped.
    pub tracker: Option<Arc<RequestTracker>>,
}

impl Entry {
    /// Lets the connection's next short request run before this response has been sent.
    pub(crate) fn mark_served(&mut self) {
        if matches!(self.need, Need::Call) {
            self.running = None;
        }
    }
}

impl Entrance {
    /// Counts a request as in flight.
    pub(crate) fn begin(&self) -> Entry {
        Entry { guard: Some(self.slot.begin()), ..Entry::default() }
    }

    /// Takes the steps that need only the headers, and returns the caller.
    pub(crate) fn admit(
        &self,
        entry: &mut Entry,
        head: &Parts,
        profile: &mut RequestProfile,
    ) -> Result<Arc<Caller>, Status> {
        let admitted = self.check_headers(entry, head, profile);
        // No handler will see the request, but a flood of them is still a load.
        if admitted.is_err() && !self.acceptor.is_peer_call(head) {
            self.slot.metrics().sample.offer(|| Arrival {
                method: profile.method,
                request: &(),
                keyspace: None,
                user: self.acceptor.user_name(head, profile.api, &self.caller),
                address: self.caller.address,
                is_refused: true,
            });
        }
        admitted
    }

    fn check_headers(
        &self,
        entry: &mut Entry,
        head: &Parts,
        profile: &mut RequestProfile,
    ) -> Result<Arc<Caller>, Status> {
        let (caller, grants_slot) = self.acceptor.screen(head, profile, &self.caller)?;
        // The services for peers authenticate their callers, and only then take a slot.
        if !self.acceptor.is_peer_call(head) {
            profile.user = self.acceptor.user(&caller);
            entry.need = need_of(head, profile);
            self.take_shared_place(entry)?;
            if grants_slot {
                self.take_slot(entry, head, profile)?;
            } else if self.slot.calls() > 1 {
                // A single login may wait behind those of many other connections.
                self.slot.start_deadline();
            }
        }
        // A Pipeline counts its operations individually.
        entry.guard.take_if(|_| profile.method == Some(Method::Pipeline));
        Ok(caller)
    }

    fn take_shared_place(&self, entry: &mut Entry) -> Result<(), Status> {
        let Streams::Shared(shared) = &self.streams else { return Ok(()) };
        let competing = match entry.need {
            Need::Stream(_) => self.slot.calls(),
            Need::Nothing | Need::Call => self.slot.short_calls(),
        };
        let own = self.calls.limit();
        if competing as u64 > own {
            entry.place = Some(shared.try_take(None, 1).ok_or_else(|| {
                self.slot.metrics().shed.record(ShedReason::Streams);
                Status::resource_exhausted(format!(
                    "etcdserver: too many streams; a connection has {own} \
                     (--max-calls-per-connection), and all share {} more (twice --max-watches)",
                    shared.limit()
                ))
            })?);
        }
        Ok(())
    }

    fn take_slot(
        &self,
        entry: &mut Entry,
        head: &Parts,
        profile: &RequestProfile,
    ) -> Result<(), Status> {
        if let (Need::Stream(kind), Some(guard)) = (entry.need, &mut entry.guard)
            && kind != StreamKind::Requests
        {
            guard.count_as_stream(kind).map_err(|it| refusal(profile, it))?;
        }
        let is_probe = head.uri.path().starts_with("/grpc.health.v1.Health/");
        let kind = if is_probe { CallerKind::Probe } else { CallerKind::Client };
        self.slot.admit(kind).map_err(|failure| match profile.api {
            Api::Etcd => refusal(profile, failure),
            Api::Grpc | Api::Http => profile.status(&failure),
        })
    }

    /// Returns a body that is charged as it arrives.
    pub(crate) fn charge(&self, body: Incoming, profile: &RequestProfile) -> RequestBody {
        let drains = profile.api == Api::Http || self.slot.is_peer();
        RequestBody::new(body, profile.clone(), self.bodies.clone(), drains)
    }

    /// Takes the permit of a short request, if that needs no [`Self::wait`].
    pub(crate) fn try_pass(&self, entry: &mut Entry) -> bool {
        match entry.need {
            Need::Nothing => self.slot.is_peer() || !self.acceptor.is_for_peers(),
            Need::Call => {
                entry.running = self.calls.try_take(None, 1);
                entry.running.is_some()
            }
            Need::Stream(_) => false,
        }
    }

    /// Waits until the request may run. It also may if its body has failed, which its handler then
    /// reports.
    pub(crate) async fn wait(
        &self,
        entry: &mut Entry,
        body: Option<&mut RequestBody>,
        profile: &RequestProfile,
    ) -> Result<(), Status> {
        let queue = match (entry.need, &self.streams) {
            // Only a peer may use all the streams that a peer listener allows.
            (Need::Nothing, _) => {
                let refused = || Status::unauthenticated(TOO_MANY_UNPROVEN);
                entry.running = Some(self.calls.try_take(None, 1).ok_or_else(refused)?);
                return Ok(());
            }
            (Need::Stream(_), Streams::Shared(_)) => return Ok(()),
            (Need::Stream(kind), Streams::Queued(queue)) => Some((kind, queue)),
            (Need::Call, _) => None,
        };
        // An unread body would fill the window that the running requests need to finish.
        if let Some(body) = body.filter(|_| !profile.streams)
            && !body.read_ahead().await
        {
            return Ok(());
        }
        let Some((kind, queue)) = queue else {
            entry.running = Some(self.calls.take(None, 1).await);
            return Ok(());
        };
        let (place, running) = queue.enter(kind, self.slot.leaving()).await.map_err(|failure| {
            self.slot.metrics().shed.record(ShedReason::Streams);
            profile.refusal(failure)
        })?;
        (entry.place, entry.running) = (Some(place), running);
        Ok(())
    }

    /// Takes the steps after [`Self::admit`], and returns the body.
    pub(crate) async fn receive(
        &self,
        entry: &mut Entry,
        body: Incoming,
        profile: &RequestProfile,
    ) -> Result<RequestBody, Status> {
        let mut body = self.charge(body, profile);
        if !self.try_pass(entry) {
            // Boxed to keep the future of every request small.
            Box::pin(self.wait(entry, Some(&mut body), profile)).await?;
        }
        Ok(body)
    }

    /// Wraps a response. Without a `profile`, it is exempt from the limits on bodies.
    pub(crate) fn respond(
        &self,
        response: Response<Payload>,
        entry: Entry,
        profile: Option<RequestProfile>,
    ) -> Response<TrackedBody> {
        if profile.as_ref().is_none_or(|it| !it.is_peer_service) {
            self.slot.start_deadline();
        }
        let profile = profile.filter(|it| !it.is_peer_service);
        let body = |body| ResponseBody::new(body, profile, self.bodies.clone());
        response.map(|payload| TrackedBody { body: body(payload), _entry: entry })
    }
}

fn need_of(head: &Parts, profile: &RequestProfile) -> Need {
    Need::Stream(match profile.method {
        // Clients of the gateway send one renewal at a time.
        Some(Method::EtcdLeaseKeepAlive) if !profile.is_framed => return Need::Nothing,
        Some(method) if is_stream(method) => StreamKind::Wait,
        Some(Method::Scan | Method::ExportCrdt) if profile.api == Api::Grpc => StreamKind::Scan,
        _ if profile.streams => StreamKind::Requests,
        _ if head.uri.path() == HEALTH_WATCH => StreamKind::Wait,
        _ => return Need::Call,
    })
}

/// Returns the status for a request that a limit of its listener refuses.
fn refusal(profile: &RequestProfile, failure: Failure) -> Status {
    if profile.api != Api::Etcd {
        return profile.refusal(failure);
    }
    // The Go client resumes a watch only after UNAVAILABLE.
    let is_watch = profile.method == Some(Method::EtcdWatch);
    let code = if is_watch { Code::Unavailable } else { Code::ResourceExhausted };
    Status::new(code, format!("etcdserver: too many requests; {}", failure.message))
}

/// A response body that keeps its request counted as in flight until it is sent or cancelled.
pub(crate) struct TrackedBody {
    body: ResponseBody<Payload>,
    _entry: Entry,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
