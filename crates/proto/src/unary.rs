//! Unary calls on untyped messages, which the generated clients and servers go through.
//!
//! tonic's call machinery is generic over the message types. Compiled for a hundred methods,
//! in each crate that uses them, it would be a large part of the build. Here only the encoding and
//! decoding depend on the method, at the cost of up to three small allocations for each call.

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{BoxFuture, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::{buffers, decode, encode};

/// A message of any type.
pub(crate) struct Outgoing(Box<dyn Encode>);

trait Encode: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(self, buffer)
    }
}

fn outgoing(message: impl Message + 'static) -> Outgoing {
    Outgoing(Box::new(message))
}

/// Encodes any message, and passes on the bytes of those that it receives.
pub(crate) struct Codec;

impl tonic::codec::Codec for Codec {
    type Encode = Outgoing;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Codec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, message: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode_into(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

impl Decoder for Codec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Calls a method.
pub(crate) async fn call<T, Q: Message + 'static, R: Message + Default>(
    client: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    codec: Codec,
) -> Result<Response<R>, Status>
where
    T: GrpcService<
            Body,
            ResponseBody: tonic::codegen::Body<Error: Into<StdError>> + Send + 'static,
        >,
{
    let mut response = client.unary(request.map(outgoing), path, codec).await?;
    let message = decode(response.get_mut())?;
    Ok(response.map(|_| message))
}

type Reply = BoxFuture<Response<Outgoing>, Status>;

/// Serves one call of any method.
pub(crate) struct Handler(Box<dyn FnMut(Request<Bytes>) -> Reply + Send>);

impl Handler {
    pub(crate) fn new<Q: Message + Default, R: Message + 'static>(
        mut method: impl UnaryService<Q, Response = R, Future = BoxFuture<Response<R>, Status>>
        + Send
        + 'static,
    ) -> Self {
        Self(Box::new(move |mut request| {
            let message = decode(request.get_mut());
            let response = message.map(|message| method.call(request.map(|_| message)));
            Box::pin(async { Ok(response?.await?.map(outgoing)) })
        }))
    }
}

impl UnaryService<Bytes> for Handler {
    type Response = Outgoing;
    type Future = Reply;

    fn call(&mut self, request: Request<Bytes>) -> Reply {
        self.0(request)
    }
}
