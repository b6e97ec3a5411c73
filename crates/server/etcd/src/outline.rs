//! Divides a response into parts that can be encoded one after another.
//!
//! A message begins with its length, and so does each nested one. Deferred values have a known
//! length, so all of these can be computed before any value is read.

use std::iter;

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, key_len, message};
use prost::{Message, length_delimiter_len};
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, ResponseOp, TxnResponse,
};
use quorate_state_machine::etcd::loaded_len;

/// The field number of a range's keys.
const KVS: u32 = 2;

pub(crate) enum Part {
    Encoded(Bytes),
    /// A field with this number. Its value may be deferred.
    KeyValue(u32, KeyValue),
}

impl Part {
    pub fn of_range(kv: KeyValue) -> Self {
        Self::KeyValue(KVS, kv)
    }

    /// Returns its encoded length, with its value.
    pub fn size(&self) -> usize {
        match self {
            Self::Encoded(bytes) => bytes.len(),
            Self::KeyValue(number, kv) => field_len(*number, loaded_len(kv)),
        }
    }

    /// Appends it, once its value has been read.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Encoded(bytes) => out.extend_from_slice(bytes),
            Self::KeyValue(number, kv) => message::encode(*number, kv, out),
        }
    }
}

pub(crate) type Parts = Box<dyn Iterator<Item = Part> + Send>;

/// The parts of a message.
pub(crate) struct Outline {
    /// The encoded length of the message.
    pub len: usize,
    pub parts: Parts,
}

impl Outline {
    /// Begins with the small fields of a message. Protobuf allows any order.
    pub fn of(head: &impl Message) -> Self {
        let head = Part::Encoded(head.encode_to_vec().into());
        Self { len: head.size(), parts: Box::new(iter::once(head)) }
    }

    /// Appends parts whose encoded length is `len`.
    pub fn with(self, len: usize, parts: impl Iterator<Item = Part> + Send + 'static) -> Self {
        Self { len: self.len + len, parts: Box::new(self.parts.chain(parts)) }
    }

    pub fn with_keys(self, number: u32, kvs: Vec<KeyValue>) -> Self {
        let len = kvs.iter().map(|kv| field_len(number, loaded_len(kv))).sum();
        self.with(len, kvs.into_iter().map(move |kv| Part::KeyValue(number, kv)))
    }

    /// Turns the message into a field of another.
    pub fn nested(self, number: u32) -> Self {
        let mut head = Vec::new();
        begin_field(number, self.len, &mut head);
        let len = head.len() + self.len;
        Self { len, parts: Box::new(iter::once(Part::Encoded(head.into())).chain(self.parts)) }
    }
}

/// Returns the encoded length of a field that holds a message of `len` bytes.
pub(crate) fn field_len(number: u32, len: usize) -> usize {
    key_len(number) + length_delimiter_len(len) + len
}

/// Appends what precedes the message in such a field.
pub(crate) fn begin_field(number: u32, len: usize, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

/// A response that may be large.
pub(crate) trait Outlined {
    /// Divides it. If it is a single range, that continues with `rest` bytes after the last part.
    fn outline(self, rest: usize) -> Outline;
}

impl Outlined for RangeResponse {
    fn outline(mut self, rest: usize) -> Outline {
        let kvs = std::mem::take(&mut self.kvs);
        Outline::of(&self).with_keys(KVS, kvs).with(rest, iter::empty())
    }
}

impl Outlined for PutResponse {
    fn outline(mut self, _: usize) -> Outline {
        let previous = self.prev_kv.take();
        Outline::of(&self).with_keys(2, Vec::from_iter(previous))
    }
}

impl Outlined for DeleteRangeResponse {
    fn outline(mut self, _: usize) -> Outline {
        let previous = std::mem::take(&mut self.prev_kvs);
        Outline::of(&self).with_keys(3, previous)
    }
}

impl Outlined for TxnResponse {
    fn outline(mut self, rest: usize) -> Outline {
        let outline = |operation: ResponseOp| match operation.response {
            Some(Response::ResponseRange(it)) => it.outline(rest).nested(1),
            Some(Response::ResponsePut(it)) => it.outline(rest).nested(2),
            Some(Response::ResponseDeleteRange(it)) => it.outline(rest).nested(3),
            Some(Response::ResponseTxn(it)) => it.outline(rest).nested(4),
            None => Outline::of(&ResponseOp::default()),
        };
        let operations: Vec<_> = self.responses.drain(..).map(|it| outline(it).nested(3)).collect();
        let len = operations.iter().map(|it| it.len).sum();
        Outline::of(&self).with(len, operations.into_iter().flat_map(|it| it.parts))
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn the_parts_of_a_transaction_decode_as_the_whole() {
        let kv = |bytes| KeyValue { value: vec![7; bytes].into(), ..KeyValue::default() };
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        let txn = |responses: Vec<Response>| {
            let responses = responses.into_iter().map(|it| ResponseOp { response: Some(it) });
            TxnResponse { header, succeeded: true, responses: responses.collect() }
        };
        let kvs = vec![kv(0), kv(127), kv(20_000)];
        let range = RangeResponse { header, kvs: kvs.clone(), more: true, count: 4 };
        let delete = DeleteRangeResponse { header, deleted: 3, prev_kvs: kvs };
        let whole = txn(vec![
            Response::ResponsePut(PutResponse::default()),
            Response::ResponseTxn(txn(vec![Response::ResponseRange(range)])),
            Response::ResponsePut(PutResponse { header, prev_kv: Some(kv(300)) }),
            Response::ResponseDeleteRange(delete),
        ]);
        let (Outline { len, parts }, mut encoded) = (whole.clone().outline(0), Vec::new());
        parts.for_each(|part| part.encode(&mut encoded));
        assert_eq!(encoded.len(), len);
        assert_eq!(TxnResponse::decode(&encoded[..]), Ok(whole));
    }
}
