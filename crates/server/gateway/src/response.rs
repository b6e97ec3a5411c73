//! Responses, and the forms of rows and receipts in them.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message;
use quorate_proto::duration::std_duration;
use quorate_proto::v1::{Receipt, ScanRow, SessionToken};
use quorate_util::json::bytes_field;
use serde_json::Value;
use tonic::codegen::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use tonic::codegen::http::{HeaderMap, HeaderValue, Response};

use crate::backend::Messages;

pub(crate) const JSON: &str = "application/json";

/// The body of a response.
pub enum Content {
    /// A complete body.
    Whole(Bytes),
    /// Server-sent events.
    Events(Messages),
}

pub(crate) fn whole(media_type: &'static str, body: Bytes) -> Response<Bytes> {
    let headers =
        [(CONTENT_TYPE, HeaderValue::from_static(media_type)), (CONTENT_LENGTH, body.len().into())];
    let mut response = Response::new(body);
    response.headers_mut().extend(headers);
    response
}

/// Returns a successful response with this body.
#[must_use]
pub fn json_response(body: &Value) -> Response<Bytes> {
    whole(JSON, format!("{body}\n").into())
}

/// Sets a header, unless the text is not a valid value.
pub(crate) fn set(headers: &mut HeaderMap, name: &'static str, text: &str) {
    if let Ok(value) = text.try_into() {
        headers.insert(name, value);
    }
}

/// Revision 0, of an absent key, has no tag.
pub(crate) fn set_etag(headers: &mut HeaderMap, revision: u64) {
    if revision != 0 {
        set(headers, "etag", &format!("\"{revision}\""));
    }
}

/// States the weakest guarantee of the receipts.
pub(crate) fn set_guarantee(
    headers: &mut HeaderMap,
    receipts: &[Receipt],
    token: Option<&SessionToken>,
) {
    if let Some(level) = receipts.iter().map(Receipt::level).max() {
        set(headers, "quorate-consistency", level.row().name);
    }
    let ages: Option<Vec<_>> =
        receipts.iter().map(|it| it.age_bound.as_ref().map(std_duration)).collect();
    if let Some(age) = ages.into_iter().flatten().max() {
        set(headers, "quorate-age-ms", &age.as_micros().div_ceil(1000).to_string());
    }
    if let [only] = receipts {
        headers.insert("quorate-node", only.node_id.into());
        headers.insert("quorate-shard", only.shard.into());
    }
    if let Some(token) = token {
        set(headers, "quorate-session", &URL_SAFE_NO_PAD.encode(token.encode_to_vec()));
    }
}

/// Adds bytes as `name` if they are UTF-8, and otherwise as `name_base64`.
pub(crate) fn with_bytes(mut object: Value, name: &str, bytes: &[u8]) -> Value {
    let (name, text) = bytes_field(name, bytes);
    object[name] = text.into();
    object
}

pub(crate) fn with_row(object: Value, row: &ScanRow, has_value: bool) -> Value {
    let mut object = with_bytes(object, "key", &row.key);
    if has_value {
        object = with_bytes(object, "value", &row.value);
    }
    let numbers = [
        ("revision", row.revision),
        ("create_revision", row.create_revision),
        ("time", row.log_time),
        ("expires_at_ms", row.expires_at_ms),
        ("lease_id", row.lease_id),
    ];
    for (name, number) in numbers.into_iter().filter(|it| it.1 != 0) {
        object[name] = number.to_string().into();
    }
    object
}
