//! The events of one response, and the response itself.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};
use quorate_proto::v1::{WatchEvent, WatchResponse};

use crate::page::Event;

/// Describes some events, whether or not they are encoded.
#[derive(Clone, Copy, Default)]
pub(crate) struct Summary {
    pub count: usize,
    /// The sum of their [sizes](Event::size).
    pub size: usize,
    /// The greatest time, or 0.
    pub newest: u64,
}

impl Summary {
    /// The events must be in order.
    pub fn of(events: &[WatchEvent]) -> Self {
        let (size, newest) = (events.iter().map(Event::size).sum(), events.last().map(Event::time));
        Self { count: events.len(), size, newest: newest.unwrap_or(0) }
    }

    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.size += other.size;
        self.newest = self.newest.max(other.newest);
    }
}

/// The events of a response: those that its cohort has encoded, and then its own.
#[derive(Default)]
pub(crate) struct Batch {
    pub summary: Summary,
    pub shared: Vec<Bytes>,
    pub own: Vec<WatchEvent>,
}

impl Batch {
    /// Adds the encoding of a response that has only events.
    pub fn add_shared(&mut self, encoded: Bytes, summary: Summary) {
        debug_assert!(self.own.is_empty());
        self.summary.add(summary);
        self.shared.push(encoded);
    }

    /// Adds the last events.
    pub fn end_with(&mut self, events: Vec<WatchEvent>) {
        self.summary.add(Summary::of(&events));
        self.own = events;
    }

    pub fn into_response(self, progress: u64, resume_token: Bytes) -> SharedResponse {
        let rest = WatchResponse { events: self.own, progress, resume_token };
        SharedResponse { shared: self.shared, rest }
    }
}

/// A message with the encoding of a [`WatchResponse`], whose first events are already encoded.
#[derive(Debug)]
pub struct SharedResponse {
    shared: Vec<Bytes>,
    rest: WatchResponse,
}

impl From<SharedResponse> for WatchResponse {
    fn from(response: SharedResponse) -> Self {
        let SharedResponse { shared, rest } = response;
        let decode = |events: Bytes| Self::decode(events).expect("it was encoded here").events;
        Self { events: shared.into_iter().flat_map(decode).chain(rest.events).collect(), ..rest }
    }
}

/// Concatenating Protobuf messages concatenates their repeated fields.
impl Message for SharedResponse {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.shared.iter().for_each(|events| buffer.put_slice(events));
        self.rest.encode_raw(buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.rest.merge_field(tag, wire_type, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.shared.iter().map(Bytes::len).sum::<usize>() + self.rest.encoded_len()
    }

    fn clear(&mut self) {
        self.shared.clear();
        self.rest.clear();
    }
}
