//! The transactions, and steps of transactions, that other nodes send in a Pipeline.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_proto::raft::v1::step_request::Call;
use quorate_proto::raft::v1::step_response::Response;
use quorate_proto::raft::v1::{StepRequest, StepResponse};
use quorate_proto::v1::{Failure, ProgramResult, Reason};
use quorate_router::context::RequestContext;
use quorate_router::leases;
use quorate_router::lifecycle::DrainGuard;

use crate::middleware::Middleware;
use crate::txn::Commit;

/// Executes an encoded step. The returned guard delays a drain until the response is sent.
pub(super) async fn execute(
    middleware: &Middleware,
    mut context: RequestContext,
    step: Bytes,
) -> (Result<Bytes, Failure>, Option<Arc<DrainGuard>>) {
    let services = || {
        let starting = || Failure::of(Reason::Starting, "the node is starting");
        leases::services(&*middleware.node_ctx().ok_or_else(starting)?)
    };
    // Steps have no order, so a transaction may wait as it would in a separate RPC.
    context.stream_slot = None;
    let mut guard = None;
    let response = async {
        match StepRequest::decode(step).ok().and_then(|step| step.call) {
            Some(Call::Commit(commit)) => {
                let (response, held) =
                    Box::pin(middleware.pipelined(context, Commit::from(commit))).await;
                guard = held;
                response.map(Response::Commit)
            }
            Some(Call::Prepare(it)) => {
                services()?.coordinator().prepare(it).await.map(Response::Prepare)
            }
            Some(Call::Resolve(it)) => {
                services()?.coordinator().resolve(it).await.map(Response::Resolve)
            }
            None => Err(Failure::of(Reason::BadRequest, "the step cannot be read")),
        }
    };
    (response.await.map(encode), guard)
}

/// Returns the response to a Commit without its values. Other steps can be repeated instead.
pub(super) fn without_values(response: Bytes) -> Option<Bytes> {
    let Response::Commit(mut commit) = StepResponse::decode(response).ok()?.response? else {
        return None;
    };
    commit.result.iter_mut().for_each(ProgramResult::omit_values);
    Some(encode(Response::Commit(commit)))
}

fn encode(response: Response) -> Bytes {
    StepResponse { response: Some(response) }.encode_to_vec().into()
}
