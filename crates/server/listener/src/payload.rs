//! The body of a response, in any API.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use hyper::http::header::CONTENT_TYPE;
use hyper::http::{HeaderMap, HeaderValue, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;

/// The unsent part of a response.
#[derive(Default)]
pub(crate) enum Payload {
    /// A body produced by tonic.
    Stream(Body),
    /// One message, followed by an `OK` status.
    Message(Bytes),
    /// A whole body that is not gRPC.
    Plain(Bytes),
    /// Only the `OK` status.
    Status,
    #[default]
    Nothing,
}

impl HttpBody for Payload {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (frame, rest) = match &mut *self {
            Self::Stream(body) => return Pin::new(body).poll_frame(context),
            Self::Message(message) => (Frame::data(std::mem::take(message)), Self::Status),
            Self::Plain(body) => (Frame::data(std::mem::take(body)), Self::Nothing),
            Self::Status => {
                let ok = [(Status::GRPC_STATUS, HeaderValue::from_static("0"))];
                (Frame::trailers(HeaderMap::from_iter(ok)), Self::Nothing)
            }
            Self::Nothing => return Poll::Ready(None),
        };
        *self = rest;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(body) => body.is_end_stream(),
            Self::Message(_) | Self::Plain(_) | Self::Status => false,
            Self::Nothing => true,
        }
    }
}

pub(crate) fn unary_response(response: tonic::Response<Bytes>) -> Response<Payload> {
    let (metadata, message, _) = response.into_parts();
    let mut response = Response::new(Payload::Message(message));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}
