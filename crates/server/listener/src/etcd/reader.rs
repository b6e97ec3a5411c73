//! Divides a request body into protobuf messages, whether it is gRPC or JSON.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Buf, Bytes, BytesMut};
use futures::{StreamExt, stream};
use hyper::body::Body as HttpBody;
use quorate_etcd::{Messages, is_streaming, json};
use quorate_proto::limits::{DECODE_BYTES_MAX, REQUEST_BYTES_MAX};
use quorate_proto::method::Method;
use quorate_service::direct::{PREFIX_BYTES, Prefix};
use tonic::Status;

/// The maximum size of a streamed message, and of a login, which anyone may send.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// Decompresses a request of a method. It may stop once the result exceeds the given size.
type Decompress = fn(Method, &[u8], usize) -> Result<Bytes, Status>;

pub(super) struct MessageReader<B> {
    pub decompress: Option<Decompress>,
    body: B,
    has_ended: bool,
    method: Method,
    is_grpc: bool,
    buffer: BytesMut,
    bytes_max: usize,
}

impl<B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static> MessageReader<B> {
    pub fn new(body: B, method: Method, is_grpc: bool) -> Self {
        let bytes_max = match is_grpc {
            _ if is_streaming(method) || method == Method::EtcdAuthenticate => SMALL_BYTES_MAX,
            true => REQUEST_BYTES_MAX,
            // Base64 adds a third.
            false => DECODE_BYTES_MAX,
        };
        Self {
            decompress: None,
            body,
            has_ended: false,
            method,
            is_grpc,
            buffer: BytesMut::new(),
            bytes_max,
        }
    }

    /// Receives a body that has one message, without decoding it.
    pub async fn receive(&mut self) -> Result<(), Status> {
        while !self.has_ended {
            self.has_ended = !self.fill().await?;
        }
        Ok(())
    }

    /// Reads a body that has exactly one message.
    pub async fn only(mut self) -> Result<Bytes, Status> {
        self.receive().await?;
        if !self.is_grpc {
            return json::decode_request(self.method, &self.buffer);
        }
        let message = self.split_message()?;
        message.ok_or_else(|| Status::invalid_argument("the request must have one whole message"))
    }

    /// Reads the messages of a stream.
    pub fn all(self) -> Messages {
        let next = |mut this: Self| async move {
            loop {
                if let Some(message) = this.split_message()? {
                    return Ok(Some((message, this)));
                }
                if !this.fill().await? {
                    return match this.buffer.trim_ascii() {
                        [] => Ok(None),
                        _ => Err(Status::invalid_argument("the last message is incomplete")),
                    };
                }
            }
        };
        stream::try_unfold(self, next).boxed()
    }

    /// Extends the buffer, which has at most one message. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        self.check_size(self.buffer.len().saturating_sub(PREFIX_BYTES))?;
        let frame = poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await;
        let Some(frame) = frame.transpose()? else { return Ok(false) };
        self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        Ok(true)
    }

    fn split_message(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.is_grpc {
            let text = json::first_value(&self.buffer)?.map(|length| self.buffer.split_to(length));
            return text.map(|text| json::decode_request(self.method, &text)).transpose();
        }
        let Some(prefix) = Prefix::read(&self.buffer) else { return Ok(None) };
        let unnamed = || Status::unimplemented("a compressed message needs grpc-encoding: gzip");
        let decompress =
            prefix.is_compressed.then(|| self.decompress.ok_or_else(unnamed)).transpose()?;
        self.check_size(prefix.length)?;
        if self.buffer.len() < prefix.end() {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        let mut message = self.buffer.split_to(prefix.length).freeze();
        if let Some(decompress) = decompress {
            message = decompress(self.method, &message, self.bytes_max)?;
            self.check_size(message.len())?;
        }
        Ok(Some(message))
    }

    fn check_size(&self, bytes: usize) -> Result<(), Status> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        let limit = self.bytes_max;
        Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max; the limit is {limit} bytes"
        )))
    }
}
