//! The Crdt service of a fake node. It records updates but does not execute them.

use quorate_proto::v1::crdt_server::Crdt;
use quorate_proto::v1::*;
use tonic::{Request, Response};

use super::{Node, RpcResult, not_served};
use crate::state::{Calls, State};

#[tonic::async_trait]
impl Crdt for Node {
    /// The `seen` of the response is the number of updates received.
    async fn update(&self, call: Request<UpdateRequest>) -> RpcResult<UpdateResponse> {
        let request = call.into_inner();
        self.shared.state.lock().updates.push((self.id, request.clone()));
        let respond = |state: &mut State| {
            let shard = state.shard_id(&request.keyspace, &request.key).unwrap_or(0);
            let receipt = Some(Receipt { shard, node_id: self.id, ..Receipt::default() });
            let seen = state.updates.len().to_string().into();
            Ok(UpdateResponse { receipt, seen, ..UpdateResponse::default() })
        };
        self.serve(Calls::Writes, false, respond).await.map(Response::new)
    }

    async fn read(&self, _: Request<ReadRequest>) -> RpcResult<ReadResponse> {
        let receipt = Some(Receipt { node_id: self.id, ..Receipt::default() });
        let response = ReadResponse { receipt, ..ReadResponse::default() };
        self.serve(Calls::Reads, false, |_| Ok(response)).await.map(Response::new)
    }

    async fn list_keys(&self, _: Request<ListKeysRequest>) -> RpcResult<ListKeysResponse> {
        not_served()
    }

    async fn await_threshold(
        &self,
        _: Request<AwaitThresholdRequest>,
    ) -> RpcResult<AwaitThresholdResponse> {
        not_served()
    }

    async fn seal(&self, _: Request<SealRequest>) -> RpcResult<SealResponse> {
        not_served()
    }

    async fn erase(&self, _: Request<EraseRequest>) -> RpcResult<EraseResponse> {
        not_served()
    }

    async fn explain(&self, _: Request<ExplainRequest>) -> RpcResult<ExplainResponse> {
        not_served()
    }

    async fn reclaim_rights(
        &self,
        _: Request<ReclaimRightsRequest>,
    ) -> RpcResult<ReclaimRightsResponse> {
        not_served()
    }
}
