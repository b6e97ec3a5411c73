//! The framing of manifests and heads: a version line, a message, and the SHA-256 of both.
//!
//! Later formats keep this framing, so that they can be distinguished from damage.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use quorate_util::time_slice::TimeSlice;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::error::{Error, Result};

const MAGIC: &str = "quorate-backup ";
/// The newest format.
const FORMAT: u32 = 2;

/// The size limit of a manifest.
pub(crate) const BYTES_MAX: u64 = 64 << 20;
/// Limits the memory for decoding, where an empty message of two bytes can take hundreds.
const FIELDS_MAX: usize = 1 << 21;
/// Exceeds the nesting depth of a manifest.
const DEPTH_MAX: u32 = 8;
/// The bytes that are hashed without looking at the clock.
const HASHED_BYTES: usize = 16 << 10;

pub(crate) fn sha256(bytes: &[u8]) -> Bytes {
    // An object takes milliseconds, for which the threads of a node on this machine would wait.
    let (mut context, mut slice) = (Context::new(&SHA256), TimeSlice::begin());
    for chunk in bytes.chunks(HASHED_BYTES) {
        slice.yield_if_over();
        context.update(chunk);
    }
    Bytes::copy_from_slice(context.finish().as_ref())
}

pub(crate) fn encode(message: &impl Message) -> Bytes {
    encode_as(1, message)
}

pub(crate) fn encode_as(format: u32, message: &impl Message) -> Bytes {
    let mut bytes = format!("{MAGIC}{format}\n").into_bytes();
    bytes.extend(message.encode_to_vec());
    bytes.extend(sha256(&bytes));
    bytes.into()
}

pub(crate) fn decode<M: Message + Default>(path: &str, bytes: &[u8]) -> Result<M> {
    let (content, checksum) = bytes.split_at(bytes.len().saturating_sub(SHA256_OUTPUT_LEN));
    if sha256(content) != checksum {
        return Err(Error::damaged(path, "is truncated or altered: its checksum does not match"));
    }
    match split_version(content) {
        Some((1..=FORMAT, body)) => {
            if bytes.len() as u64 > BYTES_MAX || count_fields(body, DEPTH_MAX) > FIELDS_MAX {
                let problem = format!("exceeds {BYTES_MAX} bytes or {FIELDS_MAX} fields");
                return Err(Error::damaged(path, problem));
            }
            M::decode(body).map_err(|error| Error::damaged(path, format!("is invalid: {error}")))
        }
        Some((version, _)) if version > FORMAT => {
            Err(Error::NewerFormat { object: path.to_owned(), version })
        }
        _ => Err(Error::damaged(path, "has no format version")),
    }
}

pub(crate) fn split_version(content: &[u8]) -> Option<(u32, &[u8])> {
    let mut parts = content.strip_prefix(MAGIC.as_bytes())?.splitn(2, |byte| *byte == b'\n');
    Some((str::from_utf8(parts.next()?).ok()?.parse().ok()?, parts.next()?))
}

/// Returns an upper bound on the number of strings and nested messages, without allocating.
fn count_fields(mut bytes: &[u8], depth: u32) -> usize {
    let mut count = 0;
    while let Ok((_, wire_type)) = decode_key(&mut bytes) {
        let length = match wire_type {
            WireType::Varint => decode_varint(&mut bytes).map(|_| 0),
            WireType::LengthDelimited => decode_varint(&mut bytes),
            WireType::SixtyFourBit => Ok(8),
            WireType::ThirtyTwoBit => Ok(4),
            WireType::StartGroup | WireType::EndGroup => Ok(0),
        };
        let Some((field, rest)) = length.ok().and_then(|at| bytes.split_at_checked(at as usize))
        else {
            break;
        };
        if wire_type == WireType::LengthDelimited && depth > 0 {
            count += 1 + count_fields(field, depth - 1);
        }
        bytes = rest;
    }
    count
}
