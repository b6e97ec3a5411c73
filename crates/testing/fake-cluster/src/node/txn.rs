//! The Txn service of a fake node. It records programs and returns scripted results, but does not
//! execute them.

use quorate_proto::v1::txn_server::Txn;
use quorate_proto::v1::{
    AcceptTimeRequest, AcceptTimeResponse, CommitRequest, CommitResponse, ListTransactionsRequest,
    ListTransactionsResponse, Program, ProgramResult,
};
use tonic::{Request, Response};

use super::{Node, RpcResult};
use crate::state::{Calls, State};

#[tonic::async_trait]
impl Txn for Node {
    async fn commit(&self, call: Request<CommitRequest>) -> RpcResult<CommitResponse> {
        let request = call.into_inner();
        self.shared.state.lock().commits.push((self.id, request.clone()));
        let respond = |state: &mut State| {
            let result = Some(ProgramResult { succeeded: true, results: Vec::new() });
            let success = CommitResponse { applied: true, result, ..CommitResponse::default() };
            Ok(state.commit_responses.pop_front().unwrap_or(success))
        };
        let response = self.serve(Calls::Writes, request.session.is_some(), respond).await?;
        let anchor = request.program.as_ref().map(Program::anchor).unwrap_or_default();
        let (receipt, token) = self.write_receipt(request.ack(), true, &request.keyspace, &anchor);
        Ok(Response::new(CommitResponse { receipt, token, ..response }))
    }

    async fn list_transactions(
        &self,
        call: Request<ListTransactionsRequest>,
    ) -> RpcResult<ListTransactionsResponse> {
        let ListTransactionsRequest { id, keyspace, .. } = call.into_inner();
        let mut list = self.serve(Calls::All, false, |state| Ok(state.prepared.clone())).await?;
        list.transactions.retain(|txn| id.is_empty() || txn.id == id);
        list.transactions.retain(|txn| keyspace.is_empty() || txn.keyspace == keyspace);
        Ok(Response::new(list))
    }

    async fn accept_time(&self, call: Request<AcceptTimeRequest>) -> RpcResult<AcceptTimeResponse> {
        let response = AcceptTimeResponse { time_ms: call.get_ref().time_ms };
        self.serve(Calls::All, false, |_| Ok(response)).await.map(Response::new)
    }
}
