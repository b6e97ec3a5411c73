//! Resume tokens. Every response has one, so they are small and are encoded in one pass.
//!
//! A token is a version byte, the origin, the fingerprint, two times, in version 2 a history mark,
//! any number of parts and a checksum. A part starts with flags, and omits what follows from the
//! part before it.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{decode_varint, encode_varint};
use quorate_proto::limits::{KEY_BYTES_MAX, SHARDS_MAX};
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{Failure, Reason};
use quorate_router::validate::invalid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::keys::Span;
use crate::page::Position;

const VERSION: u8 = 1;
const VERSION_WITH_MARK: u8 = 2;

/// The range starts at the previous end.
const NEXT_RANGE: u8 = 1;
const HAS_START: u8 = 2;
const HAS_END: u8 = 4;
/// The first hash is not the successor of the previous last one.
const HAS_FIRST: u8 = 8;
const HAS_KEY: u8 = 16;

/// The limit on spans with their own position. Old boundaries last until a watch has caught up.
pub(crate) const PARTS_MAX: usize = 4 * SHARDS_MAX as usize;

/// What a watch has sent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Bookmark {
    /// The time after which the watch began. It applies to the keys that no shard has owned yet.
    pub after: u64,
    pub progress: u64,
    /// The history mark of the token that it was decoded from, or 0.
    pub history_mark: u64,
    /// Disjoint spans and their positions.
    pub parts: Vec<(Span, Position)>,
}

impl Bookmark {
    pub fn after(time: u64) -> Self {
        Self { after: time, progress: time, history_mark: 0, parts: Vec::new() }
    }
}

/// Encodes and decodes the tokens of one request.
pub(crate) struct TokenCodec {
    origin: u64,
    fingerprint: u64,
    keys: KeyRange,
    /// The history mark for new tokens.
    pub history_mark: u64,
}

#[derive(Clone, Copy)]
struct Part<'a> {
    start: &'a [u8],
    end: &'a [u8],
    first: u64,
    last: u64,
    time: u64,
    key: &'a [u8],
}

impl<'a> Part<'a> {
    fn new((span, position): (&'a Span, &'a Position)) -> Self {
        let (Span { keys, first, last }, (time, key)) = (span, position.order());
        Self { start: &keys.start, end: &keys.end, first: *first, last: *last, time, key }
    }

    fn joins(&self, next: &Self) -> bool {
        let by_hash = || {
            self.last.checked_add(1) == Some(next.first)
                && (self.start, self.end) == (next.start, next.end)
        };
        let by_key = || {
            (self.first, self.last) == (next.first, next.last)
                && !self.end.is_empty()
                && self.end == next.start
        };
        (self.time, self.key) == (next.time, next.key) && (by_hash() || by_key())
    }

    fn encode(&self, previous: &Self, progress: u64, out: &mut Vec<u8>) {
        let flags = out.len();
        out.push(0);
        let put_key = |out: &mut Vec<u8>, flag, key: &[u8]| {
            out[flags] |= flag;
            encode_varint(key.len() as u64, out);
            out.put_slice(key);
        };
        if self.start != previous.start {
            match self.start == previous.end {
                true => out[flags] |= NEXT_RANGE,
                false => put_key(out, HAS_START, self.start),
            }
        }
        if self.end != previous.end {
            put_key(out, HAS_END, self.end);
        }
        if self.first != previous.last.wrapping_add(1) {
            out[flags] |= HAS_FIRST;
            out.put_u64(self.first);
        }
        // Halving the hash space gives boundaries with few leading bits.
        encode_varint((!self.last).reverse_bits(), out);
        encode_varint(self.time.wrapping_sub(progress), out);
        if !self.key.is_empty() {
            put_key(out, HAS_KEY, self.key);
        }
    }
}

impl TokenCodec {
    pub fn new(cluster_id: &[u8], history: &[u8], keyspace: u32, keys: KeyRange) -> Self {
        let origin = xxh3_64_with_seed(history, xxh3_64(cluster_id));
        let start = xxh3_64_with_seed(&keys.start, keyspace.into());
        Self { origin, fingerprint: xxh3_64_with_seed(&keys.end, start), keys, history_mark: 0 }
    }

    /// Encodes the fields of a [`Bookmark`], joining neighbours that have the same position.
    pub fn encode<'a>(
        &'a self,
        after: u64,
        progress: u64,
        parts: impl Iterator<Item = (&'a Span, &'a Position)>,
    ) -> Bytes {
        let mut out = Vec::with_capacity(128);
        out.push(if self.history_mark == 0 { VERSION } else { VERSION_WITH_MARK });
        for number in [self.origin, self.fingerprint, after, progress] {
            out.put_u64(number);
        }
        if self.history_mark != 0 {
            out.put_u64(self.history_mark);
        }
        let KeyRange { start, end } = &self.keys;
        let mut previous = Part { start, end, first: 0, last: u64::MAX, time: 0, key: &[] };
        let mut parts = parts.map(Part::new).peekable();
        while let Some(mut part) = parts.next() {
            while let Some(next) = parts.next_if(|next| part.joins(next)) {
                (part.end, part.last) = (next.end, next.last);
            }
            part.encode(&previous, progress, &mut out);
            previous = part;
        }
        out.extend(checksum(&out));
        out.into()
    }

    pub fn decode(&self, token: &[u8]) -> Result<Bookmark, Failure> {
        let (origin, fingerprint, bookmark) = self.parse(token).ok_or_else(malformed)?;
        let (reason, problem) = if origin != self.origin {
            (Reason::TokenForeign, "is from another cluster, or from before a recovery")
        } else if fingerprint != self.fingerprint {
            (Reason::BadToken, "is from a watch of other keys or of another keyspace")
        } else {
            return Ok(bookmark);
        };
        let message = format!("the resume token {problem}; start a new watch");
        Err(invalid(reason, "resume_token", message))
    }

    fn parse(&self, token: &[u8]) -> Option<(u64, u64, Bookmark)> {
        let (body, _) = token.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum)?;
        let input = &mut &*body;
        let version = input.try_get_u8().ok()?;
        let mut number = || input.try_get_u64().ok();
        let (origin, fingerprint, after, progress) = (number()?, number()?, number()?, number()?);
        let history_mark = match version {
            VERSION => 0,
            VERSION_WITH_MARK => number().filter(|mark| *mark != 0)?,
            _ => return None,
        };
        let mut span = Span { keys: self.keys.clone(), first: 0, last: u64::MAX };
        let mut parts = Vec::new();
        while !input.is_empty() && parts.len() < PARTS_MAX {
            let position = parse_part(input, &mut span, progress)?;
            parts.push((span.clone(), position));
        }
        input.is_empty().then_some((
            origin,
            fingerprint,
            Bookmark { after, progress, history_mark, parts },
        ))
    }
}

/// Changes `span` from the previous part's to this one's.
fn parse_part(input: &mut &[u8], span: &mut Span, progress: u64) -> Option<Position> {
    let flags = input.try_get_u8().ok()?;
    let has = |flag: u8| flags & flag != 0;
    if has(NEXT_RANGE) {
        span.keys.start = span.keys.end.clone();
    }
    if has(HAS_START) {
        span.keys.start = parse_key(input)?;
    }
    if has(HAS_END) {
        span.keys.end = parse_key(input)?;
    }
    span.first = if has(HAS_FIRST) { input.try_get_u64().ok()? } else { span.last.wrapping_add(1) };
    span.last = !decode_varint(input).ok()?.reverse_bits();
    let time = decode_varint(input).ok()?.wrapping_add(progress);
    Some(Position { time, key: if has(HAS_KEY) { parse_key(input)? } else { Bytes::new() } })
}

fn parse_key(input: &mut &[u8]) -> Option<Bytes> {
    let length = decode_varint(input).ok().filter(|length| *length <= KEY_BYTES_MAX as u64 + 2)?;
    let (key, rest) = input.split_at_checked(length as usize)?;
    *input = rest;
    Some(Bytes::copy_from_slice(key))
}

fn checksum(body: &[u8]) -> [u8; 4] {
    (xxh3_64(body) as u32).to_be_bytes()
}

pub(crate) fn malformed() -> Failure {
    let message = "the resume token is malformed; pass the token of a watch response unchanged";
    invalid(Reason::BadToken, "resume_token", message)
}
