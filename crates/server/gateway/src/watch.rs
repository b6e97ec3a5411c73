//! A watch as server-sent events. One response is one event, because a resume token marks only the
//! end of a response.
//!
//! A browser's `EventSource` reconnects whenever a stream ends, and gives up at any status but 200.
//! It therefore gets a temporary failure as an event. The id of its last event says if the watch is
//! over, and the next request then gets the status 204.

mod cache;

use std::fmt::Write;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::encoding::{self, DecodeContext, decode_key};
use prost::{DecodeError, Message};
use quorate_proto::duration::std_duration;
use quorate_proto::method::Method;
use quorate_proto::v1::{Reason, ScanRow, WatchEvent, WatchRequest, WatchResponse};
use serde_json::{Value, json};
use tonic::Status;
use tonic::codegen::http::{HeaderMap, Response, StatusCode};

use self::cache::Cache;
use crate::backend::{Backend, first};
use crate::error::HttpError;
use crate::query::{Query, opaque};
use crate::response::{Content, set, whole, with_row};

const LAST_EVENT_ID: &str = "Last-Event-ID";
const EVENT_STREAM: &str = "text/event-stream";
const RETRY_MS_MIN: u128 = 1_000;
/// The field number of `WatchResponse.events`.
const EVENTS: u32 = 1;

/// The id of an event: a resume token and, if the watch is over, a dot and its `until`. A program
/// may still continue from there to a later time.
#[derive(Default)]
struct EventId {
    token: Bytes,
    ended: Option<u64>,
}

impl EventId {
    /// Reads `Last-Event-ID`. Returns `None` if it is malformed.
    fn last(headers: &HeaderMap) -> Option<Self> {
        let Some(value) = headers.get(LAST_EVENT_ID) else { return Some(Self::default()) };
        let text = value.to_str().ok()?;
        Some(match text.split_once('.') {
            Some((token, until)) => {
                Self { token: opaque(token)?, ended: Some(until.parse().ok()?) }
            }
            None => Self { token: opaque(text)?, ended: None },
        })
    }

    fn line(&self) -> String {
        let ended = self.ended.map(|until| format!(".{until}")).unwrap_or_default();
        format!("id: {}{ended}\n", URL_SAFE_NO_PAD.encode(&self.token))
    }
}

fn is_event_source(headers: &HeaderMap) -> bool {
    let accept = headers.get("accept").and_then(|it| it.to_str().ok());
    accept.is_some_and(|it| it.eq_ignore_ascii_case(EVENT_STREAM))
}

/// Returns a response that makes an `EventSource` try again, if it is one and that can help.
pub(crate) fn try_again(headers: &HeaderMap, error: &HttpError) -> Option<Response<Bytes>> {
    let id = EventId::last(headers).filter(|_| is_event_source(headers) && error.is_temporary())?;
    let delay = error.failure.retry_after.as_ref().map_or(0, |it| std_duration(it).as_millis());
    // Some clients forget their position at a new stream's first event, unless it has an id.
    let fields = format!("retry: {}\n{}", delay.max(RETRY_MS_MIN), id.line());
    Some(whole(EVENT_STREAM, failure_event(&fields, error).into()))
}

pub(crate) async fn watch(
    backend: &dyn Backend,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response<Content>, HttpError> {
    let invalid = || HttpError::invalid(LAST_EVENT_ID, "Last-Event-ID must be the id of an event");
    let (last, until) = (EventId::last(headers).ok_or_else(invalid)?, query.time("until")?);
    let ended = is_event_source(headers).then_some(until);
    if ended.is_some() && last.ended == ended {
        let mut response = Response::new(Content::Whole(Bytes::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(response);
    }
    let (start, end) = query.range();
    let request = WatchRequest {
        key: query.bytes("key"),
        start,
        end,
        keyspace: query.keyspace(),
        after: query.time("after")?,
        until,
        previous: query.flag("previous")?,
        ordered: query.flag("ordered")?,
        resume_token: last.token,
        ..Default::default()
    };
    let messages = backend.call(Method::Watch, request.encode_to_vec().into()).await?;
    let cache = Cache::shared();
    let mut responses = messages
        .map(move |it| event(&cache, it?).map_err(|error| Status::internal(error.to_string())))
        .boxed();
    // A failure before the first response becomes the HTTP status.
    let (start, token) = first(&mut responses).await?;
    let state = Some((responses, token));
    let rest = stream::unfold(state, move |state| async move {
        let (mut responses, token) = state?;
        let last_id = || ended.map(|_| EventId { token, ended }.line()).unwrap_or_default();
        Some(match responses.next().await {
            Some(Ok((text, next))) => (text, Some((responses, next))),
            Some(Err(status)) => {
                let error = HttpError::from(status);
                // Any other lasting failure is the status of the next request.
                let is_over = error.failure.reason() == Reason::Compacted;
                (failure_event(&if is_over { last_id() } else { String::new() }, &error), None)
            }
            None => (format!("event: end\n{}data: {{}}\n\n", last_id()), None),
        })
    });
    let mut response = Response::new(Content::Events(
        stream::iter([start]).chain(rest).map(|it| Ok(it.into())).boxed(),
    ));
    set(response.headers_mut(), "content-type", EVENT_STREAM);
    // nginx would hold the events back.
    set(response.headers_mut(), "x-accel-buffering", "no");
    Ok(response)
}

/// Returns the event for an encoded response, and its resume token.
fn event(cache: &Arc<Cache>, mut message: Bytes) -> Result<(String, Bytes), DecodeError> {
    let (mut events, mut rest) = (Vec::<Bytes>::new(), WatchResponse::default());
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        let context = DecodeContext::default();
        if number == EVENTS {
            encoding::bytes::merge_repeated(wire_type, &mut events, &mut message, context)?;
        } else {
            rest.merge_field(number, wire_type, &mut message, context)?;
        }
    }
    let name = if events.is_empty() { "event: progress\n" } else { "" };
    let id = EventId { token: rest.resume_token, ended: None };
    let (mut text, mut separator) = (format!("{name}{}data: {{\"changes\":[", id.line()), "");
    for encoded in &events {
        let json = cache.get_or_convert(encoded, change_text)?;
        if !json.is_empty() {
            text.extend([separator, &*json]);
            separator = ",";
        }
    }
    _ = write!(text, "],\"progress\":\"{}\"}}\n\n", rest.progress);
    Ok((text, id.token))
}

/// Returns the JSON of an encoded change, which is empty if it has no row.
fn change_text(encoded: Bytes) -> Result<String, DecodeError> {
    Ok(change(&WatchEvent::decode(encoded)?).as_ref().map(ascii).unwrap_or_default())
}

fn failure_event(fields: &str, error: &HttpError) -> String {
    format!("event: failure\n{fields}data: {}\n\n", ascii(&error.body()))
}

/// Returns JSON in printable ASCII. Common readers take `text/*` for Latin-1, and even with a
/// charset they end a line at characters such as U+2028.
fn ascii(data: &Value) -> String {
    let text = data.to_string();
    if text.bytes().all(|byte| byte <= b'~') {
        return text;
    }
    let mut escaped = String::with_capacity(text.len());
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..=b'~') => escaped.push(byte.into()),
            _ => _ = write!(escaped, "\\u{unit:04x}"),
        }
    }
    escaped
}

fn change(event: &WatchEvent) -> Option<Value> {
    let (row, kind) = (event.row.as_ref()?, if event.deleted { "delete" } else { "put" });
    let cause = event.cause().as_str_name().trim_start_matches("CHANGE_CAUSE_").to_lowercase();
    let mut change = with_row(json!({ "type": kind, "cause": cause }), row, !event.deleted);
    if let Some(it) = &event.previous {
        let previous = ScanRow {
            key: row.key.clone(),
            value: it.value.clone(),
            revision: it.revision,
            create_revision: it.create_revision,
            log_time: it.log_time,
            ..Default::default()
        };
        change["previous"] = with_row(json!({}), &previous, !it.value_omitted);
    }
    Some(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_that_share_changes_keep_their_own_positions() {
        let row =
            ScanRow { key: "k".into(), value: "é".into(), revision: 3, ..Default::default() };
        let put = WatchEvent { row: Some(row), ..Default::default() };
        let delete = WatchEvent { deleted: true, ..put.clone() };
        let changes = [change(&put), change(&delete)];
        let events = vec![put, WatchEvent::default(), delete];
        let cache = Arc::new(Cache::default());
        for (watch, progress, id) in [(&cache.clone(), 1_u8, "AQ"), (&cache, 2, "Ag")] {
            let response = WatchResponse {
                events: events.clone(),
                progress: progress.into(),
                resume_token: vec![progress].into(),
            };
            let data = ascii(&json!({ "changes": changes, "progress": progress.to_string() }));
            let expected = (format!("id: {id}\ndata: {data}\n\n"), response.resume_token.clone());
            assert_eq!(event(watch, response.encode_to_vec().into()).unwrap(), expected);
        }
    }

    #[test]
    fn events_are_ascii_and_keep_their_text() {
        let data = json!({ "value": "Zürich\u{7f}\u{85}\u{2028}😀\\ü\n" });
        let text = ascii(&data);
        assert!(text.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{text}");
        assert_eq!(text.parse::<Value>().unwrap(), data);
    }
}
