//! A response body that keeps no buffer between its messages.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use hyper::body::{Body as HttpBody, Frame};
use hyper::http::HeaderMap;
use tonic::Status;

/// One frame for each encoded message, and then the last frame.
pub(crate) struct StreamBody<S> {
    /// `None` after the end.
    messages: Option<S>,
    last_frame: fn(Status) -> Option<Result<Frame<Bytes>, Status>>,
}

impl<S> StreamBody<S> {
    /// Ends with the status in trailers.
    pub(crate) fn grpc(messages: S) -> Self {
        let last_frame = |status: Status| {
            let mut trailers = HeaderMap::new();
            Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)))
        };
        Self { messages: Some(messages), last_frame }
    }

    /// Ends with a line that describes the error, if there is one.
    pub(crate) fn json(messages: S) -> Self {
        let last_frame = |status: Status| {
            let has_failed = status.code() != tonic::Code::Ok;
            has_failed.then(|| Ok(Frame::data(quorate_etcd::json::encode_stream_error(&status))))
        };
        Self { messages: Some(messages), last_frame }
    }
}

impl<S: Stream<Item = Result<Bytes, Status>> + Unpin> HttpBody for StreamBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(messages) = &mut self.messages else { return Poll::Ready(None) };
        let status = match ready!(messages.poll_next_unpin(context)) {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.messages = None;
        Poll::Ready((self.last_frame)(status))
    }
}
