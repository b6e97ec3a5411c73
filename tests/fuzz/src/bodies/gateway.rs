//! The fuzz target for requests of the etcd JSON gateway.

use std::any::type_name;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use hyper::body::{Body, Frame};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};
use quorate_etcd::{is_streaming, json};
use quorate_proto::etcd::FILE_DESCRIPTOR_SET;
use quorate_proto::etcdserverpb::*;
use quorate_proto::method::Method;
use serde_json::Value;
use tonic::{Code, Status};

use super::reader::MessageReader;

type Check = fn(Method, &[u8]);

/// The routes whose requests have fields.
const ROUTES: [(&str, Check); 13] = [
    ("/v3/kv/range", check::<RangeRequest>),
    ("/v3/kv/put", check::<PutRequest>),
    ("/v3/kv/deleterange", check::<DeleteRangeRequest>),
    ("/v3/kv/txn", check::<TxnRequest>),
    ("/v3/kv/compaction", check::<CompactionRequest>),
    ("/v3/watch", check::<WatchRequest>),
    ("/v3/lease/grant", check::<LeaseGrantRequest>),
    ("/v3/lease/keepalive", check::<LeaseKeepAliveRequest>),
    ("/v3/lease/revoke", check::<LeaseRevokeRequest>),
    ("/v3/lease/timetolive", check::<LeaseTimeToLiveRequest>),
    ("/v3/cluster/member/list", check::<MemberListRequest>),
    ("/v3/maintenance/alarm", check::<AlarmRequest>),
    ("/v3/auth/authenticate", check::<AuthenticateRequest>),
];

/// Keeps a body below the reader's size limits, whose effect depends on the frames.
const BODY_BYTES_MAX: usize = 32 << 10;
/// Bounds the time, because an incomplete message is parsed again after each frame.
const FRAMES_MAX: usize = 64;

/// A byte for the route, a byte for the size of frames, and a body. It has the same messages
/// however it is divided. They are valid requests of a bounded size, and any error is the client's.
pub fn gateway(data: &[u8]) {
    let [route, frame_bytes, body @ ..] = data else { return };
    let (path, check) = ROUTES[usize::from(*route) % ROUTES.len()];
    let method = json::method_at(path).expect("a route");
    let body = &body[..body.len().min(BODY_BYTES_MAX)];
    let frame_bytes = usize::from(*frame_bytes).max(body.len() / FRAMES_MAX).max(1);

    let messages = read(method, body, BODY_BYTES_MAX);
    assert_eq!(read(method, body, frame_bytes), messages, "in frames of {frame_bytes} bytes");
    // The greatest expansion is that of `-1,` in a list, to ten bytes.
    assert!(messages.iter().flatten().map(Bytes::len).sum::<usize>() <= 4 * body.len());
    messages.iter().flatten().for_each(|message| check(method, message));
}

/// Returns the messages of a body, followed by `None` if it is rejected.
fn read(method: Method, body: &[u8], frame_bytes: usize) -> Vec<Option<Bytes>> {
    let frames = Frames { rest: Bytes::copy_from_slice(body), frame_bytes };
    let reader = MessageReader::new(frames, method, false);
    let results = match is_streaming(method) {
        true => reader.all().collect().now_or_never(),
        false => reader.only().now_or_never().map(|only| vec![only]),
    };
    let check_error = |status: &Status| {
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        let reply: Value = serde_json::from_slice(&json::encode_error(status)).expect("JSON");
        assert_eq!(reply["message"], status.message());
    };
    let results = results.expect("the frames are ready");
    results.into_iter().map(|result| result.inspect_err(check_error).ok()).collect()
}

/// Checks that a handler can decode the message, and that its canonical JSON means the same.
fn check<R: Message + Default + PartialEq>(method: Method, message: &[u8]) {
    static DESCRIPTORS: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("they compiled"));
    let request = R::decode(message).expect("a request");
    let (_, name) = type_name::<R>().rsplit_once("::").expect("a path");
    let descriptor = DESCRIPTORS.get_message_by_name(&format!("etcdserverpb.{name}"));
    let dynamic = DynamicMessage::decode(descriptor.expect("a message of etcd"), message);
    let text = serde_json::to_string(&dynamic.expect("a request")).expect("JSON");
    let again = json::decode_request(method, text.as_bytes()).expect("canonical JSON");
    assert!(R::decode(again).is_ok_and(|again| again == request), "{text}");
}

/// A body whose frames are always ready.
struct Frames {
    rest: Bytes,
    frame_bytes: usize,
}

impl Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let length = self.frame_bytes.min(self.rest.len());
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }
}
