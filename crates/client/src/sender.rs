//! Sends one attempt to a node, over the connection's pipeline or as a unary RPC.

use std::sync::Arc;
use std::time::Instant;

use quorate_proto::pipeline::{Answer, PipelineError};
use quorate_proto::v1::PipelineOperation;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::attempt::{AttemptError, Effect};
use crate::channel::Channel;
use crate::pool::Connection;
use crate::rpc::Rpc;

/// The parameters shared by all attempts of a call.
pub(crate) struct AttemptSender<'a> {
    /// Whether to use the connection's pipeline.
    pub pipelined: bool,
    pub request_id: &'a str,
    pub deadline: Instant,
}

impl AttemptSender<'_> {
    /// Sends a request over an open channel and waits for the response.
    ///
    /// The node is given the call's whole deadline. While it may still be executing the request, a
    /// retry happens only if the node is unresponsive or the retry budget allows it.
    pub async fn send<R: Rpc>(
        &self,
        connection: &Arc<Connection>,
        channel: (Channel, u64),
        request: &R,
    ) -> Result<R::Answer, AttemptError> {
        let (channel, generation) = channel;
        if self.pipelined
            && let Some(operation) = request.operation()
            && let Some(pipeline) = connection.pipeline(&channel, generation)
        {
            let operation = PipelineOperation {
                request_id: self.request_id.to_owned(),
                operation: Some(operation),
                ..PipelineOperation::default()
            };
            match pipeline.send(operation, self.deadline).await {
                // The node does not know the operation. As an RPC, it gets an error that says so.
                Ok(Answer::Failure(failure)) if failure.field == "operations.operation" => {}
                Ok(Answer::Failure(failure)) => {
                    return Err(AttemptError::from_failure(failure, self.request_id));
                }
                Ok(response) => return R::in_answer(response).ok_or_else(other_kind),
                Err(PipelineError::NotSent(status)) if status.code() == Code::Unimplemented => {
                    connection.disable_pipeline();
                }
                Err(PipelineError::NotSent(status)) => {
                    let error = AttemptError::from_status(&status);
                    return Err(AttemptError { effect: Effect::None, ..error });
                }
                Err(PipelineError::Lost(status)) => return Err(lost(&status)),
            }
        }
        Box::pin(self.call(channel, request)).await
    }

    /// Sends the request as a separate RPC.
    async fn call<R: Rpc>(&self, channel: Channel, request: &R) -> Result<R::Answer, AttemptError> {
        let mut envelope = tonic::Request::new(request.clone());
        envelope.set_timeout(self.deadline.saturating_duration_since(Instant::now()));
        let metadata = envelope.metadata_mut();
        if let Ok(id) = MetadataValue::try_from(self.request_id) {
            metadata.insert("x-request-id", id);
        }
        for header in ["x-request-id", "grpc-timeout"] {
            // These values never repeat, so keep them out of the HPACK table.
            metadata.get_mut(header).into_iter().for_each(|value| value.set_sensitive(true));
        }
        match R::send(channel, envelope).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(AttemptError::from_status(&status)),
        }
    }
}

/// Returns the error for an operation whose pipeline ended with `status`. The status describes the
/// stream, so the operation's outcome is unknown.
fn lost(status: &Status) -> AttemptError {
    AttemptError {
        code: Code::Unknown,
        failure: None,
        effect: Effect::Maybe,
        ..AttemptError::from_status(status)
    }
}

fn other_kind() -> AttemptError {
    lost(&Status::unknown("the response type does not match the operation"))
}
