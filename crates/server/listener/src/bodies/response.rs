//! The body of an answer: handed over in pieces, and reset when its reader takes none.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::http::HeaderMap;
use tokio::time::Instant;
use tonic::Status;

use super::timer::LazyTimer;
use super::{BodyBudget, RequestInfo, Reservation};

/// The bytes of an answer that are handed to the transport at once. It holds them in memory when
/// the reader has left no room for them.
const CHUNK_BYTES: usize = 16 << 10;
/// The last bytes of a message are handed over last and copied, so that a reader who stands still
/// at the end of an answer does not keep all of it in memory: after this piece nothing watches.
const TAIL_BYTES: usize = 1 << 10;

/// The body of an answer, in pieces.
pub(crate) struct ResponseBody<B> {
    body: B,
    /// `None` = its bodies are not limited.
    call: Option<RequestInfo>,
    reservation: Reservation,
    /// What the transport has not asked for yet.
    rest: Bytes,
    /// The bytes that it asked for last.
    given: u64,
    ended: bool,
}

impl<B> ResponseBody<B> {
    /// An answer to the call, which is to be polled [`while_read`].
    pub(crate) fn new(body: B, call: Option<RequestInfo>, budget: Arc<BodyBudget>) -> Self {
        let (reservation, rest) = (Reservation::new(budget), Bytes::new());
        Self { body, call, reservation, rest, given: 0, ended: false }
    }

    fn chunk(&mut self) -> Frame<Bytes> {
        let length = match self.rest.len() {
            short @ ..=TAIL_BYTES => short,
            long => (long - TAIL_BYTES).min(CHUNK_BYTES),
        };
        let chunk = self.rest.split_to(length);
        // A tiny answer holds nothing of the budget.
        self.given = (length as u64).min(self.reservation.bytes);
        waits_since(Some(Instant::now()));
        Frame::data(if self.rest.is_empty() { Bytes::copy_from_slice(&chunk) } else { chunk })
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
        // It asks for more when there was room for what it had.
        waits_since(None);
        me.reservation.give_back(std::mem::take(&mut me.given));
        if !me.rest.is_empty() {
            return Poll::Ready(Some(Ok(me.chunk())));
        }
        if me.ended {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut me.body).poll_frame(context));
        let data = match frame {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            other => return Poll::Ready(other),
        };
        // A tiny answer is not counted: calls bound their number, and it may be of a write.
        let fits = data.len() <= TAIL_BYTES || me.reservation.take(data.len(), data.len());
        if !fits && call.prepaid {
            me.reservation.force_take(data.len());
        }
        if fits || call.prepaid {
            me.rest = data;
            return Poll::Ready(Some(Ok(me.chunk())));
        }
        me.ended = true;
        let mut trailers = HeaderMap::new();
        let status = call.response_dropped(me.reservation.budget.refuse("this answer"));
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && (self.ended || self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

tokio::task_local! {
    /// Since when the reader of the call that is polled has not taken the last piece.
    static WAITS_SINCE: Cell<Option<Instant>>;
}

fn waits_since(since: Option<Instant>) {
    WAITS_SINCE.with(|known| known.set(since));
}

/// Runs a call, and ends it when its answer stays unread. It needs no timer until its reader lets
/// it wait.
pub(crate) fn with_response_timeout(
    mut call: impl Future<Output = ()> + Unpin,
    budget: Arc<BodyBudget>,
) -> impl Future<Output = ()> {
    let mut timer = LazyTimer::default();
    let watched = poll_fn(move |context| {
        if Pin::new(&mut call).poll(context).is_pending() {
            let Some(since) = WAITS_SINCE.with(Cell::get) else { return Poll::Pending };
            ready!(timer.poll_until(since + budget.timeouts.response, context));
            budget.metrics.answers_unread.inc();
        }
        Poll::Ready(())
    });
    WAITS_SINCE.scope(Cell::new(None), watched)
}
