//! The store without the gRPC layer, and the results of forwarded commands.

use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::v1::{CancelRequest, IncrementRequest, IncrementResponse};
use quorate_router::write::{WriteCommand, WriteOutput};

use super::*;

#[test]
fn the_store_proposes_reads_and_scans_with_or_without_a_local_replica() {
    block_on(async {
        let (leader, gateway, server) = served_and_asked().await;
        let operation = |key: &'static str, kind| CommandOperation {
            key: key.into(),
            kind: Some(kind),
            ..Default::default()
        };
        // The large value is forwarded in a separate RPC, the small one in a Pipeline.
        for (node, bytes, sum) in [(&leader, 1, 2), (&gateway, 2, 4), (&gateway, 200_000, 6)] {
            let (store, context) = (node.store(), RequestContext::internal());
            let put = operation("a", Kind::Put(vec![1; bytes].into()));
            let command = WriteCommand::batch(vec![put, operation("n", Kind::Increment(2))]);
            let output = store.propose(&context, command).await;
            let Ok(WriteOutput::Operations(written)) = output else { panic!("{output:?}") };
            assert_eq!((written.applied, written.results[1].number), (true, sum));

            let get = GetRequest { key: "a".into(), ..Default::default() };
            let read = store.read(&context, &get).await.unwrap();
            assert_eq!((read.value.len(), read.revision), (bytes, written.revision));
            let rows = store.scan(&context, ScanRequest::default(), None).await.unwrap();
            assert_eq!(page(Box::pin(rows)).await.0, ["a", "n"]);

            let empty = store.propose(&context, WriteCommand::batch(Vec::new())).await;
            assert_eq!(empty.unwrap_err().reason(), Reason::BadRequest);
        }
        server.abort();
        gateway.stop();
        leader.stop();
    });
}

#[test]
fn a_forwarded_write_returns_the_leaders_response() {
    block_on(async {
        let (leader, gateway, server) = served_and_asked().await;
        leader.put("n", b"5".to_vec()).await;
        let opened = leader.kv.open_session(Request::new(Default::default())).await;
        let id = opened.unwrap().into_inner().session_id;
        let increment = async |node: &Node| {
            let session = Some(WriteSession { id: id.clone(), sequence: 1, ..Default::default() });
            let request = IncrementRequest {
                key: "n".into(),
                delta: 2,
                return_previous: true,
                session,
                ..Default::default()
            };
            let mut response = node.kv.increment(Request::new(request)).await.unwrap().into_inner();
            assert!(response.receipt.take().is_some() && response.token.take().is_some());
            response
        };
        let first = increment(&leader).await;
        let previous = first.previous.clone().unwrap();
        assert_eq!((first.applied, first.found, first.number), (true, true, 7));
        assert_eq!((first.create_revision, &previous.value[..]), (previous.revision, &b"5"[..]));
        assert!(first.revision > previous.revision && first.log_time > previous.log_time);
        assert_eq!(increment(&gateway).await, IncrementResponse { replayed: true, ..first });

        let cancel =
            CancelRequest { key: "n".into(), session_id: id, sequence: 1, ..Default::default() };
        assert_eq!(gateway.kv.cancel(Request::new(cancel)).await.unwrap().get_ref().number, 7);
        server.abort();
        gateway.stop();
        leader.stop();
    });
}
