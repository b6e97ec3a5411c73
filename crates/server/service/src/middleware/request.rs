//! What the middleware needs to know about a request.

use quorate_auth::RequiredPermissions;
use quorate_proto::limits::{REQUEST_BYTES_MAX, TXN_DEPTH_MAX};
use quorate_proto::method::{Method, MethodRequest};
use quorate_proto::v1::{Failure, Feature, ReadLevel, ReadOptions, Reason};
use quorate_router::Store;
use quorate_router::context::RequestContext;
use quorate_router::outcome::OutcomeScope;
use quorate_router::validate::over_limit;
use quorate_router::write::WriteCommand;
use tonic::{Code, Status};

/// What a request for a lock is charged beyond its message, which bounds the number of waiters.
const WAITER_BYTES: u64 = 8 << 10;

/// The inputs of authorization and admission.
///
/// Write requests do not implement this trait: they must be converted to a command first.
pub trait RequestInfo {
    /// The method that was called.
    fn method(&self) -> Method;

    /// What the outcome of a failure refers to.
    fn outcome_scope(&self) -> OutcomeScope;

    /// The bytes that count towards the node's memory limit while the request is in flight.
    fn reserved_bytes(&self) -> u64;

    /// The size of the whole request, which counts towards the caller's rate limit.
    fn charged_bytes(&self) -> usize;

    /// The features that the node must support.
    fn required_features(&self) -> &[u32];

    /// The permissions that the caller must have.
    fn permissions(&self) -> &dyn RequiredPermissions;

    /// The level at which a unary request is admitted and counted, if it has one.
    fn level(&self) -> Option<ReadLevel> {
        None
    }
}

impl<R: MethodRequest + RequiredPermissions> RequestInfo for R {
    fn method(&self) -> Method {
        <R as MethodRequest>::METHOD
    }

    fn outcome_scope(&self) -> OutcomeScope {
        OutcomeScope::of_method(<R as MethodRequest>::METHOD)
    }

    fn reserved_bytes(&self) -> u64 {
        match <R as MethodRequest>::METHOD {
            Method::MultiGet | Method::Import => self.encoded_len() as u64,
            Method::AcquireLock | Method::ObserveLock => self.encoded_len() as u64 + WAITER_BYTES,
            // The other requests carry neither values nor many keys.
            _ => 0,
        }
    }

    fn charged_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn required_features(&self) -> &[u32] {
        MethodRequest::required_features(self)
    }

    fn permissions(&self) -> &dyn RequiredPermissions {
        self
    }
}

/// A Get or a write. It executes in the same way as a separate RPC and inside a Pipeline.
pub trait KvOperation: RequestInfo + From<Self::Request> + Send + Sync + 'static {
    /// The request message.
    type Request: prost::Message + Default;
    /// The response message.
    type Response: prost::Message + 'static;

    /// The keyspace and the read options, if this is a read.
    fn read_options(&self) -> Option<(&str, Option<&ReadOptions>)> {
        None
    }

    /// The command, if this is a write.
    fn command(&mut self) -> Option<&mut WriteCommand> {
        None
    }

    /// Executes the operation.
    fn execute(
        self,
        store: &Store,
        context: &RequestContext,
    ) -> impl Future<Output = Result<Self::Response, Failure>> + Send;
}

/// Checks that this node supports all required features.
///
/// # Errors
/// NOT_OFFERED with the first missing feature.
pub fn check_features(required: &[u32]) -> Result<(), Failure> {
    let Some((number, feature)) = Feature::first_lacking(required) else { return Ok(()) };
    let name = feature.map_or_else(String::new, |feature| format!(" ({})", feature.name()));
    let message = format!("the request requires feature {number}{name}, which this node lacks");
    Err(Failure {
        field: "required_features".to_owned(),
        ..Failure::of(Reason::NotOffered, message)
    })
}

/// Converts the OUT_OF_RANGE with which tonic rejects a message above its decoding limit.
#[must_use]
pub fn oversized(status: &Status) -> Failure {
    // Only the text has the size and the limit, which differs between services.
    let mut numbers = status.message().split(' ').filter_map(|word| word.parse::<u64>().ok());
    let bytes = numbers.next().map_or_else(|| "too".to_owned(), |bytes| format!("{bytes} bytes"));
    let limit = numbers.next().unwrap_or(u64::MAX).min(REQUEST_BYTES_MAX as u64);
    let message = format!("the request is {bytes} long; the limit is {limit} bytes");
    Failure { code: Code::OutOfRange as i32, limit, ..Failure::of(Reason::TooLarge, message) }
}

/// Converts the INTERNAL with which tonic rejects a message that it cannot decode.
#[must_use]
pub fn undecodable(status: &Status) -> Failure {
    let cause = status.message();
    // The decoder gives up on a deeply nested program before validation can name the limit.
    if cause.ends_with("recursion limit reached") && cause.contains("CommitRequest.program") {
        let message =
            format!("the transaction is nested too deeply; the limit is {TXN_DEPTH_MAX} levels");
        return over_limit(Reason::TooLarge, "program", message, TXN_DEPTH_MAX);
    }
    Failure::of(Reason::BadRequest, format!("the request cannot be read: {cause}"))
}
