//! Events that are encoded once for all their watchers, and the responses that carry them.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use prost::Message;
use quorate_proto::etcd::REQUEST_BYTES_MAX;
use quorate_proto::etcdserverpb::event::EventType;
use quorate_proto::etcdserverpb::{Event, KeyValue, WatchResponse};
use quorate_service::direct::PREFIX_BYTES;
use quorate_state_machine::etcd::loaded_len;

use crate::outline::{Outline, begin_field, field_len};

/// The field numbers of a response's events, and of an event's keys.
const EVENTS: u32 = 11;
const KV: u32 = 2;
const PREV_KV: u32 = 3;
/// A larger response is sent in frames.
pub(super) const WHOLE_BYTES_MAX: usize = 4 << 20;
/// The memory of an event or a page, beyond its encoded size.
pub(super) const OVERHEAD_BYTES: usize = 256;

/// An event. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SharedEvent(Arc<Encoded>);

#[derive(Debug, PartialEq)]
struct Encoded {
    /// It ends with the previous value.
    bytes: Bytes,
    key: Bytes,
    revision: u64,
    kind: EventType,
    /// Without and with the previous value.
    forms: [Form; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Form {
    /// Where it ends in the encoding.
    end: usize,
    /// Its length once the deferred values have been read.
    len: usize,
}

impl From<Event> for SharedEvent {
    fn from(event: Event) -> Self {
        let bytes = Bytes::from(event.encode_to_vec());
        let form_of = |number, kv: &Option<KeyValue>| Form {
            end: kv.as_ref().map_or(0, |kv| field_len(number, kv.encoded_len())),
            len: kv.as_ref().map_or(0, |kv| field_len(number, loaded_len(kv))),
        };
        let (new, old) = (form_of(KV, &event.kv), form_of(PREV_KV, &event.prev_kv));
        let end = bytes.len() - old.end;
        let len = end - new.end + new.len;
        let forms = [Form { end, len }, Form { end: bytes.len(), len: len + old.len }];
        let (kind, kv) = (event.r#type(), event.kv.unwrap_or_default());
        // A slice could keep a peer's whole response in memory.
        let (key, revision) = (Bytes::copy_from_slice(&kv.key), kv.mod_revision.cast_unsigned());
        Self(Arc::new(Encoded { bytes, key, revision, kind, forms }))
    }
}

impl SharedEvent {
    pub fn key(&self) -> &[u8] {
        &self.0.key
    }

    pub fn revision(&self) -> u64 {
        self.0.revision
    }

    pub fn kind(&self) -> EventType {
        self.0.kind
    }

    /// Returns the bytes that it keeps in memory.
    pub fn size(&self) -> usize {
        OVERHEAD_BYTES + self.0.bytes.len() + self.0.key.len()
    }

    fn form(&self, prev_kv: bool) -> Form {
        self.0.forms[usize::from(prev_kv)]
    }

    pub fn decode(&self, prev_kv: bool) -> Event {
        Event::decode(self.0.bytes.slice(..self.form(prev_kv).end)).expect("it was encoded here")
    }

    fn outline(&self, prev_kv: bool) -> Outline {
        let mut event = self.decode(prev_kv);
        let [new, old] = [event.kv.take(), event.prev_kv.take()].map(Vec::from_iter);
        Outline::of(&event).with_keys(KV, new).with_keys(PREV_KV, old).nested(EVENTS)
    }
}

/// A response to send.
pub(super) struct Outgoing {
    /// All but its events.
    pub head: WatchResponse,
    pub events: Vec<SharedEvent>,
    pub prev_kv: bool,
}

impl From<WatchResponse> for Outgoing {
    fn from(head: WatchResponse) -> Self {
        Self { head, events: Vec::new(), prev_kv: false }
    }
}

impl Outgoing {
    fn forms(&self) -> impl Iterator<Item = Form> {
        self.events.iter().map(|event| event.form(self.prev_kv))
    }

    /// Returns its encoded length.
    pub fn size(&self) -> usize {
        self.head.encoded_len() + self.forms().map(|it| field_len(EVENTS, it.len)).sum::<usize>()
    }

    /// Encodes it with its gRPC prefix. Returns `false` if it is large or has deferred values.
    pub fn append_whole(&self, out: &mut Vec<u8>) -> bool {
        let len = self.size();
        // A deferred value is longer than its reference.
        if len > WHOLE_BYTES_MAX || self.forms().any(|form| form.len != form.end) {
            return false;
        }
        out.reserve(PREFIX_BYTES + len);
        out.put_u8(0);
        out.put_u32(len as u32);
        self.head.encode_raw(out);
        for (event, Form { end, .. }) in self.events.iter().zip(self.forms()) {
            begin_field(EVENTS, end, out);
            out.extend_from_slice(&event.0.bytes[..end]);
        }
        true
    }

    pub fn outline(self) -> Outline {
        let (head, len, prev_kv) = (Outline::of(&self.head), self.size(), self.prev_kv);
        let parts = self.events.into_iter().flat_map(move |event| event.outline(prev_kv).parts);
        let events_len = len - head.len;
        head.with(events_len, parts)
    }
}

/// Returns the number of events in the next fragment, which is at least 1.
pub(super) fn fragment_len(events: &[SharedEvent], prev_kv: bool) -> usize {
    let mut bytes = 0;
    let fitting = events.iter().take_while(|event| {
        bytes += event.form(prev_kv).len;
        bytes < REQUEST_BYTES_MAX
    });
    fitting.count().max(1)
}
