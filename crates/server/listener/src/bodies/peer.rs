//! Request bodies of the `quorate.raft` services, which have no budget and no timeout.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use tonic::Status;
use tonic::codegen::StdError;

use super::framing::Framing;

/// The methods that authenticate with their first messages. All others take one message, and
/// authenticate with a header.
pub(super) const STREAMS: [&str; 3] =
    ["/quorate.raft.v1.Peer/Ask", "/quorate.raft.v1.Peer/Link", "/quorate.raft.v1.Peer/Snapshot"];

/// The greeting and the proof, which anyone may send.
const HANDSHAKE_MESSAGES: u64 = 2;

/// A body whose messages are checked before they are decoded.
pub(crate) struct PeerBody {
    body: Incoming,
    framing: Framing,
}

impl PeerBody {
    pub(crate) fn new(path: &str, body: Incoming) -> Self {
        let stream = STREAMS.into_iter().find(|it| *it == path);
        let framing = Framing::new(stream, stream.is_some()).counting_first(HANDSHAKE_MESSAGES);
        Self { body, framing }
    }
}

impl HttpBody for PeerBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.framing.advance(data).map_err(|it| Status::invalid_argument(it.message))?;
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
