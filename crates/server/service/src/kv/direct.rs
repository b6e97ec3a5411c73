//! A fast path for unary Kv requests whose body has fully arrived: bytes in, bytes out.
//!
//! tonic's routing and streaming cost more than reading a key. Anything unusual falls back to
//! tonic, so this path has no errors of its own.

use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use quorate_proto::v1;
use tonic::{Response, Status};

use super::writes::ConvertedWrite;
use crate::middleware::{KvOperation, Middleware, RequestOrigin};

/// The size of a gRPC message's prefix: a compression flag and a length.
pub const PREFIX_BYTES: usize = 5;

/// A request in flight, which resolves to the whole response body.
pub type DirectResponse<'a> = BoxFuture<'a, Result<Response<Bytes>, Status>>;

/// Starts a request from its whole body. Returns `None`, having done nothing, unless the body is
/// exactly one valid, uncompressed message.
pub type DirectHandler =
    for<'a> fn(&'a Middleware, RequestOrigin<'a>, &Bytes) -> Option<DirectResponse<'a>>;

/// Returns the fast-path handler for a request path, if it has one.
#[must_use]
pub fn of_path(path: &str) -> Option<DirectHandler> {
    macro_rules! dispatch {
        ($($method:ident: $_function:ident($request:ident) -> $_response:ident;)+) => {
            match path.strip_prefix("/quorate.v1.Kv/")? {
                "Get" => Some(begin::<v1::GetRequest>),
                $(stringify!($method) => Some(begin::<ConvertedWrite<v1::$request>>),)+
                _ => None,
            }
        };
    }
    quorate_proto::methods!(pipelined_writes => dispatch)
}

fn begin<'a, R: KvOperation>(
    middleware: &'a Middleware,
    origin: RequestOrigin<'a>,
    body: &Bytes,
) -> Option<DirectResponse<'a>> {
    let request = R::from(decode::<R::Request>(body)?);
    Some(Box::pin(async move {
        Ok(middleware.execute(origin, request).await?.map(|response| encode(&response)))
    }))
}

fn decode<M: Message + Default>(body: &Bytes) -> Option<M> {
    let (&[compressed, ref length @ ..], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    if compressed != 0 || u32::from_be_bytes(*length) as usize != message.len() {
        return None;
    }
    M::decode(body.slice(PREFIX_BYTES..)).ok()
}

fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(PREFIX_BYTES + length);
    body.put_u8(0);
    body.put_u32(length as u32);
    message.encode_raw(&mut body);
    body.into()
}
