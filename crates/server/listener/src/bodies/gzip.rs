//! Decompresses requests, within the limits that apply to others.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use quorate_auth::AccessRule;
use quorate_proto::method::Method;
use quorate_router::context::RequestContext;
use tonic::Status;

use super::elements::ElementCounter;

/// Decompresses a message, but at most one byte more than `bytes_max`.
pub(crate) fn gunzip(method: Method, compressed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    let read = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message);
    read.map_err(|error| Status::invalid_argument(format!("the request is not gzip: {error}")))?;
    if let Some(mut counter) = ElementCounter::of(AccessRule::of(method).path) {
        counter.advance(&message).map_err(|it| RequestContext::internal().status(&it))?;
    }
    Ok(message.into())
}
