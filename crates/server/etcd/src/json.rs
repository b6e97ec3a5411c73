//! The routes and the encoding of etcd's JSON gateway.
//!
//! It is protobuf's JSON mapping with the fields' own names: bytes are in base64, 64-bit numbers
//! are strings, and fields with default values are omitted. Unknown fields are ignored, as in etcd.

mod converter;
mod normalize;

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use quorate_auth::AccessRule;
use quorate_proto::etcd::{EtcdError, FILE_DESCRIPTOR_SET};
use quorate_proto::limits::TXN_STEPS_MAX;
use quorate_proto::method::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value, json};
use tonic::Status;
use tonic::codegen::http::StatusCode;

use crate::status::{CAUSE, http_status};
pub use converter::Converter;

/// The most objects and arrays in a request. A step of a transaction has at most 5.
const CONTAINERS_MAX: usize = 6 * TXN_STEPS_MAX;
/// The most values in a request. A step of a transaction has at most 18.
const VALUES_MAX: usize = 24 * TXN_STEPS_MAX;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("they compiled"));

/// Returns the method at a path of the gateway, such as `/v3/kv/range`.
#[must_use]
pub fn method_at(path: &str) -> Option<Method> {
    let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    Some(match path {
        "kv/range" => Method::EtcdRange,
        "kv/put" => Method::EtcdPut,
        "kv/deleterange" => Method::EtcdDeleteRange,
        "kv/txn" => Method::EtcdTxn,
        "kv/compaction" => Method::EtcdCompact,
        "watch" => Method::EtcdWatch,
        "lease/grant" => Method::EtcdLeaseGrant,
        "lease/keepalive" => Method::EtcdLeaseKeepAlive,
        "lease/revoke" | "kv/lease/revoke" => Method::EtcdLeaseRevoke,
        "lease/timetolive" | "kv/lease/timetolive" => Method::EtcdLeaseTimeToLive,
        "lease/leases" | "kv/lease/leases" => Method::EtcdLeaseLeases,
        "cluster/member/list" => Method::EtcdMemberList,
        "maintenance/alarm" => Method::EtcdAlarm,
        "maintenance/status" => Method::EtcdStatus,
        "auth/status" => Method::EtcdAuthStatus,
        "auth/authenticate" => Method::EtcdAuthenticate,
        "maintenance/defragment" => Method::EtcdDefragment,
        "maintenance/hash" | "maintenance/hashkv" => Method::EtcdHashKv,
        "maintenance/snapshot" => Method::EtcdSnapshot,
        "maintenance/transfer-leadership" => Method::EtcdMoveLeader,
        "auth/user/add" => Method::EtcdUserAdd,
        "auth/user/get" => Method::EtcdUserGet,
        "auth/user/list" => Method::EtcdUserList,
        "auth/user/delete" => Method::EtcdUserDelete,
        "auth/user/changepw" => Method::EtcdUserChangePassword,
        "auth/user/grant" => Method::EtcdUserGrantRole,
        "auth/user/revoke" => Method::EtcdUserRevokeRole,
        "auth/role/add" => Method::EtcdRoleAdd,
        "auth/role/get" => Method::EtcdRoleGet,
        "auth/role/list" => Method::EtcdRoleList,
        "auth/role/delete" => Method::EtcdRoleDelete,
        "auth/role/grant" => Method::EtcdRoleGrantPermission,
        "auth/role/revoke" => Method::EtcdRoleRevokePermission,
        "lock/lock" => Method::EtcdLock,
        "lock/unlock" => Method::EtcdUnlock,
        "election/campaign" => Method::EtcdCampaign,
        "election/proclaim" => Method::EtcdProclaim,
        "election/leader" => Method::EtcdLeader,
        "election/observe" => Method::EtcdObserve,
        "election/resign" => Method::EtcdResign,
        _ => return None,
    })
}

fn descriptor(method: Method) -> Result<MethodDescriptor, Status> {
    let path = AccessRule::of(method).path.trim_start_matches('/');
    let (service, name) = path.split_once('/').unwrap_or_default();
    let service = DESCRIPTORS.get_service_by_name(service);
    let found = service.and_then(|service| service.methods().find(|it| it.name() == name));
    found.ok_or_else(|| Status::unimplemented(format!("{path} is not a method of etcd")))
}

/// Returns the length of the first JSON value in `input`, or `None` if it is incomplete.
///
/// # Errors
/// The input is not JSON.
pub fn first_value(input: &[u8]) -> Result<Option<usize>, Status> {
    // The parser reports a number that ends with one of these as invalid, not as incomplete.
    let end = input.iter().rposition(|byte| !b"+-.eE".contains(byte)).map_or(0, |last| last + 1);
    let mut values = Deserializer::from_slice(&input[..end]).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Ok(_)) => Ok(Some(values.byte_offset())),
        Some(Err(error)) if !error.is_eof() => Err(invalid(&error)),
        Some(Err(_)) | None => Ok(None),
    }
}

/// Converts a request to protobuf. An empty one has only default values. As in etcd, whatever
/// follows the first JSON value is ignored.
///
/// # Errors
/// It is not JSON, it has too many values, or a field has the wrong type.
pub fn decode_request(method: Method, text: &[u8]) -> Result<Bytes, Status> {
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    if text.trim_ascii().is_empty() {
        return Ok(Bytes::new());
    }
    if text.len() > CONTAINERS_MAX && has_too_many_values(text) {
        return Err(Status::invalid_argument(match method {
            Method::EtcdTxn => EtcdError::TooManyOps.failure().message,
            _ => format!(
                "the JSON request has too many values; the limit is {VALUES_MAX}, of which \
                 {CONTAINERS_MAX} may be objects or arrays"
            ),
        }));
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let text = String::from_utf8_lossy(text);
    let input = Value::deserialize(&mut Deserializer::from_str(&text));
    let (mut input, kind) = (input.map_err(|error| invalid(&error))?, descriptor(method)?.input());
    normalize::message(&mut input, &kind)?;
    let message =
        DynamicMessage::deserialize_with_options(kind, input, &options).map_err(|error| {
            Status::invalid_argument(format!(
                "the JSON request has a wrong type or number: {error}"
            ))
        })?;
    Ok(message.encode_to_vec().into())
}

/// Counts values without parsing them, which takes up to several hundred bytes for each.
fn has_too_many_values(text: &[u8]) -> bool {
    let (mut containers, mut commas, mut in_string) = (0, 0, false);
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match (byte, in_string) {
            (b'"', _) => in_string = !in_string,
            (b'\\', true) => _ = bytes.next(),
            (b'{' | b'[', false) => containers += 1,
            (b',', false) => commas += 1,
            _ => {}
        }
    }
    containers > CONTAINERS_MAX || containers + commas > VALUES_MAX
}

fn invalid(error: &serde_json::Error) -> Status {
    Status::invalid_argument(format!("the request is not JSON in UTF-8: {error}"))
}

/// Converts a response from protobuf. That of a stream is wrapped, and ends its line.
///
/// # Errors
/// It is not a response of the method.
pub fn encode_response(method: Method, encoded: Bytes) -> Result<Bytes, Status> {
    converter(method)?.whole(encoded)
}

/// Like [`encode_response`], for responses that arrive in frames.
///
/// # Errors
/// It is not a method of etcd.
pub fn converter(method: Method) -> Result<Converter, Status> {
    descriptor(method).map(|it| Converter::new(it.output(), it.is_server_streaming()))
}

/// Returns the body of a failed request.
#[must_use]
pub fn encode_error(status: &Status) -> Bytes {
    let (code, message) = (status.code() as i32, status.message());
    let mut error = json!({ "error": message, "code": code, "message": message });
    if let Some(cause) = status.metadata().get(CAUSE).and_then(|it| it.to_str().ok()) {
        error["cause"] = cause.into();
    }
    error.to_string().into()
}

/// Returns the last line of a failed stream.
#[must_use]
pub fn encode_stream_error(status: &Status) -> Bytes {
    let (code, message) = (status.code(), status.message());
    let reason = StatusCode::from_u16(http_status(code)).ok().and_then(|it| it.canonical_reason());
    let error = json!({
        "grpc_code": code as i32,
        "http_code": http_status(code),
        "http_status": reason,
        "code": code as i32,
        "message": message,
    });
    format!("{}\n", json!({ "error": error })).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(method: Method, request: &Value) -> Result<Bytes, Status> {
        decode_request(method, request.to_string().as_bytes())
    }

    #[test]
    fn what_etcd_accepts_has_the_meaning_of_the_clean_form() {
        let put = r#"{"key": "YQ==", "lease": 7}"#;
        let compare = r#"{"compare": [{"target": "VALUE", "value": "YQ=="}]}"#;
        for (method, clean, given) in [
            (Method::EtcdPut, put, r#"{"key": "Y\r\nQ==\n", "lease": " 7\n"}"#),
            (Method::EtcdPut, put, r#"{"key": [97], "lease": 7, "value": null}} x"#),
            (Method::EtcdPut, put, r#"{"key": "YR==", "lease": 7}{}"#),
            (Method::EtcdStatus, "{}", "null"),
            (Method::EtcdRange, r#"{"sort_order": "ASCEND"}"#, r#"{"sort_order": "1"}"#),
            (
                Method::EtcdTxn,
                compare,
                &compare.replace("}]", r#", "version": 0, "lease": null}]"#),
            ),
        ] {
            let [clean, decoded] = [clean, given].map(|it| decode_request(method, it.as_bytes()));
            assert_eq!(decoded.expect(given), clean.unwrap(), "{given}");
        }
    }

    #[test]
    fn a_streamed_message_may_be_divided_anywhere() {
        let message = br#"{"ID":-1,"a":[1.5e+3,2E-1,true,"\u00e9"]}"#;
        for end in 0..message.len() {
            assert_eq!(first_value(&message[..end]).unwrap(), None, "after {end} bytes");
        }
        assert_eq!(first_value(message).unwrap(), Some(message.len()));
        first_value(br#"{"ID":-}"#).unwrap_err();
    }

    #[test]
    fn a_response_in_frames_has_the_text_of_a_whole_one() {
        use quorate_proto::etcdserverpb::{Event, KeyValue, WatchResponse};
        let kv = |bytes| {
            Some(KeyValue { version: 2, value: vec![7; bytes].into(), ..Default::default() })
        };
        let event = |new, old| Event { r#type: 1, kv: kv(new), prev_kv: kv(old) };
        let events = vec![event(0, 3), event(70_000, 1), event(40_000, 40_000), Event::default()];
        let header = Some(Default::default());
        let response = WatchResponse { header, watch_id: -1, events, ..Default::default() };
        let line = encode_response(Method::EtcdWatch, response.encode_to_vec().into()).unwrap();
        let input = quorate_service::direct::encode(&response).repeat(2);
        for frame_bytes in [1, 1_000, input.len()] {
            let (mut converter, mut text) = (converter(Method::EtcdWatch).unwrap(), Vec::new());
            input.chunks(frame_bytes).for_each(|frame| converter.push(frame, &mut text).unwrap());
            assert!(converter.is_idle() && text == line.repeat(2), "frames of {frame_bytes}");
        }
    }

    #[test]
    fn values_are_counted_before_they_are_parsed() {
        let txn = json!({ "success": vec![json!({}); CONTAINERS_MAX] });
        let status = decode(Method::EtcdTxn, &txn).unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many operations in txn request");
        let unknown = json!({ "a": "\"\\", "b": vec![0; VALUES_MAX] });
        assert!(decode(Method::EtcdPut, &unknown).unwrap_err().message().contains("the limit is"));
        decode(Method::EtcdPut, &json!({ "a": "{[,\"".repeat(VALUES_MAX) })).unwrap();
    }

    #[test]
    fn the_largest_transactions_pass_with_every_field_present() {
        let range = descriptor(Method::EtcdRange).unwrap().input();
        let range: Value = range.fields().map(|it| (it.name().to_owned(), Value::Null)).collect();
        let nested = json!({ "compare": [], "success": [], "failure": [] });
        for step in [json!({ "request_range": range }), json!({ "request_txn": nested })] {
            decode(Method::EtcdTxn, &json!({ "success": vec![step; TXN_STEPS_MAX] })).unwrap();
        }
    }
}
