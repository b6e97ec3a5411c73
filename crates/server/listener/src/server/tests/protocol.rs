//! Tests of the client listener's conformance to gRPC and HTTP/2.

use prost::Message;
use prost_types::FileDescriptorProto;
use quorate_proto::limits::REQUEST_BYTES_MAX;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{PutRequest, Reason};
use quorate_service::health::Health;
use tokio::io::AsyncWriteExt;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use super::*;

const LONG: Duration = Duration::from_secs(30);

/// Serves Kv, health and reflection as a node does that is still starting.
async fn starting_node() -> SocketAddr {
    let server = TestServer {
        limits: ConnectionLimits { first_request: LONG, ..LIMITS },
        acceptor: ConnectionAcceptor::for_clients(Default::default(), Default::default()),
        routes: |service| {
            Routes::new(kv(service))
                .add_service(health::server(Health::new(Default::default())))
                .add_service(reflection_v1())
        },
        ..TestServer::new()
    };
    server.start().await.0
}

#[tokio::test]
async fn an_unused_connection_gets_a_goaway_and_is_closed_even_if_it_ignores_that() {
    const GOAWAY: u8 = 7;
    let (address, metrics) = serve(ConnectionLimits { idle: TIMEOUT, ..LIMITS }).await;
    let mut socket = TcpStream::connect(address).await.unwrap();
    // The preface and empty SETTINGS.
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut bytes = Vec::new();
    timeout(LONG / 2, socket.read_to_end(&mut bytes)).await.unwrap().unwrap();
    let (mut rest, mut codes) = (&bytes[..], Vec::new());
    while let Some((&[a, b, c, kind, ..], after)) = rest.split_first_chunk::<9>() {
        let payload;
        (payload, rest) = after.split_at(u32::from_be_bytes([0, a, b, c]) as usize);
        codes.extend((kind == GOAWAY).then(|| &payload[4..8]));
    }
    assert_eq!(codes, [[0; 4]], "one GOAWAY with NO_ERROR");
    assert_eq!(metrics.connections_refused.get(), 1);
}

#[tokio::test]
async fn a_request_above_the_decoding_limit_has_a_failure() {
    let mut kv = KvClient::new(channel(starting_node().await).await);
    let put = PutRequest { value: vec![0; DECODE_BYTES_MAX].into(), ..PutRequest::default() };
    let status = kv.put(put).await.unwrap_err();
    assert_eq!(status.code(), Code::OutOfRange);
    let (failure, _) = Failure::from_details(status.details()).expect("a failure");
    assert_eq!((failure.reason(), failure.limit), (Reason::TooLarge, REQUEST_BYTES_MAX as u64));
    assert_eq!(failure.outcome(), Outcome::AttemptNotApplied);
    assert_eq!(failure.message, "the request is 4194309 bytes long; the limit is 2097152 bytes");
}

#[tokio::test]
async fn only_a_post_of_grpc_reaches_a_service() {
    let mut sender = plain_connection(starting_node().await).await;
    for (method, content_type, expected) in [
        ("GET", Some("application/grpc"), 405),
        ("POST", Some("application/grpc"), 200),
        ("POST", Some("application/grpc+proto"), 200),
        ("POST", Some("Application/GRPC; charset=utf-8"), 200),
        ("PUT", Some("application/grpc"), 405),
        ("POST", Some("text/plain"), 415),
        ("POST", Some("application/grpc-web"), 415),
        ("POST", None, 415),
    ] {
        let mut request = Request::builder().method(method).uri("http://node/quorate.v1.Kv/Put");
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let empty_message = Body::new("\0".repeat(5));
        let answer = sender.send_request(request.body(empty_message).unwrap()).await.unwrap();
        assert_eq!(answer.status(), expected, "{method} {content_type:?}");
        let code = tonic::Status::from_header_map(answer.headers()).unwrap().code();
        assert_eq!(code, if expected == 200 { Code::Unavailable } else { Code::InvalidArgument });
        assert_eq!(answer.headers().contains_key("allow"), expected == 405);
    }
}

#[tokio::test]
async fn a_watch_of_an_unknown_service_says_so_and_stays_open() {
    let mut health = HealthClient::new(channel(starting_node().await).await);
    let request = |service: &str| HealthCheckRequest { service: service.to_owned() };
    for (service, status) in [("", ServingStatus::Serving), ("x", ServingStatus::ServiceUnknown)] {
        let mut watch = health.watch(request(service)).await.unwrap().into_inner();
        assert_eq!(watch.message().await.unwrap().unwrap().status(), status);
        // The end of the stream would arrive before this answer.
        assert_eq!(health.check(request("x")).await.unwrap_err().code(), Code::NotFound);
        assert!(futures::poll!(watch.next()).is_pending());
    }
}

#[tokio::test]
async fn reflection_describes_every_detail_of_a_failure() {
    let mut call = Busy::begin(&channel(starting_node().await).await).await;
    let failure =
        Failure { retry_after: LONG.try_into().ok(), ..Failure::of(Reason::NoLeader, "") };
    let details = tonic_types::pb::Status::decode(failure.to_details("id")).unwrap().details;
    let names = details.iter().map(|any| any.type_url.rsplit('/').next().unwrap().to_owned());
    let mut open: Vec<_> = names.map(MessageRequest::FileContainingSymbol).collect();
    open.push(MessageRequest::FileByFilename("google/rpc/status.proto".into()));
    while let Some(request) = open.pop() {
        let request =
            ServerReflectionRequest { host: String::new(), message_request: Some(request) };
        call.questions.send(request).await.unwrap();
        let answer = call.answers.message().await.unwrap().unwrap().message_response;
        let Some(MessageResponse::FileDescriptorResponse(found)) = answer else {
            panic!("{answer:?}");
        };
        let file = FileDescriptorProto::decode(&found.file_descriptor_proto[0][..]).unwrap();
        open.extend(file.dependency.into_iter().map(MessageRequest::FileByFilename));
    }
}

#[tokio::test]
async fn a_token_above_the_limit_is_rejected_with_its_length() {
    let mut kv = KvClient::new(channel(starting_node().await).await);
    for (bytes, part) in [
        (16_385, "the bearer token is 16385 bytes long; the limit is 16384 bytes"),
        (30_000, "the bearer token is 30000 bytes long"),
        (16_384, "starting"),
    ] {
        let mut put = tonic::Request::new(PutRequest::default());
        let header = format!("Bearer {}", "t".repeat(bytes));
        put.metadata_mut().insert("authorization", header.parse().unwrap());
        let status = kv.put(put).await.unwrap_err();
        assert!(status.message().contains(part), "{status}");
    }
}
