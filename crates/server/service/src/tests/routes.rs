//! Routing hints, and the context that is forwarded with a request.

use futures::FutureExt;
use quorate_proto::v1::{DeleteRequest, ReadLevel, ReadOptions, RouteHint};
use quorate_router::context::{HOPS, REQUEST_ID, TRACEPARENT};
use quorate_router::read::{self, Consistency, ReadRoute};
use quorate_storage::{RowKey, RowKind};

use super::*;

fn get(route: Option<RouteHint>, read: Option<ReadOptions>) -> Request<GetRequest> {
    let key = Bytes::from_static(b"key");
    Request::new(GetRequest { key, route, read, ..GetRequest::default() })
}

#[test]
fn a_new_map_ends_only_the_pauses_that_have_begun() {
    run(|node| async move {
        // After a write, the leadership no longer changes.
        node.put("k", vec![1]).await;
        let pause = || {
            Box::pin(routing::wait_for_route(&node.shared, GroupId(1), Duration::from_secs(600)))
        };
        let mut begun = pause();
        assert!(begun.as_mut().now_or_never().is_none());
        let known = node.shared.map().expect("a map").proto().clone();
        node.shared.map.offer(Map::new(ClusterMap { epoch: known.epoch + 1, ..known }));
        assert!(begun.now_or_never().is_some());
        assert!(pause().now_or_never().is_none());
    });
}

#[test]
fn a_node_hears_of_newer_maps_from_its_callers() {
    run(|node| async move {
        let epoch = node.shared.map.epoch();
        let hint = |map_epoch| get(Some(RouteHint { map_epoch, ..RouteHint::default() }), None);
        let token = |map_epoch| {
            let token = Some(SessionToken { map_epoch, ..SessionToken::default() });
            let level = ReadLevel::Session as i32;
            get(None, Some(ReadOptions { level, token, ..ReadOptions::default() }))
        };
        for (request, newer) in [
            (hint(0), false),
            (hint(epoch), false),
            (hint(epoch + 1), true),
            (token(epoch), false),
            (token(epoch + 1), true),
        ] {
            let asked = format!("{request:?}");
            node.kv.get(request).await.expect("no epoch of a map is a reason to refuse");
            assert_eq!(
                node.shared.map.newer_epoch_observed().now_or_never().is_some(),
                newer,
                "{asked}"
            );
        }
        node.stop();
    });
}

/// Else a session that continues at another replica could see the key go back.
#[test]
fn the_token_of_a_read_has_seen_a_row_that_is_newer_than_the_receipt() {
    run(|node| async move {
        let context = context("5S");
        let shard = node.shared.engine.shards().get(GroupId(1)).expect("its shard");
        for write in [true, false] {
            node.put("key", vec![1]).await;
            let ready = read::ready(&node.shared, &context, &shard, &Consistency::Stale).await;
            let Ok(ReadRoute::Local(receipt)) = ready else {
                panic!("a stale read is served here")
            };
            let key = Bytes::from_static(b"key");
            if write {
                node.put("key", vec![2]).await;
            } else {
                let delete = DeleteRequest { key: key.clone(), ..DeleteRequest::default() };
                node.kv.delete(Request::new(delete)).await.expect("it is deleted");
            }
            let now = receipt.index + 1;
            let key = RowKey::new(RowKind::User, 0, &key);
            let row =
                read::record(&node.shared, &context, &shard, key).await.expect("a row or none");
            let answer = read::respond(&node.shared, &shard, receipt, row);
            assert_eq!(answer.found, write);
            assert_eq!(answer.token.expect("a token").index_of(1), now);
        }
        node.stop();
    });
}

#[test]
fn a_call_that_is_passed_on_keeps_its_id_its_trace_and_its_time() {
    block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address").to_string();
        let (holder, asked) = (Node::start(1, &address), Node::start(2, &address));
        let (arrived, mut arrivals) = mpsc::unbounded_channel();
        let service = KvServer::with_interceptor(holder.kv.clone(), move |request: Request<()>| {
            // The test may have ended.
            let _ = arrived.send(request.metadata().clone());
            Ok(request)
        });
        let incoming = TcpListenerStream::new(listener);
        let server = Server::builder().add_service(service).serve_with_incoming(incoming);
        let server = tokio::spawn(server);

        let mut request = get(None, None);
        let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let sent = [(REQUEST_ID, "mine"), (TRACEPARENT, trace), ("grpc-timeout", "20000m")];
        for (name, value) in sent {
            request.metadata_mut().insert(name, value.parse().expect("ascii"));
        }
        let answer = asked.kv.get(request).await.expect("it is answered");
        assert_eq!(answer.metadata().get(REQUEST_ID).expect("it is returned"), "mine");
        let arrived = arrivals.recv().await.expect("it was passed on");
        for (name, value) in [(REQUEST_ID, "mine"), (TRACEPARENT, trace), (HOPS, "1")] {
            assert_eq!(arrived.get(name).expect(name), value);
        }
        let left = RequestContext::of(&arrived).remaining();
        assert!(left > Duration::from_secs(6) && left < Duration::from_secs(20), "{left:?}");
        server.abort();
        asked.stop();
        holder.stop();
    });
}
