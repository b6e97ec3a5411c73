//! The write methods. Each converts its request to a command, and the result to its response.
//! Everything in between works on the command.

use std::marker::PhantomData;

use bytes::Bytes;
use prost::Message;
use quorate_auth::RequiredPermissions;
use quorate_proto::duration::ttl_ms;
use quorate_proto::method::{Method, MethodRequest};
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{CommandOperation, DeleteKey, ExpireKey};
use quorate_proto::v1::{self, Failure, Reason, StoredValue, WriteSession};
use quorate_router::Store;
use quorate_router::context::RequestContext;
use quorate_router::outcome::OutcomeScope;
use quorate_router::validate::invalid;
use quorate_router::write::{
    WriteAction, WriteCommand, WriteGuards, WriteOptions, WriteOutput, from_batch_operations,
};

use crate::middleware::{KvOperation, RequestInfo};

/// The conversions that define a write method.
pub trait WriteRequest: MethodRequest {
    /// Converts the request to a command, without validating it.
    fn into_command(self) -> WriteCommand;

    /// Converts the command's result. Returns `None` if it is the result of another action.
    fn response(output: WriteOutput) -> Option<Self::Response>;

    /// Removes the stored values from a response that the node has no memory to buffer.
    fn omit_values(response: &mut Self::Response);
}

/// Moves the fields that all write requests have into [`WriteOptions`].
macro_rules! options {
    ($request:ident, $guards:expr) => {
        options!($request, $guards, $request.session, $request.ack, $request.after)
    };
    ($request:ident, $guards:expr, $session:expr, $ack:expr, $after:expr) => {
        WriteOptions {
            method: Self::METHOD,
            request_bytes: $request.encoded_len(),
            keyspace: $request.keyspace,
            session: $session,
            route: $request.route,
            ack: $ack,
            after: $after,
            guards: $guards,
            required_features: $request.required_features,
        }
    };
}

/// Builds the command of a request with one key. `$ttl` is its `ttl` and its `keep_ttl`.
macro_rules! single_key_command {
    ($request:ident, $condition:expr, $kind:expr, $ttl:expr, $lease_id:expr) => {{
        let (ttl, keep_ttl) = $ttl;
        let (ttl_ms, invalid) = convert_ttl(ttl);
        let options =
            options!($request, WriteGuards::of([$lease_id], $request.lock, $request.fence));
        let operation = CommandOperation {
            keyspace: 0,
            key: $request.key,
            condition: $condition,
            return_previous: $request.return_previous,
            kind: Some($kind),
            ttl_ms,
            keep_ttl,
        };
        WriteCommand::new(WriteAction::Operations(vec![operation]), options).with_invalid(invalid)
    }};
}

/// Implements the response side of a method with one key. The arguments name further fields to copy
/// from the operation's result.
macro_rules! single_key_response {
    ($($extra:ident),*) => {
        fn response(output: WriteOutput) -> Option<Self::Response> {
            let WriteOutput::Operations(mut batch) = output else { return None };
            let result = batch.results.pop()?;
            Some(Self::Response {
                applied: batch.applied,
                found: result.found,
                revision: result.revision,
                create_revision: result.create_revision,
                log_time: result.log_time,
                previous: result.previous,
                $($extra: result.$extra,)*
                replayed: batch.replayed,
                receipt: batch.receipt,
                token: batch.token,
            })
        }

        fn omit_values(response: &mut Self::Response) {
            omit_previous(&mut response.previous);
        }
    };
}

impl WriteRequest for v1::PutRequest {
    fn into_command(self) -> WriteCommand {
        single_key_command!(
            self,
            self.condition,
            Kind::Put(self.value),
            (self.ttl, self.keep_ttl),
            self.lease_id
        )
    }

    single_key_response!();
}

impl WriteRequest for v1::DeleteRequest {
    fn into_command(self) -> WriteCommand {
        single_key_command!(self, self.condition, Kind::Delete(DeleteKey {}), (None, false), 0)
    }

    single_key_response!();
}

impl WriteRequest for v1::CompareAndSetRequest {
    fn into_command(self) -> WriteCommand {
        let invalid = self.expect.is_none().then(|| {
            let message = "CompareAndSet requires expect; use Put for an unconditional write";
            Box::new(invalid(Reason::BadCondition, "expect", message))
        });
        // Always conditional, so that it always requires the read permission.
        let command = single_key_command!(
            self,
            Some(self.expect.unwrap_or_default()),
            Kind::Put(self.value),
            (self.ttl, self.keep_ttl),
            self.lease_id
        );
        command.with_invalid(invalid)
    }

    single_key_response!();
}

impl WriteRequest for v1::IncrementRequest {
    fn into_command(self) -> WriteCommand {
        single_key_command!(
            self,
            self.condition,
            Kind::Increment(self.delta),
            (self.ttl, self.keep_ttl),
            self.lease_id
        )
    }

    single_key_response!(number);
}

impl WriteRequest for v1::ExpireRequest {
    fn into_command(self) -> WriteCommand {
        let kind = Kind::Expire(ExpireKey {});
        single_key_command!(self, self.condition, kind, (self.ttl, self.keep_ttl), 0)
    }

    single_key_response!();
}

impl WriteRequest for v1::BatchRequest {
    fn into_command(self) -> WriteCommand {
        let lease_ids = self.operations.iter().map(|operation| operation.lease_id);
        let options = options!(self, WriteGuards::of(lease_ids, self.lock, self.fence));
        let (operations, invalid) = from_batch_operations(self.operations);
        WriteCommand::new(WriteAction::Operations(operations), options).with_invalid(invalid)
    }

    fn response(output: WriteOutput) -> Option<Self::Response> {
        let WriteOutput::Operations(response) = output else { return None };
        Some(response)
    }

    fn omit_values(response: &mut Self::Response) {
        for result in &mut response.results {
            omit_previous(&mut result.previous);
            result.value_omitted |= !result.value.is_empty();
            result.value = Bytes::new();
        }
    }
}

impl WriteRequest for v1::AppendRequest {
    fn into_command(self) -> WriteCommand {
        let options = options!(self, None);
        let (ttl_ms, invalid) = convert_ttl(self.ttl);
        let action = WriteAction::Append { value: self.value, ttl_ms, cursor: None };
        WriteCommand::new(action, options).with_invalid(invalid)
    }

    fn response(output: WriteOutput) -> Option<Self::Response> {
        let WriteOutput::Append(response) = output else { return None };
        Some(response)
    }

    fn omit_values(_response: &mut Self::Response) {}
}

impl WriteRequest for v1::CancelRequest {
    fn into_command(self) -> WriteCommand {
        let (id, sequence) = (self.session_id.clone(), self.sequence);
        let session = WriteSession { id, sequence, ..Default::default() };
        let options = options!(self, None, Some(session), v1::AckLevel::Unspecified.into(), 0);
        WriteCommand::new(WriteAction::Cancel(self.key), options)
    }

    fn response(output: WriteOutput) -> Option<Self::Response> {
        let WriteOutput::Cancel(response) = output else { return None };
        Some(*response)
    }

    fn omit_values(response: &mut Self::Response) {
        omit_previous(&mut response.previous);
    }
}

/// Returns a TTL in milliseconds, or the error for validation to report.
fn convert_ttl(ttl: Option<prost_types::Duration>) -> (u64, Option<Box<Failure>>) {
    match ttl_ms(ttl) {
        Ok(ttl_ms) => (ttl_ms, None),
        Err(failure) => (0, Some(Box::new(failure))),
    }
}

fn omit_previous(previous: &mut Option<StoredValue>) {
    if let Some(previous) = previous {
        previous.value = Bytes::new();
        previous.value_omitted = true;
    }
}

/// A request of type `R` after its conversion to a command.
pub(crate) struct ConvertedWrite<R>(WriteCommand, PhantomData<R>);

impl<R: WriteRequest> From<R> for ConvertedWrite<R> {
    fn from(request: R) -> Self {
        Self(request.into_command(), PhantomData)
    }
}

impl<R: WriteRequest> RequestInfo for ConvertedWrite<R> {
    fn method(&self) -> Method {
        R::METHOD
    }

    fn outcome_scope(&self) -> OutcomeScope {
        self.0.outcome_scope()
    }

    fn reserved_bytes(&self) -> u64 {
        self.0.options.reserved_bytes()
    }

    fn charged_bytes(&self) -> usize {
        self.0.options.request_bytes
    }

    fn required_features(&self) -> &[u32] {
        &self.0.options.required_features
    }

    fn permissions(&self) -> &dyn RequiredPermissions {
        &self.0
    }
}

impl<R: WriteRequest> KvOperation for ConvertedWrite<R> {
    type Request = R;
    type Response = R::Response;

    fn command(&mut self) -> Option<&mut WriteCommand> {
        Some(&mut self.0)
    }

    fn execute(
        self,
        store: &Store,
        context: &RequestContext,
    ) -> impl Future<Output = Result<R::Response, Failure>> + Send {
        let mismatch = || Failure::of(Reason::Internal, "the result does not fit the method");
        let command = self.0;
        async move { R::response(store.propose(context, command).await?).ok_or_else(mismatch) }
    }
}

#[cfg(test)]
mod tests;
