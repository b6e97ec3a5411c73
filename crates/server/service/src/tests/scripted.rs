//! Tests with a scripted server, which implements only the released methods of the `Kv` trait.

use quorate_proto::v1;
use quorate_router::context::ResponseStream;
use tonic::{Code, Response, Status, Streaming};

use super::*;

/// Fails every request for this reason.
struct Failing(Reason);

macro_rules! released_methods {
    ($($method:ident($request:ty) -> $response:ty;)+) => {
        #[tonic::async_trait]
        impl Kv for Failing {
            type MultiGetStream = ResponseStream<v1::MultiGetResponse>;
            type ScanStream = ResponseStream<ScanResponse>;
            type PipelineStream = ResponseStream<v1::PipelineResponse>;

            $(async fn $method(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                Err(RequestContext::internal().status(&Failure::of(self.0, "scripted")))
            })+
        }
    };
}

// Never add to this list: a new method needs a default body, which the proto crate's build adds.
released_methods! {
    get(GetRequest) -> v1::GetResponse;
    multi_get(v1::MultiGetRequest) -> Self::MultiGetStream;
    put(PutRequest) -> v1::PutResponse;
    delete(v1::DeleteRequest) -> v1::DeleteResponse;
    compare_and_set(v1::CompareAndSetRequest) -> v1::CompareAndSetResponse;
    increment(v1::IncrementRequest) -> v1::IncrementResponse;
    batch(v1::BatchRequest) -> v1::BatchResponse;
    scan(ScanRequest) -> Self::ScanStream;
    pipeline(Streaming<v1::PipelineRequest>) -> Self::PipelineStream;
    open_session(OpenSessionRequest) -> v1::OpenSessionResponse;
    cancel(v1::CancelRequest) -> v1::CancelResponse;
}

#[tokio::test]
async fn an_implementation_of_the_released_trait_answers_append_as_unimplemented() {
    let status = Failing(Reason::Internal).append(Request::new(Default::default())).await;
    assert_eq!(status.unwrap_err().code(), Code::Unimplemented);
}

#[test]
fn a_forwarded_write_with_too_few_copies_stays_applied() {
    block_on(async {
        let mut holders = Vec::new();
        for (id, reason) in [(3, Reason::FewerCopies), (4, Reason::NoQuorum)] {
            let (listener, address) = silent_node().await;
            let server = Server::builder().add_service(KvServer::new(Failing(reason)));
            tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
            holders.push(MapNode { id, ..holder(&address) });
        }
        let proxy = Node::with(9, holders, |_| {});
        proxy.shared.observations.record_response(NodeId(3), GroupId(1), 3);
        for session in [None, Some(paths::session())] {
            // A large write has its own RPC. The server would fail a Pipeline as a whole.
            let value = vec![0; quorate_raft::SMALL_BYTES as usize + 1].into();
            let put = PutRequest { key: "k".into(), value, session, ..PutRequest::default() };
            let status = proxy.kv.put(Request::new(put)).await.unwrap_err();
            let (failure, _) = Failure::from_details(status.details()).unwrap();
            assert_eq!(
                (status.code(), failure.reason(), failure.outcome()),
                (Code::DeadlineExceeded, Reason::FewerCopies, Outcome::Applied)
            );
        }
        assert_eq!(proxy.shared.metrics.calls.forwarded.get(), 3, "only the session's is retried");
        proxy.stop();
    });
}
