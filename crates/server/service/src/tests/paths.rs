//! Sends a request on each path: unary or pipelined, direct or forwarded.

use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::pipeline_answer::Result as Answer;
use quorate_proto::v1::pipeline_operation::Operation;
use quorate_proto::v1::{
    BatchOperation, BatchRequest, CancelRequest, CompareAndSetRequest, Condition, DeleteAction,
    DeleteRequest, IncrementRequest, PipelineOperation, PipelineRequest, RouteHint,
};
use quorate_router::context::{HOPS, REQUEST_ID};
use quorate_router::outcome::OutcomeScope;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::*;

/// A request, and what a failure of it is about.
#[derive(Clone, Debug)]
pub struct Asked {
    pub subject: OutcomeScope,
    pub request: Sent,
}

/// What is sent.
#[derive(Clone, Debug)]
pub enum Sent {
    Operation(Operation),
    /// Always a call of its own, as the next one.
    Cancel(CancelRequest),
    Scan(ScanRequest),
}

/// A read, a write without a session, or one with it.
pub fn one(operation: Operation) -> Asked {
    let session = match &operation {
        Operation::Get(_) => {
            return Asked { subject: OutcomeScope::Read, request: Sent::Operation(operation) };
        }
        Operation::Put(put) => &put.session,
        Operation::Delete(delete) => &delete.session,
        Operation::CompareAndSet(cas) => &cas.session,
        Operation::Increment(increment) => &increment.session,
        Operation::Batch(batch) => &batch.session,
        Operation::Append(append) => &append.session,
        Operation::Expire(expire) => &expire.session,
        Operation::Step(_) => panic!("only nodes send steps"),
    };
    let subject = if session.is_some() { OutcomeScope::Attempt } else { OutcomeScope::Write };
    Asked { subject, request: Sent::Operation(operation) }
}

/// The parts that all requests have.
#[derive(Clone, Default)]
pub struct Common {
    pub key: Bytes,
    pub keyspace: String,
    pub route: Option<RouteHint>,
    pub required_features: Vec<u32>,
}

/// Every kind of a write with these parts, without a session and with a new one each.
pub fn writes(common: &Common) -> Vec<Asked> {
    let key = || common.key.clone();
    let mut all = Vec::new();
    for has_session in [false, true] {
        macro_rules! write {
            ($kind:ident, $request:expr) => {{
                let mut request = $request;
                request.keyspace = common.keyspace.clone();
                request.route = common.route.clone();
                request.required_features = common.required_features.clone();
                request.session = has_session.then(session);
                one(Operation::$kind(request))
            }};
        }
        let value = Bytes::from_static(b"1");
        let expect = Some(Condition { expect: Some(Expect::Value(value.clone())) });
        let action = Some(Action::Delete(DeleteAction {}));
        let delete = BatchOperation { key: key(), action, ..BatchOperation::default() };
        all.extend([
            write!(Put, PutRequest { key: key(), value: value.clone(), ..Default::default() }),
            write!(Delete, DeleteRequest { key: key(), ..Default::default() }),
            write!(
                CompareAndSet,
                CompareAndSetRequest { key: key(), value, expect, ..Default::default() }
            ),
            write!(Increment, IncrementRequest { key: key(), delta: 1, ..Default::default() }),
            write!(Batch, BatchRequest { operations: vec![delete], ..Default::default() }),
        ]);
    }
    // It names the write it asks about, and so always has a session.
    let WriteSession { id: session_id, sequence, .. } = session();
    let Common { key, keyspace, route, required_features } = common.clone();
    let cancel = CancelRequest { key, session_id, sequence, keyspace, route, required_features };
    all.push(Asked { subject: OutcomeScope::Attempt, request: Sent::Cancel(cancel) });
    all
}

/// The same, and a read.
pub fn everything(common: &Common) -> Vec<Asked> {
    let Common { key, keyspace, route, required_features } = common.clone();
    let get = GetRequest { key, keyspace, route, required_features, ..GetRequest::default() };
    [vec![one(Operation::Get(get))], writes(common)].concat()
}

/// A session that is born now, with its first sequence.
pub fn session() -> WriteSession {
    session_born(Clock.unix_millis())
}

pub fn session_born(millis: u64) -> WriteSession {
    let id = SessionId::from_parts(LogTime::from_millis(millis), 1, 1, rand::random());
    let id = Bytes::copy_from_slice(&SESSION_KEY.sign(&id, &SESSION_KEY.client(None), 0));
    WriteSession { id, sequence: 1, answered_below: 1, ..Default::default() }
}

/// One way.
#[derive(Clone)]
pub struct Way {
    pub name: &'static str,
    /// Calls are made here: a client would count their time too, and not wait for the answer.
    kv: KvService,
    /// The client of a stream; `None` = it is the way of calls.
    stream: Option<KvClient<Channel>>,
    /// How often what goes this way was passed on before, as it says.
    pub hops: u32,
}

/// What became of a request.
#[derive(Debug)]
pub enum Ended {
    Answered,
    Failed(Failure),
    /// The stream was refused before the request was read.
    NotRead(Failure),
    /// There is no such way for it.
    Nowhere,
}

/// The two ways to a service over its own node.
pub async fn directly(kv: &KvService) -> Vec<Way> {
    to(kv, ["a call", "a stream"]).await.1
}

/// All four ways, two of which lead through the node that is `asked` and has no replica.
pub async fn all(kv: &KvService, asked: &Node) -> Vec<Way> {
    let (address, mut paths) = to(kv, ["a call", "a stream"]).await;
    let map = MapCell::default();
    let known = asked.shared.map().expect("a map").proto().clone();
    map.offer(Map::new(ClusterMap { nodes: vec![holder(&address)], ..known }));
    let passing = changed(asked, |shared| shared.map = map);
    paths.extend(to(&passing, ["a call through another node", "a stream through it"]).await.1);
    paths
}

async fn to(kv: &KvService, names: [&'static str; 2]) -> (String, Vec<Way>) {
    // The server ends with the test.
    let (address, _server) = serve(kv).await;
    let client = KvClient::connect(format!("http://{address}")).await.expect("it connects");
    let way = |(name, stream)| Way { name, kv: kv.clone(), stream, hops: 0 };
    (address, names.into_iter().zip([None, Some(client)]).map(way).collect())
}

impl Way {
    /// Asks, and waits for the end.
    pub async fn ask(&self, asked: &Asked, timeout: Duration) -> Ended {
        match (&asked.request, &self.stream) {
            (Sent::Operation(operation), Some(client)) => {
                self.stream_slot(client.clone(), operation, timeout).await
            }
            (_, Some(_)) => Ended::Nowhere,
            (request, None) => match self.call(request, timeout).await {
                Ok(()) => Ended::Answered,
                Err(status) => Ended::Failed(described(&status)),
            },
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(HOPS, self.hops.into());
        request.metadata_mut().insert(REQUEST_ID, "mine".parse().expect("ascii"));
        request
    }

    async fn call(&self, request: &Sent, timeout: Duration) -> Result<(), Status> {
        macro_rules! call {
            ($message:expr, $method:ident) => {{
                let mut request = self.request($message.clone());
                request.set_timeout(timeout);
                self.kv.$method(request).await
            }};
        }
        match request {
            Sent::Operation(Operation::Get(get)) => call!(get, get).map(drop),
            Sent::Operation(Operation::Put(put)) => call!(put, put).map(drop),
            Sent::Operation(Operation::Delete(delete)) => call!(delete, delete).map(drop),
            Sent::Operation(Operation::CompareAndSet(cas)) => call!(cas, compare_and_set).map(drop),
            Sent::Operation(Operation::Increment(by)) => call!(by, increment).map(drop),
            Sent::Operation(Operation::Batch(batch)) => call!(batch, batch).map(drop),
            Sent::Operation(Operation::Append(append)) => call!(append, append).map(drop),
            Sent::Operation(Operation::Expire(expire)) => call!(expire, expire).map(drop),
            Sent::Operation(Operation::Step(_)) => panic!("only nodes send steps"),
            Sent::Cancel(cancel) => call!(cancel, cancel).map(drop),
            Sent::Scan(scan) => {
                let first = call!(scan, scan)?.into_inner().next().await;
                first.expect("a message").map(drop)
            }
        }
    }

    async fn stream_slot(
        &self,
        mut client: KvClient<Channel>,
        operation: &Operation,
        timeout: Duration,
    ) -> Ended {
        let operation = PipelineOperation {
            id: 1,
            timeout: timeout.try_into().ok(),
            operation: Some(operation.clone()),
            ..PipelineOperation::default()
        };
        let frame = PipelineRequest { operations: vec![operation], ..PipelineRequest::default() };
        let frames = self.request(stream::iter([frame]));
        let mut answers = match client.pipeline(frames).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => return Ended::NotRead(described(&status)),
        };
        loop {
            let frame = answers.message().await.expect("the stream does not fail");
            let frame = frame.expect("it does not end before the answer");
            match frame.answers.into_iter().next().map(|answer| answer.result.expect("a result")) {
                None => {}
                Some(Answer::Failure(failure)) => return Ended::Failed(failure),
                Some(_) => return Ended::Answered,
            }
        }
    }
}

/// The failure of a status, whose standard details say the same.
fn described(status: &Status) -> Failure {
    let (failure, request_id) = Failure::from_details(status.details())
        .unwrap_or_else(|| panic!("not a failure of ours: {status:?}"));
    assert_eq!(Code::from(failure.code), status.code(), "{status:?}");
    assert_eq!(failure.message, status.message());
    let info = status.get_details_error_info().expect("ErrorInfo");
    assert_eq!((info.reason.as_str(), info.domain.as_str()), (failure.reason().name(), "quorate"));
    let number = |number: u64| (number != 0).then(|| number.to_string());
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let outcome = (failure.outcome != 0).then(|| failure.outcome().name().to_owned());
    let facts = [
        ("outcome", outcome),
        ("shard", number(failure.shard)),
        ("shard_epoch", number(failure.shard_epoch)),
        ("leader", number(failure.leader_node_id)),
        ("epoch", number(failure.map_epoch)),
        ("node", number(failure.node_id)),
        ("limit", number(failure.limit)),
        ("field", text(&failure.field)),
        ("config_key", text(&failure.config_key)),
    ];
    let facts = facts.into_iter().filter_map(|(name, fact)| Some((name.to_owned(), fact?)));
    assert_eq!(info.metadata, facts.collect(), "{failure:?}");
    let delay = status.get_details_retry_info().and_then(|retry| retry.retry_delay);
    let retry_after = failure.retry_after.and_then(|after| Duration::try_from(after).ok());
    assert_eq!(delay, retry_after);
    let request = status.get_details_request_info().expect("RequestInfo").request_id;
    assert_eq!((request.as_str(), request_id.as_str()), ("mine", "mine"));
    failure
}
