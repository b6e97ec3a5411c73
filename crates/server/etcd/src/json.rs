//! The routes and the encoding of etcd's JSON gateway.
//!
//! It is protobuf's JSON mapping with the fields' own names: bytes are in base64, 64-bit numbers
//! are strings, and fields with default values are omitted. Unknown fields are ignored, as in etcd.

mod converter;

use bytes::Bytes;
use quorate_gateway::http_status;
use quorate_gateway::json::descriptor;
use quorate_proto::method::Method;
use serde_json::json;
use tonic::Status;
use tonic::codegen::http::StatusCode;

use crate::status::CAUSE;
pub use converter::Converter;
pub use quorate_gateway::json::{decode_request, first_value};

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
        "auth/enable" => Method::EtcdAuthEnable,
        "auth/disable" => Method::EtcdAuthDisable,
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
    use prost::Message;

    use super::*;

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
}
