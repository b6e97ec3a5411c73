//! The fuzz target for requests of the HTTP API.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex};

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use prost_reflect::DynamicMessage;
use quorate_auth::{AccessRule, AuditVerb};
use quorate_proto::method::Method;
use quorate_proto::span::is_before;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::*;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tonic::Status;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Request, Response};

use super::gateway::{
    ApiRequest, Backend, Content, HttpError, Messages, browser, failure_response, json,
};

/// The keys of the backend, in order. Each is its own value, and has [`REVISION`].
const KEYS: [&[u8]; 6] = [b"a", b"a/1", b"a/2/x", b"b\r\n\n\"", "é".as_bytes(), b"\xff\xff"];
const REVISION: u64 = 7;
/// The rows of one scan, so that a listing needs several.
const PAGE_ROWS: usize = 2;
const CALLS_MAX: usize = 32;

/// A byte for the reason of a backend failure, a byte for the number of messages before it, and
/// then a request: its method and target, header lines, an empty line and the body.
///
/// The backend gets a bounded number of valid requests, and only reads for a `GET` or `HEAD`. A
/// value is stored as it was sent. The response is well formed, and blames the node only if the
/// backend failed.
pub fn http(data: &[u8]) {
    exchange(data);
}

/// Runs [`http`], and returns the status, unless the input is not a request.
pub fn exchange(data: &[u8]) -> Option<u16> {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));
    let [reason, messages, text @ ..] = data else { return None };
    let (head, body) = parse(text)?;
    let reason = Reason::try_from(i32::from(*reason)).ok().filter(|it| it.row().is_some());
    let fault = reason.map(|reason| (reason, usize::from(*messages)));
    let node = Node { fault, ..Node::default() };
    let response = match RUNTIME.block_on(serve(&head, body.clone(), &node)) {
        Ok(response) => response.map(|content| RUNTIME.block_on(read(content))),
        Err(error) => failure_response(&head, error),
    };
    check_response(&response);
    assert!(fault.is_some() || !response.status().is_server_error(), "{response:?}");

    for (method, request) in node.calls.into_inner().expect("no call panicked") {
        let is_read = AccessRule::of(method).verb == AuditVerb::Read;
        assert!(is_read || !head.method.is_safe(), "{} calls {method:?}", head.method);
        if method == Method::Put && head.method == "PUT" {
            assert_eq!(decode::<PutRequest>(&request).value, body);
        }
    }
    Some(response.status().as_u16())
}

fn parse(text: &[u8]) -> Option<(Parts, Bytes)> {
    let end = text.windows(2).position(|it| it == b"\n\n");
    let (head, body) = end.map_or((text, &[][..]), |end| (&text[..end], &text[end + 2..]));
    let mut lines = head.split(|byte| *byte == b'\n');
    let (method, target) = divide(lines.next()?, b' ')?;
    let mut request = Request::builder().method(method).uri(target);
    for line in lines {
        let (name, value) = divide(line, b':')?;
        request = request.header(name, value.trim_ascii());
    }
    Some((request.body(()).ok()?.into_parts().0, Bytes::copy_from_slice(body)))
}

fn divide(line: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = line.iter().position(|byte| *byte == separator)?;
    Some((&line[..at], &line[at + 1..]))
}

/// Takes the steps of the listener.
async fn serve(head: &Parts, body: Bytes, node: &Node) -> Result<Response<Content>, HttpError> {
    browser::check_site(head, &["kv.example".to_owned()])?;
    if let Some(page) = browser::page(head, &[("index.html", "text/html", "")]) {
        return Ok(page.map(Content::Whole));
    }
    let request = ApiRequest::parse(head)?;
    request.check_size(body.len() as u64)?;
    Box::pin(request.serve(body, node)).await.map_err(|error| request.conclude(error))
}

async fn read(content: Content) -> Bytes {
    match content {
        Content::Whole(bytes) => bytes,
        Content::Events(events) => {
            let text = events.map_ok(Vec::<u8>::from).try_concat().await;
            Bytes::from(text.expect("a failure is an event"))
        }
    }
}

fn check_response(response: &Response<Bytes>) {
    let header = |name: &str| response.headers().get(name).map(|it| it.to_str().expect("text"));
    let (body, media_type) = (response.body(), header("content-type").unwrap_or_default());
    assert!(header("content-length").is_none_or(|it| it == body.len().to_string()));
    if response.status().as_u16() >= 400 {
        let failure: Value = serde_json::from_slice(body).expect("JSON");
        assert!(failure["error"]["message"].is_string(), "{failure}");
    } else if media_type == "application/json" {
        serde_json::from_slice::<Value>(body).expect("JSON");
    } else if media_type.starts_with("text/event-stream") {
        let text = str::from_utf8(body).expect("UTF-8");
        assert!(text.ends_with("\n\n"), "{text:?}");
        // A key or a message with a line break must not start a field of its own.
        for line in text.split(['\r', '\n']).filter(|line| !line.is_empty()) {
            match line.split_once(':').expect("a field") {
                ("data", data) => drop(serde_json::from_str::<Value>(data).expect("JSON")),
                (field, _) => assert!(["", "event", "id", "retry"].contains(&field), "{line}"),
            }
        }
    }
}

/// A backend whose keys never change.
#[derive(Default)]
struct Node {
    /// Why it fails once, and after how many messages.
    fault: Option<(Reason, usize)>,
    messages: AtomicUsize,
    calls: Mutex<Vec<(Method, Bytes)>>,
}

impl Backend for Node {
    fn call(&self, method: Method, request: Bytes) -> BoxFuture<'_, Result<Messages, Status>> {
        let input = json::descriptor(method).expect("a method").input();
        DynamicMessage::decode(input, request.clone()).expect("a request of the method");
        let mut calls = self.calls.lock().expect("no call panicked");
        calls.push((method, request.clone()));
        assert!(calls.len() <= CALLS_MAX, "the request makes too many calls");
        let messages: Vec<_> =
            answer(method, &request).into_iter().map(|it| self.send(it)).collect();
        ready(Ok(stream::iter(messages).boxed())).boxed()
    }
}

impl Node {
    fn send(&self, message: Vec<u8>) -> Result<Bytes, Status> {
        let sent = self.messages.fetch_add(1, Ordering::Relaxed);
        let Some((reason, _)) = self.fault.filter(|(_, after)| sent == *after) else {
            return Ok(message.into());
        };
        let details = Failure::of(reason, "two\n\nlines").to_details("id");
        Err(Status::with_details(reason.code(), "", details))
    }
}

fn answer(method: Method, request: &Bytes) -> Vec<Vec<u8>> {
    let message = match method {
        Method::Get => {
            let GetRequest { key, .. } = decode(request);
            let (found, revision, _) = look_up(&key, None);
            GetResponse { found, revision, value: key, ..Default::default() }.encode_to_vec()
        }
        Method::Put => {
            let PutRequest { key, condition, .. } = decode(request);
            let (found, revision, applied) = look_up(&key, condition);
            PutResponse { applied, found, revision, ..Default::default() }.encode_to_vec()
        }
        Method::Delete => {
            let DeleteRequest { key, condition, .. } = decode(request);
            let (found, revision, applied) = look_up(&key, condition);
            DeleteResponse { applied, found, revision, ..Default::default() }.encode_to_vec()
        }
        Method::Expire => {
            let ExpireRequest { key, condition, .. } = decode(request);
            let (found, revision, applied) = look_up(&key, condition);
            ExpireResponse { applied, found, revision, ..Default::default() }.encode_to_vec()
        }
        Method::Scan => {
            let ScanRequest { start, end, page_token, .. } = decode(request);
            let start = start.max(page_token);
            let mut rest = rows().filter(|row| start <= row.key && is_before(&row.key, &end));
            let rows = rest.by_ref().take(PAGE_ROWS).collect();
            let next_page_token = rest.next().map(|row| row.key).unwrap_or_default();
            ScanResponse { rows, next_page_token, ..Default::default() }.encode_to_vec()
        }
        Method::Watch => {
            let events = rows().map(|row| WatchEvent { row: Some(row), ..Default::default() });
            let first = WatchResponse { resume_token: "token".into(), ..Default::default() };
            let second = WatchResponse { events: events.collect(), ..first.clone() };
            return vec![first.encode_to_vec(), second.encode_to_vec()];
        }
        _ => Vec::new(),
    };
    vec![message]
}

/// Returns whether the key exists, its revision, and whether the condition holds.
fn look_up(key: &[u8], condition: Option<Condition>) -> (bool, u64, bool) {
    let found = KEYS.contains(&key);
    let revision = if found { REVISION } else { 0 };
    let expected = condition.and_then(|it| it.expect);
    let holds = |expect: Expect| match expect {
        Expect::RevisionIn(list) => list.revisions.contains(&revision),
        Expect::RevisionNotIn(list) => !list.revisions.contains(&revision),
        other => other == Expect::Revision(revision),
    };
    (found, revision, expected.is_none_or(holds))
}

fn rows() -> impl Iterator<Item = ScanRow> {
    let row =
        |key: Bytes| ScanRow { value: key.clone(), key, revision: REVISION, ..Default::default() };
    KEYS.into_iter().map(Bytes::from_static).map(row)
}

fn decode<R: Message + Default>(request: &Bytes) -> R {
    R::decode(request.clone()).expect("a request")
}
