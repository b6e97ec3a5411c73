//! The call of Watch, with a decoder that is fast for the usual events.
//!
//! A program with many watchers spends most of its time on decoding. Whatever is unusual, including
//! every error, is left to the generated code.

use bytes::{Buf, Bytes};
use prost::{DecodeError, Message};
use quorate_proto::codec::{Codec, Encoder};
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::v1::{ScanRow, WatchEvent, WatchRequest, WatchResponse};
use tonic::client::Grpc;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};

use crate::channel::Channel;

/// The first bytes of fields: the number, and the wire type in the low three bits.
const EVENT: u8 = (1 << 3) | 2;
const ROW: u8 = (1 << 3) | 2;
const DELETED: u8 = 2 << 3;
const CAUSE: u8 = 3 << 3;
const KEY: u8 = (1 << 3) | 2;
const VALUE: u8 = (2 << 3) | 2;
const REVISION: u8 = 3 << 3;
const CREATE_REVISION: u8 = 4 << 3;
const LOG_TIME: u8 = (5 << 3) | 1;

/// Starts a watch.
pub(super) async fn call(
    channel: Channel,
    request: WatchRequest,
) -> Result<Streaming<WatchResponse>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    let path = PathAndQuery::from_static("/quorate.v1.History/Watch");
    Ok(grpc.server_streaming(Request::new(request), path, WatchCodec).await?.into_inner())
}

struct WatchCodec;

impl tonic::codec::Codec for WatchCodec {
    type Encode = WatchRequest;
    type Decode = WatchResponse;
    type Encoder = Encoder<WatchRequest>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        tonic::codec::Codec::encoder(&mut Codec::<WatchRequest, WatchResponse>::default())
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Decoder for WatchCodec {
    type Item = WatchResponse;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<WatchResponse>, Status> {
        let response = decode(&buffer.copy_to_bytes(buffer.remaining()));
        response.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        tonic::codec::Codec::decoder(&mut Codec::<WatchRequest, WatchResponse>::default())
            .buffer_settings()
    }
}

/// Returns the same as [`WatchResponse::decode`].
fn decode(message: &Bytes) -> Result<WatchResponse, DecodeError> {
    let (mut input, mut counted) = (&message[..], &message[..]);
    let count = std::iter::from_fn(|| next_event(&mut counted)).count();
    let mut events = Vec::with_capacity(count);
    while let Some(event) = next_event(&mut input) {
        events.push(match plain_event(message, event) {
            Some(event) => event,
            None => WatchEvent::decode(message.slice_ref(event))?,
        });
    }
    let mut response = WatchResponse { events, ..WatchResponse::default() };
    response.merge(message.slice_ref(input))?;
    Ok(response)
}

/// Advances only if the input starts with a whole event.
fn next_event<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = *input;
    take_tag(&mut rest, EVENT).then_some(())?;
    let event = delimited(&mut rest)?;
    *input = rest;
    Some(event)
}

/// Decodes an event that has no expiry, lease or previous value, and whose fields are in order.
fn plain_event(message: &Bytes, mut event: &[u8]) -> Option<WatchEvent> {
    let event = &mut event;
    take_tag(event, ROW).then_some(())?;
    let row = &mut delimited(event)?;
    let key = if take_tag(row, KEY) { delimited(row)? } else { &[] };
    let value = if take_tag(row, VALUE) { delimited(row)? } else { &[] };
    let (revision, create_revision) = (number(row, REVISION)?, number(row, CREATE_REVISION)?);
    let log_time = if take_tag(row, LOG_TIME) { row.try_get_u64_le().ok()? } else { 0 };
    let (deleted, cause) = (number(event, DELETED)? != 0, number(event, CAUSE)? as i32);
    if !row.is_empty() || !event.is_empty() {
        return None;
    }
    let (key, value) = (message.slice_ref(key), message.slice_ref(value));
    let row = ScanRow { key, value, revision, create_revision, log_time, ..ScanRow::default() };
    Some(WatchEvent { row: Some(row), deleted, cause, previous: None })
}

fn take_tag(input: &mut &[u8], tag: u8) -> bool {
    let is_next = input.first() == Some(&tag);
    if is_next {
        *input = &input[1..];
    }
    is_next
}

/// Reads a varint field, which is 0 if it is absent.
fn number(input: &mut &[u8], tag: u8) -> Option<u64> {
    if take_tag(input, tag) { varint(input) } else { Some(0) }
}

/// Reads a varint of up to nine bytes, which cannot overflow.
fn varint(input: &mut &[u8]) -> Option<u64> {
    let (bytes, mut value) = (*input, 0);
    for (i, byte) in bytes.iter().take(9).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * i);
        if *byte < 0x80 {
            *input = &bytes[i + 1..];
            return Some(value);
        }
    }
    None
}

fn delimited<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(varint(input)?).ok()?;
    let (field, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(field)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::StoredValue;

    use super::*;

    fn row() -> ScanRow {
        let (key, value) = (Bytes::from("key"), Bytes::from(vec![7; 130]));
        ScanRow { key, value, revision: 300, create_revision: 2, log_time: 9, ..ScanRow::default() }
    }

    fn event(row: ScanRow) -> WatchEvent {
        WatchEvent { row: Some(row), cause: 1, ..WatchEvent::default() }
    }

    #[test]
    fn puts_and_deletes_take_the_fast_path() {
        let delete = WatchEvent { deleted: true, ..event(ScanRow { value: "".into(), ..row() }) };
        for event in [event(row()), delete] {
            let encoded = Bytes::from(event.encode_to_vec());
            assert_eq!(plain_event(&encoded, &encoded), Some(event));
        }
    }

    #[test]
    fn every_message_decodes_as_with_the_generated_code() {
        let events = vec![
            event(row()),
            event(ScanRow { lease_id: 4, ..row() }),
            event(ScanRow { revision: u64::MAX, ..ScanRow::default() }),
            WatchEvent { previous: Some(StoredValue::default()), ..event(ScanRow::default()) },
            WatchEvent::default(),
        ];
        let whole = WatchResponse { events, progress: 5, resume_token: "token".into() };
        let whole = whole.encode_to_vec();
        let check = |bytes: Vec<u8>| {
            let bytes = Bytes::from(bytes);
            assert_eq!(decode(&bytes).ok(), WatchResponse::decode(bytes.clone()).ok(), "{bytes:?}");
        };
        check(whole.repeat(2));
        for i in 0..whole.len() {
            check(whole[..i].to_vec());
            for bit in 0..8 {
                let mut changed = whole.clone();
                changed[i] ^= 1 << bit;
                check(changed);
            }
        }
    }
}
