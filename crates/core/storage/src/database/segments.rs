//! Verification of the segments that sled replays when it opens.
//!
//! At a bad checksum in a completed segment, sled silently skips the rest of that segment and
//! replays the later ones. This module reads the file format of the pinned version to notice that.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use super::SEGMENT_BYTES;

const SEGMENT_HEADER_BYTES: usize = 20;
/// No message starts closer than this to the end of its segment.
const MESSAGE_HEADER_BYTES_MAX: usize = 32;
/// The kind of the message that pads a segment to its end.
const PADDING: u8 = 2;

/// Returns whether the replay of the database in `dir` will skip a part of its file.
pub(super) fn has_gap(dir: &Path) -> io::Result<bool> {
    let mut file = match File::open(dir.join("db")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    let first_replayed = snapshot_position(dir)? / SEGMENT_BYTES as u64;
    let (mut segments, mut first_incomplete, mut bytes) = (Vec::new(), 0, Vec::new());
    for offset in (0..file.metadata()?.len()).step_by(SEGMENT_BYTES) {
        read(&mut file, offset, SEGMENT_HEADER_BYTES, &mut bytes)?;
        if let Some((number, incomplete)) = segment_header(&bytes) {
            first_incomplete = first_incomplete.max(incomplete);
            segments.push((number, offset));
        } else if bytes.iter().any(|byte| *byte != 0) {
            read(&mut file, offset, SEGMENT_BYTES, &mut bytes)?;
            let first = bytes.get(SEGMENT_HEADER_BYTES..).and_then(Message::parse);
            if first.is_none_or(|message| message.segment >= first_replayed) {
                return Ok(true);
            }
        }
    }
    // A crash may tear the incomplete segments. The watermark covers those.
    for (number, offset) in segments {
        if (first_replayed..first_incomplete).contains(&number) {
            read(&mut file, offset, SEGMENT_BYTES, &mut bytes)?;
            if !is_intact(&bytes, number) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn read(file: &mut File, offset: u64, limit: usize, bytes: &mut Vec<u8>) -> io::Result<()> {
    bytes.clear();
    bytes.reserve(limit);
    file.seek(SeekFrom::Start(offset))?;
    file.take(limit as u64).read_to_end(bytes).map(drop)
}

/// Returns the log position of sled's newest page table snapshot, which is in its file name.
fn snapshot_position(dir: &Path) -> io::Result<u64> {
    fs::read_dir(dir)?.try_fold(0, |newest, entry| {
        let name = entry?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_prefix("snap."));
        Ok(digits.and_then(|it| u64::from_str_radix(it, 16).ok()).unwrap_or(0).max(newest))
    })
}

/// Returns the number of a segment, and of the oldest one that was incomplete when it began.
fn segment_header(bytes: &[u8]) -> Option<(u64, u64)> {
    let (checksum, fields) = bytes.split_first_chunk()?;
    let number = |position: &[u8; 8]| {
        (i64::from_le_bytes(*position) ^ i64::MAX).max(0) as u64 / SEGMENT_BYTES as u64
    };
    let numbers = (number(fields.first_chunk()?), number(fields.last_chunk()?));
    (u32::from_le_bytes(*checksum) == !crc32fast::hash(fields)).then_some(numbers)
}

fn is_intact(segment: &[u8], number: u64) -> bool {
    let mut offset = SEGMENT_HEADER_BYTES;
    while offset + MESSAGE_HEADER_BYTES_MAX <= SEGMENT_BYTES {
        match segment.get(offset..).and_then(Message::parse).filter(|it| it.segment == number) {
            None => return false,
            Some(Message { kind: PADDING, .. }) => break,
            Some(message) => offset += message.len,
        }
    }
    true
}

/// A message with a valid checksum.
struct Message {
    kind: u8,
    segment: u64,
    /// The length in bytes, including the header.
    len: usize,
}

impl Message {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let (checksum, fields) = bytes.split_first_chunk()?;
        let (&kind, rest) = fields.split_first()?;
        let (body_len, rest) = varint(rest)?;
        let (segment, rest) = varint(rest)?;
        let (_page, rest) = varint(rest)?;
        let body = rest.get(..usize::try_from(body_len).ok()?)?;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(body);
        hasher.update(&fields[..fields.len() - rest.len()]);
        let len = bytes.len() - rest.len() + body.len();
        (u32::from_le_bytes(*checksum) == !hasher.finalize()).then_some(Self { kind, segment, len })
    }
}

fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    match *bytes {
        [a @ 0..=240, ref rest @ ..] => Some((a.into(), rest)),
        [a @ 241..=248, b, ref rest @ ..] => {
            Some((240 + u64::from(u16::from_be_bytes([a - 241, b])), rest))
        }
        [249, b, c, ref rest @ ..] => Some((2288 + u64::from(u16::from_be_bytes([b, c])), rest)),
        [a @ 250..=255, ref rest @ ..] => {
            let (digits, rest) = rest.split_at_checked(usize::from(a - 247))?;
            Some((digits.iter().rfold(0, |sum, digit| sum << 8 | u64::from(*digit)), rest))
        }
        _ => None,
    }
}
