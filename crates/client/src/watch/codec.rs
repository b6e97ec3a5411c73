//! The call of Watch, with a decoder that is fast for the usual events.
//!
//! A program with many watchers spends most of its time on decoding. Whatever is unusual, including
//! every error, is left to the generated code.

use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_varint};
use prost::{DecodeError, Message};
use quorate_proto::codec::StreamCodec;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::v1::{ScanRow, WatchEvent, WatchRequest, WatchResponse};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};

use crate::channel::Channel;

// The fields of `WatchResponse`, `WatchEvent` and `ScanRow` that are decoded here.
const RESPONSE_EVENTS: u8 = tag(1, WireType::LengthDelimited);
const EVENT_ROW: u8 = tag(1, WireType::LengthDelimited);
const EVENT_DELETED: u8 = tag(2, WireType::Varint);
const EVENT_CAUSE: u8 = tag(3, WireType::Varint);
const ROW_KEY: u8 = tag(1, WireType::LengthDelimited);
const ROW_VALUE: u8 = tag(2, WireType::LengthDelimited);
const ROW_REVISION: u8 = tag(3, WireType::Varint);
const ROW_CREATE_REVISION: u8 = tag(4, WireType::Varint);
const ROW_LOG_TIME: u8 = tag(5, WireType::SixtyFourBit);

/// Returns the first byte of a field whose number is below 16.
const fn tag(number: u8, wire_type: WireType) -> u8 {
    (number << 3) | wire_type as u8
}

/// Starts a watch.
pub(super) async fn call(
    channel: Channel,
    request: WatchRequest,
) -> Result<Streaming<WatchResponse>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    let path = PathAndQuery::from_static("/quorate.v1.History/Watch");
    let codec = StreamCodec::with_decoder(|message| decode(&message));
    Ok(grpc.server_streaming(Request::new(request), path, codec).await?.into_inner())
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
    take_tag(&mut rest, RESPONSE_EVENTS).then_some(())?;
    let event = delimited(&mut rest)?;
    *input = rest;
    Some(event)
}

/// Decodes an event that has no expiry, lease or previous value, and whose fields are in order.
fn plain_event(message: &Bytes, mut event: &[u8]) -> Option<WatchEvent> {
    let event = &mut event;
    take_tag(event, EVENT_ROW).then_some(())?;
    let row = &mut delimited(event)?;
    let key = if take_tag(row, ROW_KEY) { delimited(row)? } else { &[] };
    let value = if take_tag(row, ROW_VALUE) { delimited(row)? } else { &[] };
    let revision = number(row, ROW_REVISION)?;
    let create_revision = number(row, ROW_CREATE_REVISION)?;
    let log_time = if take_tag(row, ROW_LOG_TIME) { row.try_get_u64_le().ok()? } else { 0 };
    let (deleted, cause) = (number(event, EVENT_DELETED)? != 0, number(event, EVENT_CAUSE)? as i32);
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
    if take_tag(input, tag) { decode_varint(input).ok() } else { Some(0) }
}

fn delimited<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(input).ok()?).ok()?;
    let (field, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some(field)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::StoredValue;

    use super::*;

    /// This and `event` name every field, so that a new one does not compile until someone has
    /// decided whether it is usual. The values differ, so that exchanged numbers show.
    fn row() -> ScanRow {
        ScanRow {
            key: Bytes::from("key"),
            value: Bytes::from(vec![7; 130]),
            revision: 300,
            create_revision: 2,
            log_time: 9,
            expires_at_ms: 0,
            lease_id: 0,
            overwrites: 0,
            takeover_revision: 0,
        }
    }

    fn event(row: ScanRow) -> WatchEvent {
        WatchEvent { row: Some(row), deleted: false, cause: 1, previous: None }
    }

    /// Fails if a field has another number or type in the schema than here.
    #[test]
    fn puts_and_deletes_take_the_fast_path() {
        let delete = WatchEvent { deleted: true, ..event(ScanRow { value: "".into(), ..row() }) };
        for event in [event(row()), delete] {
            let events = vec![event.clone()];
            let response = WatchResponse { events, progress: 5, resume_token: "token".into() };
            let message = Bytes::from(response.encode_to_vec());
            let encoded = next_event(&mut &message[..]).unwrap();
            assert_eq!(plain_event(&message, encoded), Some(event));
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
