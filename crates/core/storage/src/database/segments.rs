//! The layout of sled's file, in the pinned version.
//!
//! The file is a log of *messages*, divided into segments that are reused in any order. A
//! *position* is an offset in the log, which sled calls an LSN. A page consists of a *base* message
//! and the *links* after it, each of which changes one key.

use std::ops::Range;

use crc32fast::Hasher;

use super::SEGMENT_BYTES;

/// The positions in one segment.
pub(super) const SEGMENT: u64 = SEGMENT_BYTES as u64;
pub(super) const SEGMENT_HEADER_BYTES: usize = 20;
/// No message starts closer than this to the end of its segment.
pub(super) const MESSAGE_HEADER_BYTES_MAX: usize = 32;
/// The checksum at the start of a message's header.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// Returns the number of a segment, and of the oldest one that was incomplete when it began.
pub(super) fn segment_header(bytes: &[u8]) -> Option<(u64, u64)> {
    let (checksum, fields) = bytes.get(..SEGMENT_HEADER_BYTES)?.split_first_chunk()?;
    let number =
        |position: &[u8; 8]| (i64::from_le_bytes(*position) ^ i64::MAX).max(0) as u64 / SEGMENT;
    let numbers = (number(fields.first_chunk()?), number(fields.last_chunk()?));
    (u32::from_le_bytes(*checksum) == !crc32fast::hash(fields)).then_some(numbers)
}

/// The effect of a message on its page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Base,
    Link,
    Free,
    /// A cancelled write, or the padding at the end of a segment.
    Filler,
}

/// The header of a message.
pub(super) struct Header {
    pub(super) checksum: u32,
    pub(super) kind: Kind,
    pub(super) segment: u64,
    pub(super) page: u64,
    /// Relative to the start of the message.
    pub(super) body: Range<usize>,
}

impl Header {
    /// Parses a header without verifying it.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let checksum = u32::from_le_bytes(fields.array()?);
        let kind = match fields.byte()? {
            1..=3 => Kind::Filler,
            4 => Kind::Free,
            5 | 6 | 8 => Kind::Base,
            10 => Kind::Link,
            _ => return None,
        };
        let len = fields.number().filter(|len| *len < SEGMENT)? as usize;
        let (segment, page) = (fields.number()?, fields.number()?);
        let start = bytes.len() - fields.0.len();
        Some(Self { checksum, kind, segment, page, body: start..start + len })
    }

    /// Parses the header of an intact message of `segment`.
    pub(super) fn of_intact(message: &[u8], segment: u64) -> Option<Self> {
        Self::parse(message).filter(|it| it.segment == segment && it.is_intact(message))
    }

    pub(super) fn is_intact(&self, message: &[u8]) -> bool {
        let body = message.get(self.body.clone());
        body.is_some_and(|body| self.complete(hash(body), message) == self.checksum)
    }

    /// Returns the checksum of a message from the [`hash`] of its body, and its first bytes.
    pub(super) fn complete(&self, mut body: Hasher, head: &[u8]) -> u32 {
        body.update(&head[CHECKSUM_BYTES..self.body.start]);
        !body.finalize()
    }
}

/// Begins the checksum of a message, which covers the body before the header.
pub(super) fn hash(body: &[u8]) -> Hasher {
    let mut hasher = Hasher::new();
    hasher.update(body);
    hasher
}

/// Reads fields in sled's encoding. Each method returns `None` at the end of the input.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        Some(match self.byte()? {
            first @ 0..=240 => first.into(),
            first @ 241..=248 => 240 + u64::from(u16::from_be_bytes([first - 241, self.byte()?])),
            249 => 2288 + u64::from(u16::from_be_bytes(self.array()?)),
            first => {
                let digits = self.take(usize::from(first - 247))?;
                digits.iter().rfold(0, |sum, digit| sum << 8 | u64::from(*digit))
            }
        })
    }

    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        self.take(len)
    }
}
