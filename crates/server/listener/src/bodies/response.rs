//! Response bodies that are sent in chunks and reset if the client stops reading.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::http::HeaderMap;
use quorate_admission::Permit;
use tokio::time::Instant;
use tonic::Status;

use super::timer::LazyTimer;
use super::watches::WatchShare;
use super::{BodyBudget, RequestProfile};

/// Bytes passed to HTTP/2 at a time. It buffers them if the client's window is full.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum size of a message's last chunk. No timeout applies after that chunk, so it is copied to
/// keep a stalled client from pinning the whole message in memory.
pub(super) const TAIL_BYTES: usize = 1 << 10;

/// A response body that is charged to the budget until it has been sent.
pub(crate) struct ResponseBody<B> {
    body: B,
    /// `None` if the request is exempt from body limits.
    call: Option<RequestProfile>,
    budget: Arc<BodyBudget>,
    reservation: Permit,
    /// Takes the place of `reservation` in a watch.
    watch: Option<Box<WatchShare>>,
    /// The part of the current frame not yet passed to HTTP/2.
    rest: Bytes,
    /// Budget held for the previous chunk.
    given: u64,
    ended: bool,
}

impl<B> ResponseBody<B> {
    /// Wraps a response body. It must be polled inside [`with_response_timeout`].
    pub(crate) fn new(body: B, call: Option<RequestProfile>, budget: Arc<BodyBudget>) -> Self {
        let is_watch = call.as_ref().is_some_and(|call| call.is_watch);
        let watch = is_watch.then(|| Box::new(WatchShare::new(budget.watches.clone())));
        let user = call.as_ref().and_then(|call| call.user);
        let (reservation, rest) = (budget.bytes.permit(user), Bytes::new());
        Self { body, call, budget, reservation, watch, rest, given: 0, ended: false }
    }

    fn chunk(&mut self) -> Frame<Bytes> {
        let length = match self.rest.len() {
            short @ ..=TAIL_BYTES => short,
            long => (long - TAIL_BYTES).min(CHUNK_BYTES),
        };
        let chunk = self.rest.split_to(length);
        // A tiny response has no reservation.
        self.given = (length as u64).min(self.reservation.amount());
        match &mut self.watch {
            None => set_wait(Some(Wait::Chunk(Instant::now()))),
            Some(watch) if self.rest.is_empty() => {
                watch.reserve(0);
                set_wait(None);
            }
            Some(_) => {}
        }
        Frame::data(if self.rest.is_empty() { Bytes::copy_from_slice(&chunk) } else { chunk })
    }
}

/// With HTTP/1.1, the next request has the same task and must not inherit the wait.
impl<B> Drop for ResponseBody<B> {
    fn drop(&mut self) {
        let _ = WAIT.try_with(|wait| wait.set(None));
    }
}

impl<B: HttpBody<Data = Bytes, Error = Status> + Unpin> HttpBody for ResponseBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let me = &mut *self;
        let Some(call) = &me.call else { return Pin::new(&mut me.body).poll_frame(context) };
        // HTTP/2 polls again only once it had capacity for the previous chunk.
        if me.watch.is_none() {
            set_wait(None);
        }
        me.reservation.shrink(std::mem::take(&mut me.given));
        if !me.rest.is_empty() {
            return Poll::Ready(Some(Ok(me.chunk())));
        }
        if me.ended {
            return Poll::Ready(None);
        }
        if let Some(watch) = &mut me.watch {
            if !call.is_framed {
                watch.reserve(0);
                set_wait(None);
            }
            ready!(watch.poll_ready(context));
        }
        let frame = ready!(Pin::new(&mut me.body).poll_frame(context));
        let data = match frame {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            other => return Poll::Ready(other),
        };
        if let Some(watch) = &mut me.watch {
            if data.len() <= TAIL_BYTES {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            watch.reserve(data.len() as u64);
            set_wait(Some(Wait::WatchResponse(Instant::now())));
            if !call.is_framed {
                // Some clients of the JSON gateway parse each HTTP chunk on its own.
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            me.rest = data;
            return Poll::Ready(Some(Ok(me.chunk())));
        }
        // Tiny responses are exempt: the stream limit bounds them, and they may acknowledge writes.
        let bytes = data.len() as u64;
        let fits = data.len() <= TAIL_BYTES || me.reservation.try_grow(bytes, bytes);
        if !fits && call.prepaid {
            me.reservation.force_grow(bytes);
        }
        if fits || call.prepaid {
            me.rest = data;
            return Poll::Ready(Some(Ok(me.chunk())));
        }
        me.ended = true;
        let mut trailers = HeaderMap::new();
        let status = call.response_dropped(me.budget.refuse("this response"));
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && (self.ended || self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// What a request waits for its client to accept, and since when.
#[derive(Clone, Copy)]
enum Wait {
    Chunk(Instant),
    WatchResponse(Instant),
}

tokio::task_local! {
    /// The wait of the current request.
    static WAIT: Cell<Option<Wait>>;
}

fn set_wait(wait: Option<Wait>) {
    WAIT.with(|known| known.set(wait));
}

/// Waits until the current request's client has taken too long.
fn poll_overdue(timer: &mut LazyTimer, budget: &BodyBudget, context: &mut Context<'_>) -> Poll<()> {
    loop {
        match WAIT.with(Cell::get) {
            None => return Poll::Pending,
            Some(Wait::Chunk(since)) => {
                return timer.poll_until(since + budget.timeouts.response, context);
            }
            Some(Wait::WatchResponse(since)) => {
                ready!(timer.poll_until(since + budget.timeouts.watch, context));
                if budget.watches.is_scarce() {
                    return Poll::Ready(());
                }
                set_wait(Some(Wait::WatchResponse(Instant::now())));
            }
        }
    }
}

/// Runs a request and cancels it if its response stays unread. Starts a timer only if the client
/// makes it wait. Returns whether the request has completed.
pub(crate) fn with_response_timeout(
    mut call: impl Future<Output = ()> + Unpin,
    budget: Arc<BodyBudget>,
) -> impl Future<Output = bool> {
    let mut timer = LazyTimer::default();
    let watched = poll_fn(move |context| {
        if Pin::new(&mut call).poll(context).is_pending() {
            ready!(poll_overdue(&mut timer, &budget, context));
            budget.metrics.answers_unread.inc();
            return Poll::Ready(false);
        }
        Poll::Ready(true)
    });
    WAIT.scope(Cell::new(None), watched)
}
