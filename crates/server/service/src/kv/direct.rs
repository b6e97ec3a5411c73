//! Calls of one operation whose request has come whole: from its bytes to those of the answer.
//!
//! The routes and streams of the gRPC library cost more than a read of a key does. What is at all
//! unusual about a call is still theirs: this way has no refusal of its own.

use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use quorate_proto::v1;
use tonic::{Response, Status};

use super::writes::ConvertedWrite;
use crate::middleware::{Calls, KvOperation, Origin};

/// The bytes before a message of gRPC: whether it is compressed, and its length.
pub const PREFIX_BYTES: usize = 5;

/// A call under way; it gives the whole body of its answer.
pub type Answering<'a> = BoxFuture<'a, Result<Response<Bytes>, Status>>;

/// Begins a call with the whole body of its request; `None` = that is not one plain message of its
/// method, and nothing was done.
pub type Begin = for<'a> fn(&'a Calls, Origin<'a>, &Bytes) -> Option<Answering<'a>>;

/// How calls of this path begin; `None` if they are not single operations.
#[must_use]
pub fn of_path(path: &str) -> Option<Begin> {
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
    calls: &'a Calls,
    origin: Origin<'a>,
    body: &Bytes,
) -> Option<Answering<'a>> {
    let request = R::from(decode::<R::Request>(body)?);
    Some(Box::pin(async move {
        Ok(calls.operation_of(origin, request).await?.map(|answer| encode(&answer)))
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
