//! The body of a request: complete in time, and with room in the budget for all that has come.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use quorate_service::direct::PREFIX_BYTES;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::PollSemaphore;
use tonic::Status;

use super::drained::Drained;
use super::timer::Timer;
use super::{Budget, Call, Share};

/// Where a body is between messages.
#[derive(Default)]
struct Framing {
    prefix: BytesMut,
    /// The length of the last message that has begun.
    length: usize,
    /// What of it has not come.
    left: usize,
    /// Whether a message ended in the last bytes.
    ended: bool,
}

impl Framing {
    fn is_between(&self) -> bool {
        self.begun() == 0
    }

    /// The bytes that have come of a message that is not complete.
    fn begun(&self) -> usize {
        match self.left {
            0 => self.prefix.len(),
            left => PREFIX_BYTES + self.length - left,
        }
    }

    fn advance(&mut self, mut data: &[u8]) {
        self.ended = false;
        while !data.is_empty() {
            if self.left == 0 {
                let missing = PREFIX_BYTES - self.prefix.len();
                let (now, later) = data.split_at(missing.min(data.len()));
                self.prefix.extend_from_slice(now);
                data = later;
                let &[_, a, b, c, d] = &self.prefix[..] else { return };
                self.prefix.clear();
                self.length = u32::from_be_bytes([a, b, c, d]) as usize;
                self.left = self.length;
            }
            let taken = self.left.min(data.len());
            self.left -= taken;
            data = &data[taken..];
            self.ended |= self.left == 0;
        }
    }
}

/// The body of a request.
pub(crate) struct Received {
    body: Drained,
    call: Call,
    share: Share,
    framing: Framing,
    /// What has come and has no room yet.
    next: Option<Frame<Bytes>>,
    /// What was read [ahead](Self::whole), to be handed out first, from the end.
    ahead: Vec<Result<Frame<Bytes>, Status>>,
    turn: Turn,
    /// When the message must be complete; `None` between those of a stream, and after the end.
    due: Option<Instant>,
    timer: Timer,
}

/// The turn of a stream to go beyond the budget.
enum Turn {
    /// It needs none.
    No,
    Waits {
        turn: PollSemaphore,
        _place: OwnedSemaphorePermit,
    },
    /// Until the message is complete.
    Has {
        _turn: OwnedSemaphorePermit,
    },
}

impl Received {
    /// The body of a request whose headers have just come.
    pub(crate) fn new(body: Incoming, call: Call, budget: Arc<Budget>, from_peer: bool) -> Self {
        let due = Some(Instant::now() + budget.patience.request);
        let (share, framing) = (Share::new(budget), Framing::default());
        Self {
            body: Drained::new(body, from_peer && !call.streams),
            call,
            share,
            framing,
            next: None,
            ahead: Vec::new(),
            turn: Turn::No,
            due,
            timer: Timer::default(),
        }
    }

    /// What `take` makes of the whole body, if that comes as one frame. With `None` all of the body
    /// is still to be read.
    pub(crate) async fn whole<T>(&mut self, take: impl FnOnce(&Bytes) -> Option<T>) -> Option<T> {
        let first = self.frame().await?;
        let data = first.as_ref().ok().and_then(Frame::data_ref);
        let Some(data) = data.filter(|_| self.framing.is_between()) else {
            self.ahead.push(first);
            return None;
        };
        // A copy, or a short request would keep the whole buffer of its connection while it waits.
        let data = Bytes::copy_from_slice(data);
        drop(first);
        // Many clients end their request with an empty frame.
        let second = if self.is_end_stream() { None } else { self.frame().await };
        let is_whole = second.as_ref().is_none_or(|second| {
            let data = second.as_ref().ok().and_then(Frame::data_ref);
            data.is_some_and(Bytes::is_empty) && self.is_end_stream()
        });
        let taken = if is_whole { take(&data) } else { None };
        if taken.is_none() {
            self.ahead.extend(second.into_iter().chain([Ok(Frame::data(data))]));
        }
        taken
    }

    fn frame(&mut self) -> impl Future<Output = Option<Result<Frame<Bytes>, Status>>> {
        poll_fn(|context| Pin::new(&mut *self).poll_frame(context))
    }

    /// Gives back what the messages of a stream held that have come whole: they are taken.
    fn taken(&mut self) {
        self.share.give_back(self.share.bytes - self.framing.begun() as u64);
        if self.framing.ended {
            self.turn = Turn::No;
        }
    }

    /// Notes what has come.
    fn received(&mut self, frame: Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            self.framing.advance(data);
        }
        if self.call.streams {
            if self.framing.ended {
                self.due = None;
            }
            if !self.framing.is_between() && self.due.is_none() {
                self.due = Some(Instant::now() + self.share.budget.patience.request);
            }
        }
        self.next = Some(frame);
    }

    /// Waits for room for what has come.
    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let data = self.next.as_ref().and_then(Frame::data_ref);
        let Some(bytes) = data.map(Bytes::len).filter(|bytes| *bytes > 0) else {
            return Poll::Ready(Ok(()));
        };
        loop {
            match &mut self.turn {
                Turn::Has { .. } => {
                    self.share.take_beyond(bytes);
                    return Poll::Ready(Ok(()));
                }
                _ if self.share.take(self.framing.length, bytes) => {
                    self.granted(Turn::No);
                    return Poll::Ready(Ok(()));
                }
                Turn::Waits { turn, .. } => match ready!(turn.poll_acquire(context)) {
                    Some(_turn) => self.granted(Turn::Has { _turn }),
                    // It is never closed.
                    None => self.turn = Turn::No,
                },
                Turn::No => {
                    let budget = &self.share.budget;
                    let place = self.call.streams.then(|| budget.waiting.clone());
                    let place = place.and_then(|places| places.try_acquire_owned().ok());
                    let Some(_place) = place else {
                        return Poll::Ready(Err(self.call.refusal(budget.refuse("this request"))));
                    };
                    let turn = PollSemaphore::new(budget.turn.clone());
                    self.turn = Turn::Waits { turn, _place };
                }
            }
        }
    }

    /// There is room. A client that had to wait for it has as much time as before for the rest.
    fn granted(&mut self, turn: Turn) {
        if matches!(std::mem::replace(&mut self.turn, turn), Turn::Waits { .. }) {
            let due = Instant::now() + self.share.budget.patience.request;
            self.due = self.due.map(|_| due);
        }
    }

    /// Waits until the request is overdue.
    fn poll_overdue(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let Some(due) = self.due else { return Poll::Pending };
        ready!(self.timer.poll_until(due, context));
        self.due = None;
        let budget = &self.share.budget;
        budget.metrics.requests_overdue.inc();
        let sentence = format!(
            "the request was not complete {:?} after its beginning: {} bytes of it had come",
            budget.patience.request, self.share.bytes
        );
        Poll::Ready(self.call.refusal(sentence))
    }
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let me = &mut *self;
        if let Some(frame) = me.ahead.pop() {
            return Poll::Ready(Some(frame));
        }
        if me.next.is_none() {
            match Pin::new(&mut me.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => me.received(frame),
                Poll::Ready(None) => {
                    me.due = None;
                    return Poll::Ready(None);
                }
                // Its stream was reset, or its connection is gone, so that an answer would reach no
                // client. Who reads a stream in a task of its own hears only this end.
                Poll::Ready(Some(Err(_))) if me.call.streams => return Poll::Ready(None),
                // The library drops the call.
                Poll::Ready(Some(Err(_))) | Poll::Pending => {
                    return me.poll_overdue(context).map(|status| Some(Err(status)));
                }
            }
        }
        match me.poll_room(context) {
            Poll::Ready(Ok(())) => {
                if me.call.streams {
                    me.taken();
                }
                Poll::Ready(me.next.take().map(Ok))
            }
            Poll::Ready(Err(status)) => Poll::Ready(Some(Err(status))),
            // It is this node that lets the client wait.
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ahead.is_empty() && self.next.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
