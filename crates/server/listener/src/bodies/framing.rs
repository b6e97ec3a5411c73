//! Follows the gRPC messages in a request body, and refuses those that must not reach a decoder.

#[cfg(test)]
mod tests;

use bytes::BytesMut;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::v1::{Failure, Reason};
use quorate_service::direct::PREFIX_BYTES;

use super::elements::{ElementCounter, UNCOUNTED_BYTES_MAX};

/// Tracks gRPC message boundaries in a body.
#[derive(Default)]
pub(super) struct Framing {
    /// The path of the method, if the elements of its requests are counted.
    path: Option<&'static str>,
    /// How many messages, from the first, have their elements counted.
    counted: u64,
    streams: bool,
    /// The number of messages whose prefix has arrived.
    messages: u64,
    prefix: BytesMut,
    /// Length of the latest message.
    pub length: usize,
    /// Bytes of that message still to arrive.
    left: usize,
    counter: Option<Box<ElementCounter>>,
    /// Whether the last frame completed a message.
    pub ended: bool,
}

impl Framing {
    /// Starts a body, which has one message unless the client `streams`.
    pub fn new(path: Option<&'static str>, streams: bool) -> Self {
        Self { path, streams, counted: u64::MAX, ..Self::default() }
    }

    /// Counts elements only in this many messages.
    pub fn counting_first(self, counted: u64) -> Self {
        Self { counted, ..self }
    }

    pub fn is_between(&self) -> bool {
        self.begun() == 0
    }

    /// Returns the bytes received of the current incomplete message.
    pub fn begun(&self) -> usize {
        match self.left {
            0 => self.prefix.len(),
            left => PREFIX_BYTES + self.length - left,
        }
    }

    /// Reads a frame. After a failure, the frame must not be passed on.
    pub fn advance(&mut self, mut data: &[u8]) -> Result<(), Failure> {
        self.ended = false;
        while !data.is_empty() {
            if self.left == 0 {
                // tonic would serve the first message and discard the others.
                if self.messages > 0 && !self.streams {
                    let message = "the request cannot be read: it has more than one message";
                    return Err(Failure::of(Reason::BadRequest, message));
                }
                let missing = PREFIX_BYTES - self.prefix.len();
                let (now, later) = data.split_at(missing.min(data.len()));
                self.prefix.extend_from_slice(now);
                data = later;
                let &[flag, a, b, c, d] = &self.prefix[..] else { return Ok(()) };
                self.prefix.clear();
                self.begin_message(u32::from_be_bytes([a, b, c, d]) as usize, flag != 0);
            }
            let (now, later) = data.split_at(self.left.min(data.len()));
            if let Some(counter) = &mut self.counter {
                counter.advance(now)?;
            }
            self.left -= now.len();
            data = later;
            self.ended |= self.left == 0;
        }
        Ok(())
    }

    fn begin_message(&mut self, length: usize, is_compressed: bool) {
        // A longer message is refused for its size. A compressed one is refused, or counted later.
        let is_counted = !is_compressed
            && self.messages < self.counted
            && (UNCOUNTED_BYTES_MAX + 1..=DECODE_BYTES_MAX).contains(&length);
        self.counter = self.path.filter(|_| is_counted).and_then(ElementCounter::of).map(Box::new);
        (self.length, self.left) = (length, length);
        self.messages += 1;
    }
}
