//! Tests of streams at the limits of a connection and of a listener.

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use hyper::body::Incoming;

use super::*;
use crate::stream_body::StreamBody;

const SCAN: &str = "quorate.v1.Kv/Scan";
const EXPORT: &str = "quorate.v1.Kv/ExportCrdt";
const PIPELINE: &str = "quorate.v1.Kv/Pipeline";
const WAIT: &str = "quorate.v1.Kv/AwaitThreshold";
const GET: &str = "quorate.v1.Kv/Get";

/// Begins a response to any method, and never ends it.
#[derive(Clone)]
struct Endless;

service!(Endless, "quorate.v1.Kv", |_| {
    let frames = futures::stream::pending::<Result<Bytes, tonic::Status>>();
    Box::pin(async { Ok(Response::new(Body::new(StreamBody::grpc(frames.boxed())))) })
});

async fn start(calls_max: u32) -> SocketAddr {
    let routes = |_| Routes::new(Endless);
    TestServer { calls_max, routes, ..TestServer::new() }.start().await.0
}

/// Returns the open response, or the setting that the refusal names.
async fn open(sender: &Sender, path: &str) -> Result<Response<Incoming>, String> {
    let request = Request::post(format!("http://node/{path}"))
        .header("content-type", "application/grpc")
        .body(Body::empty());
    let answered = timeout(TIMEOUT * 20, sender.clone().send_request(request.unwrap())).await;
    let response = answered.expect("it is not locked out").unwrap();
    let Some(status) = tonic::Status::from_header_map(response.headers()) else {
        return Ok(response);
    };
    let (failure, _) = Failure::from_details(status.details()).expect("a failure of ours");
    assert!(failure.message.ends_with(&format!("raise --{}", failure.config_key)), "{failure:?}");
    Err(failure.config_key)
}

#[tokio::test]
async fn no_kind_of_stream_locks_a_short_request_out_of_its_connection() {
    for (path, running) in [(SCAN, 2), (EXPORT, 2), (WAIT, 2), (PIPELINE, 4)] {
        let sender = plain_connection(start(2).await).await;
        let mut held = Vec::new();
        for _ in 0..running {
            held.push(open(&sender, path).await.unwrap());
        }
        // There are four places, so the others queue and ten are refused.
        let mut excess: FuturesUnordered<_> = (running..14).map(|_| open(&sender, path)).collect();
        for _ in 0..10 {
            assert_eq!(excess.next().await.unwrap().unwrap_err(), "max-calls-per-connection");
        }
        open(&sender, GET).await.unwrap();
        drop(held);
        while let Some(queued) = excess.next().await {
            queued.unwrap();
        }
    }
}

#[tokio::test]
async fn any_number_of_brief_streams_succeed_on_one_connection() {
    let sender = plain_connection(start(2).await).await;
    // The client knows the limit once it has heard from the server.
    open(&sender, GET).await.unwrap();
    for path in [WAIT, SCAN] {
        let calls = (0..20).map(|_| async { open(&sender, path).await.map(drop) });
        futures::future::try_join_all(calls).await.unwrap();
    }
}

#[tokio::test]
async fn waits_leave_connections_for_scans_and_scans_for_short_requests() {
    let (address, mut held) = (start(1).await, Vec::new());
    for path in [WAIT, SCAN] {
        for _ in 0..LIMITS.clients {
            let sender = plain_connection(address).await;
            held.push((open(&sender, path).await.unwrap(), sender));
        }
        let refused = open(&plain_connection(address).await, path).await;
        assert_eq!(refused.unwrap_err(), "max-connections");
    }
    open(&plain_connection(address).await, GET).await.unwrap();
    open(&held[0].1, SCAN).await.expect("the connection's wait does not have its turn");
}
