//! A fast path for frequent unary requests whose body has fully arrived: bytes in, bytes out.
//!
//! tonic's routing and streaming cost more than reading a key. Anything unusual falls back to
//! tonic, so this path has no errors of its own.

use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use quorate_proto::v1;
use quorate_util::future::boxed;
use tonic::{Response, Status};

use crate::crdt::CrdtService;
use crate::kv::KvService;
use crate::kv::writes::ConvertedWrite;
use crate::middleware::{KvOperation, RequestOrigin};

/// The size of a gRPC message's prefix: a compression flag and a length.
pub const PREFIX_BYTES: usize = 5;

/// The prefix of a gRPC message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    /// Whether the message is compressed.
    pub is_compressed: bool,
    /// The size of the message, without the prefix.
    pub length: usize,
}

impl Prefix {
    /// Reads the prefix at the start of `buffer`, or returns `None` if it is incomplete.
    #[must_use]
    pub fn read(buffer: &[u8]) -> Option<Self> {
        let &[flag, ref length @ ..] = buffer.first_chunk::<PREFIX_BYTES>()?;
        Some(Self { is_compressed: flag != 0, length: u32::from_be_bytes(*length) as usize })
    }

    /// Returns the size of the message with its prefix.
    #[must_use]
    pub fn end(self) -> usize {
        PREFIX_BYTES + self.length
    }
}

/// The services that have methods on the fast path.
#[derive(Clone)]
pub struct DirectServices {
    /// Serves gets and writes.
    pub kv: KvService,
    /// Serves CRDT updates and reads.
    pub crdt: CrdtService,
}

/// A request in flight, which resolves to the whole response body.
pub type DirectResponse<'a> = BoxFuture<'a, Result<Response<Bytes>, Status>>;

/// Starts a request from its whole body. Returns `None`, having done nothing, unless the body is
/// exactly one valid, uncompressed message.
pub type DirectHandler =
    for<'a> fn(&'a DirectServices, RequestOrigin<'a>, &Bytes) -> Option<DirectResponse<'a>>;

/// Returns the fast-path handler for a request path, if it has one.
#[must_use]
pub fn of_path(path: &str) -> Option<DirectHandler> {
    macro_rules! dispatch {
        ($($method:ident: $_function:ident($request:ident) -> $_response:ident;)+) => {
            match path.strip_prefix("/quorate.v1.")?.split_once('/')? {
                ("Kv", "Get") => Some(begin::<v1::GetRequest>),
                $(("Kv", stringify!($method)) => Some(begin::<ConvertedWrite<v1::$request>>),)+
                ("Crdt", "Update") => Some(begin_update),
                ("Crdt", "Read") => Some(begin_read),
                _ => None,
            }
        };
    }
    quorate_proto::methods!(pipelined_writes => dispatch)
}

fn begin<'a, R: KvOperation>(
    services: &'a DirectServices,
    origin: RequestOrigin<'a>,
    body: &Bytes,
) -> Option<DirectResponse<'a>> {
    let (middleware, request) = (services.kv.middleware(), R::from(decode::<R::Request>(body)?));
    Some(boxed(|| async move {
        Ok(middleware.execute(origin, request).await?.map(|response| encode(&response)))
    }))
}

fn begin_update<'a>(
    services: &'a DirectServices,
    origin: RequestOrigin<'a>,
    body: &Bytes,
) -> Option<DirectResponse<'a>> {
    let request = decode(body)?;
    Some(boxed(|| async move {
        Ok(services.crdt.serve_update(origin, request).await?.map(|response| encode(&response)))
    }))
}

fn begin_read<'a>(
    services: &'a DirectServices,
    origin: RequestOrigin<'a>,
    body: &Bytes,
) -> Option<DirectResponse<'a>> {
    let request = decode(body)?;
    Some(boxed(|| async move {
        Ok(services.crdt.serve_read(origin, request).await?.map(|response| encode(&response)))
    }))
}

fn decode<M: Message + Default>(body: &Bytes) -> Option<M> {
    let prefix = Prefix::read(body)?;
    if prefix.is_compressed || prefix.end() != body.len() {
        return None;
    }
    M::decode(body.slice(PREFIX_BYTES..)).ok()
}

/// Encodes a message with its gRPC prefix.
pub fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(PREFIX_BYTES + length);
    body.put_u8(0);
    body.put_u32(length as u32);
    message.encode_raw(&mut body);
    body.into()
}
