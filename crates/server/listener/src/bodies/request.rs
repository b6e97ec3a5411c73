//! Request bodies with a timeout and memory accounting.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use quorate_admission::Permit;
use quorate_auth::AccessRule;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::SMALL_BYTES;
use quorate_service::direct::PREFIX_BYTES;
use tokio::time::Instant;
use tonic::Status;

use super::drained::DrainOnDrop;
use super::framing::Framing;
use super::timer::LazyTimer;
use super::{BodyBudget, RequestProfile, STREAM_WINDOW};

/// A request body that is charged to the budget as it arrives.
pub(crate) struct RequestBody {
    body: DrainOnDrop,
    call: RequestProfile,
    budget: Arc<BodyBudget>,
    reservation: Permit,
    framing: Framing,
    /// A received frame that is waiting for budget.
    next: Option<Frame<Bytes>>,
    /// Frames that were read ahead, in reverse order. They are returned first.
    ahead: Vec<Result<Frame<Bytes>, Status>>,
    overdraft: Overdraft,
    /// Deadline of the current message. `None` between streamed messages and after the end.
    deadline: Option<Instant>,
    timer: LazyTimer,
}

/// A request's hold on the right to exceed the budget.
enum Overdraft {
    Unneeded,
    Waiting {
        overdraft: BoxFuture<'static, Permit>,
        _waiter: Permit,
    },
    /// Held until the message is complete.
    Held {
        _permit: Permit,
    },
    /// The rest of a unary request is charged to the allowance.
    Allowed {
        _rest: Permit,
    },
}

impl RequestBody {
    /// Wraps the body of a request whose headers have just arrived. See [`DrainOnDrop`].
    pub(crate) fn new(
        body: Incoming,
        call: RequestProfile,
        budget: Arc<BodyBudget>,
        drains: bool,
    ) -> Self {
        let deadline = (!call.starts_idle).then(|| Instant::now() + budget.timeouts.request);
        let path = call.method.map(|method| AccessRule::of(method).path);
        let (reservation, framing) =
            (budget.bytes.permit(call.user), Framing::new(path, call.streams));
        Self {
            body: DrainOnDrop::new(body, drains && !call.streams),
            call,
            budget,
            reservation,
            framing,
            next: None,
            ahead: Vec::new(),
            overdraft: Overdraft::Unneeded,
            deadline,
            timer: LazyTimer::default(),
        }
    }

    /// Passes the body to `take` if it arrives in a single frame. If the result is `None`, the
    /// whole body can still be read.
    pub(crate) async fn decode_single_frame<T>(
        &mut self,
        take: impl FnOnce(&Bytes) -> Option<T>,
    ) -> Option<T> {
        let first = self.frame().await?;
        let data = first.as_ref().ok().and_then(Frame::data_ref);
        let Some(data) = data.filter(|_| self.framing.is_between()) else {
            self.ahead.push(first);
            return None;
        };
        // Copy, or a small request would pin the connection's whole read buffer while it waits.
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

    /// Receives a whole unary body, which stays charged and can still be read. Returns whether that
    /// succeeded; if not, the next read returns the error.
    pub(crate) async fn read_ahead(&mut self) -> bool {
        let mut bytes = Vec::new();
        while let Some(frame) = self.frame().await {
            match frame {
                // Only gRPC announces its size. The handler refuses such a body.
                Ok(frame) if bytes.len() > 2 * DECODE_BYTES_MAX => {
                    self.ahead.extend([Ok(frame), Ok(Frame::data(bytes.into()))]);
                    return false;
                }
                Ok(frame) => bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                Err(status) => {
                    self.ahead.push(Err(status));
                    return false;
                }
            }
        }
        self.ahead.push(Ok(Frame::data(bytes.into())));
        true
    }

    /// Returns the status for a body whose sender gave up.
    pub(crate) fn truncated(&self) -> Status {
        self.call.refusal(Failure::of(Reason::BadRequest, "the request's body is incomplete"))
    }

    fn frame(&mut self) -> impl Future<Output = Option<Result<Frame<Bytes>, Status>>> {
        poll_fn(|context| Pin::new(&mut *self).poll_frame(context))
    }

    /// Releases the budget held by a stream's complete messages.
    fn release_complete(&mut self) {
        self.reservation.shrink(self.reservation.amount() - self.framing.begun() as u64);
        if self.framing.ended {
            self.overdraft = Overdraft::Unneeded;
        }
    }

    /// Stores a received frame and updates the framing and the deadline.
    fn received(&mut self, frame: Frame<Bytes>) -> Result<(), Status> {
        match frame.data_ref() {
            Some(data) if self.call.is_framed => {
                self.framing.advance(data).map_err(|it| self.call.refusal(it))?;
            }
            // Its reader limits the size of an incomplete message.
            Some(_) => self.framing.ended = true,
            None => {}
        }
        if self.call.streams {
            if self.framing.ended {
                self.deadline = None;
            }
            if !self.framing.is_between() && self.deadline.is_none() {
                self.deadline = Some(Instant::now() + self.budget.timeouts.request);
            }
        }
        self.next = Some(frame);
        Ok(())
    }

    /// Reserves budget for the stored frame. Only a stream may wait for it.
    fn poll_reserve(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let data = self.next.as_ref().and_then(Frame::data_ref);
        let Some(bytes) = data.map(|data| data.len() as u64).filter(|bytes| *bytes > 0) else {
            return Poll::Ready(Ok(()));
        };
        let size = (self.framing.length as u64).max(self.reservation.amount() + bytes);
        loop {
            match &mut self.overdraft {
                Overdraft::Held { .. } => {
                    self.reservation.force_grow(bytes);
                    return Poll::Ready(Ok(()));
                }
                Overdraft::Allowed { .. } => return Poll::Ready(Ok(())),
                _ if self.reservation.try_grow(bytes, size) => {
                    self.granted(Overdraft::Unneeded);
                    return Poll::Ready(Ok(()));
                }
                Overdraft::Waiting { overdraft, .. } => {
                    let _permit = ready!(overdraft.as_mut().poll(context));
                    self.granted(Overdraft::Held { _permit });
                }
                Overdraft::Unneeded => {
                    let refuse = || self.call.rejection(self.budget.refuse("this request"));
                    self.overdraft = self.exceed_budget().ok_or_else(refuse)?;
                }
            }
        }
    }

    /// Lets a request go on that does not fit in the budget, if the allowance has room for it.
    fn exceed_budget(&self) -> Option<Overdraft> {
        let (budget, length) = (&self.budget, self.framing.length as u64);
        let mut allowed = budget.allowance.permit(None);
        if self.call.streams {
            let overdraft = budget.overdraft.clone();
            let overdraft = Box::pin(async move { overdraft.take(None, 1).await });
            // It counts as small, so that large requests leave a quarter of the allowance to it.
            let fits = allowed.try_grow(STREAM_WINDOW, 0);
            return fits.then_some(Overdraft::Waiting { overdraft, _waiter: allowed });
        }
        let rest = (PREFIX_BYTES as u64 + length).saturating_sub(self.reservation.amount());
        // Small requests have their reserve in the budget.
        let fits = length > SMALL_BYTES && allowed.try_grow(rest, length);
        fits.then_some(Overdraft::Allowed { _rest: allowed })
    }

    /// Records a successful reservation. Restarts the timeout if the client had to wait for it.
    fn granted(&mut self, overdraft: Overdraft) {
        if matches!(std::mem::replace(&mut self.overdraft, overdraft), Overdraft::Waiting { .. }) {
            let deadline = Instant::now() + self.budget.timeouts.request;
            self.deadline = self.deadline.map(|_| deadline);
        }
    }

    /// Resolves with an error status when the deadline passes.
    fn poll_overdue(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let Some(deadline) = self.deadline else { return Poll::Pending };
        ready!(self.timer.poll_until(deadline, context));
        self.deadline = None;
        let budget = &self.budget;
        budget.metrics.requests_overdue.inc();
        let message = format!(
            "the request was incomplete after {:?}: received {} bytes",
            budget.timeouts.request,
            self.reservation.amount().max(self.framing.begun() as u64)
        );
        Poll::Ready(self.call.rejection(message))
    }
}

impl HttpBody for RequestBody {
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
                Poll::Ready(Some(Ok(frame))) => me.received(frame)?,
                Poll::Ready(None) => {
                    me.deadline = None;
                    return Poll::Ready(None);
                }
                // The stream was reset or the connection closed. End the body, because that is the
                // only signal for a handler that reads it on a separate task.
                Poll::Ready(Some(Err(_))) if me.call.streams => return Poll::Ready(None),
                // HTTP/1.1 would next report a normal end, and this body has no length prefix.
                Poll::Ready(Some(Err(_))) if !me.call.is_framed => {
                    return Poll::Ready(Some(Err(me.truncated())));
                }
                // After an error, hyper drops the request.
                Poll::Ready(Some(Err(_))) | Poll::Pending => {
                    return me.poll_overdue(context).map(|status| Some(Err(status)));
                }
            }
        }
        match me.poll_reserve(context) {
            Poll::Ready(Ok(())) => {
                if me.call.streams {
                    me.release_complete();
                }
                Poll::Ready(me.next.take().map(Ok))
            }
            Poll::Ready(Err(status)) => Poll::Ready(Some(Err(status))),
            // No timeout applies while the server makes the client wait.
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
