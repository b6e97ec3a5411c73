//! Counts the elements of a request's lists as its bytes arrive, without buffering them.
//!
//! An empty element has two bytes on the wire and up to several hundred in memory, so the size of a
//! message does not bound what decoding it takes. Malformed input is left for the decoder to
//! report, and is counted at least as far as the decoder would read it.

use std::ptr;

use quorate_proto::v1::Failure;

use super::schema::{Content, FRAME_OPERATIONS_MAX, Field, Fields, SCHEMA};

/// A message of this size cannot exceed any limit.
pub(super) const UNCOUNTED_BYTES_MAX: usize = 2 * FRAME_OPERATIONS_MAX;

/// Above the depth at which the decoder gives up.
const DEPTH_MAX: usize = 128;

/// Protobuf's wire types.
mod wire {
    pub const VARINT: u64 = 0;
    pub const FIXED_64: u64 = 1;
    pub const DELIMITED: u64 = 2;
    pub const START_GROUP: u64 = 3;
    pub const END_GROUP: u64 = 4;
    pub const FIXED_32: u64 = 5;
}

/// What the next varint is.
#[derive(Clone, Copy)]
enum Expected {
    Key,
    Value,
    Length(Option<&'static Field>),
    Packed { field: &'static Field, end: u64 },
}

/// The elements of one field so far.
struct Tally {
    field: &'static Field,
    count: usize,
    limit: usize,
}

/// The state of one message.
pub(super) struct ElementCounter {
    /// The enclosing messages, and the offsets at which they end.
    open: Vec<(&'static Fields, u64)>,
    /// The depth within groups, whose fields the decoder skips.
    groups: usize,
    offset: u64,
    /// The bytes to pass over before the next varint.
    skip: u64,
    /// The value and the number of bits of an incomplete varint.
    varint: (u64, u32),
    expected: Expected,
    tallies: Vec<Tally>,
}

impl ElementCounter {
    /// Starts a request of the method at `path`, if that is one of ours.
    pub fn of(path: &str) -> Option<Self> {
        Some(Self {
            open: vec![(&SCHEMA.messages[*SCHEMA.requests.get(path)?], u64::MAX)],
            groups: 0,
            offset: 0,
            skip: 0,
            varint: (0, 0),
            expected: Expected::Key,
            tallies: Vec::new(),
        })
    }

    /// Reads the next bytes of the message. Fails once a list has too many elements.
    pub fn advance(&mut self, mut data: &[u8]) -> Result<(), Failure> {
        loop {
            let skipped = self.skip.min(data.len() as u64);
            self.skip -= skipped;
            self.offset += skipped;
            let Some((&byte, rest)) = data[skipped as usize..].split_first() else { return Ok(()) };
            data = rest;
            // Like the decoder, leave a message only between fields, even if one overruns it.
            if matches!((self.expected, self.varint), (Expected::Key, (_, 0))) {
                while self.open.pop_if(|(_, end)| *end <= self.offset).is_some() {}
            }
            self.offset += 1;
            let (low, bits) = std::mem::take(&mut self.varint);
            let value = low | u64::from(byte & 0x7f).unbounded_shl(bits);
            if byte < 0x80 {
                self.expected = self.interpret(value)?;
            } else {
                self.varint = (value, bits.saturating_add(7));
            }
        }
    }

    fn interpret(&mut self, varint: u64) -> Result<Expected, Failure> {
        match self.expected {
            Expected::Key => self.begin_field(varint >> 3, varint & 7),
            Expected::Value => Ok(Expected::Key),
            Expected::Length(field) => Ok(self.begin_content(field, varint)),
            Expected::Packed { field, end } => {
                self.count(field)?;
                Ok(if self.offset < end { self.expected } else { Expected::Key })
            }
        }
    }

    fn begin_field(&mut self, number: u64, wire_type: u64) -> Result<Expected, Failure> {
        let message = self.open.last().filter(|_| self.groups == 0);
        let field = message.and_then(|&(fields, _)| fields.get(&number));
        if let Some(list) = field.filter(|it| it.is_list)
            && !matches!((list.content, wire_type), (Content::Varints, wire::DELIMITED))
        {
            self.count(list)?;
        }
        match wire_type {
            wire::VARINT => return Ok(Expected::Value),
            wire::DELIMITED => return Ok(Expected::Length(field)),
            wire::FIXED_64 => self.skip = 8,
            wire::FIXED_32 => self.skip = 4,
            wire::START_GROUP => self.groups += 1,
            wire::END_GROUP => self.groups = self.groups.saturating_sub(1),
            _ => self.skip = u64::MAX,
        }
        Ok(Expected::Key)
    }

    fn begin_content(&mut self, field: Option<&'static Field>, length: u64) -> Expected {
        let end = self.offset.saturating_add(length);
        match field.map(|it| (it, it.content)) {
            Some((_, Content::Message(index))) if self.open.len() < DEPTH_MAX => {
                self.open.push((&SCHEMA.messages[index], end));
            }
            Some((field, Content::Varints)) if length > 0 => {
                return Expected::Packed { field, end };
            }
            _ => self.skip = length,
        }
        Expected::Key
    }

    fn count(&mut self, field: &'static Field) -> Result<(), Failure> {
        let Some(tally) = self.tallies.iter_mut().find(|it| ptr::eq(it.field, field)) else {
            let limit = field.elements_max(self.open.len() > 1);
            self.tallies.push(Tally { field, count: 1, limit });
            return Ok(());
        };
        tally.count += 1;
        if tally.count > tally.limit { Err(field.refusal(tally.limit)) } else { Ok(()) }
    }
}
