//! The errors of the etcd API. Clients match them by their texts, which must therefore be etcd's.

use tonic::Code;

use crate::limits::{KEY_BYTES_MAX, TXN_DEPTH_MAX, TXN_ROWS_MAX, TXN_VISITED_BYTES_MAX};
use crate::v1::{Failure, Reason};

/// Why a request was refused without effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdError {
    /// A key is empty.
    EmptyKey,
    /// A put keeps the value or lease of an absent key, or an operation is empty.
    KeyNotFound,
    /// A put both keeps and sets the value.
    ValueProvided,
    /// A put both keeps and sets the lease.
    LeaseProvided,
    /// A transaction has too many compares and operations.
    TooManyOps,
    /// A transaction could change a key twice.
    DuplicateKey,
    /// A sort order or target is unknown.
    InvalidSortOption,
    /// A request exceeds [`REQUEST_BYTES_MAX`](super::REQUEST_BYTES_MAX).
    RequestTooLarge,
    /// A revision is no longer readable.
    Compacted,
    /// A revision does not exist yet.
    FutureRevision,
    /// A lease has ended, or never existed.
    LeaseNotFound,
    /// The id of a new lease is in use.
    LeaseExists,
    /// The time to live of a new lease is too long.
    LeaseTtlTooLarge,
    /// A lease belongs to another user.
    PermissionDenied,
    /// A login was attempted while authentication is off.
    AuthNotEnabled,
    /// A user or password is wrong.
    AuthFailed,
    /// A stored key would be too long. etcd has no such limit, nor the following ones.
    KeyTooLong,
    /// A transaction is nested too deeply.
    TooDeep,
    /// A write visits more rows than one log entry may. Only its failure has a `limit`, by which
    /// another node recognizes it.
    TooManyRows,
    /// The node has no memory for the response.
    ResponseTooLarge,
}

impl EtcdError {
    /// The `field` of a failure whose code and text must reach the client unchanged.
    pub const FIELD: &str = "etcd";

    /// Returns the failure, with etcd's code and text.
    #[must_use]
    pub fn failure(self) -> Failure {
        use {Code::*, Reason::BadRequest};
        let own;
        let (reason, code, text) = match self {
            Self::EmptyKey => (Reason::BadKey, InvalidArgument, "key is not provided"),
            Self::KeyNotFound => (BadRequest, InvalidArgument, "key not found"),
            Self::ValueProvided => (BadRequest, InvalidArgument, "value is provided"),
            Self::LeaseProvided => (BadRequest, InvalidArgument, "lease is provided"),
            Self::TooManyOps => {
                (Reason::TooLarge, InvalidArgument, "too many operations in txn request")
            }
            Self::DuplicateKey => {
                (BadRequest, InvalidArgument, "duplicate key given in txn request")
            }
            Self::InvalidSortOption => (BadRequest, InvalidArgument, "invalid sort option"),
            Self::RequestTooLarge => (Reason::TooLarge, InvalidArgument, "request is too large"),
            Self::Compacted => {
                (Reason::Compacted, OutOfRange, "mvcc: required revision has been compacted")
            }
            Self::FutureRevision => {
                (BadRequest, OutOfRange, "mvcc: required revision is a future revision")
            }
            Self::LeaseNotFound => (Reason::NoLease, NotFound, "requested lease not found"),
            Self::LeaseExists => (BadRequest, FailedPrecondition, "lease already exists"),
            Self::LeaseTtlTooLarge => (Reason::TooLarge, OutOfRange, "too large lease TTL"),
            Self::PermissionDenied => {
                (Reason::PermissionDenied, PermissionDenied, "permission denied")
            }
            Self::AuthNotEnabled => {
                (BadRequest, FailedPrecondition, "authentication is not enabled")
            }
            Self::AuthFailed => (
                Reason::Unauthenticated,
                InvalidArgument,
                "authentication failed, invalid user ID or password",
            ),
            Self::KeyTooLong => {
                own = format!("key is too long; the limit is {KEY_BYTES_MAX} bytes");
                (Reason::BadKey, InvalidArgument, own.as_str())
            }
            Self::TooDeep => {
                own = format!("txn request is nested too deeply; the limit is {TXN_DEPTH_MAX}");
                (Reason::TooLarge, InvalidArgument, own.as_str())
            }
            Self::TooManyRows => {
                own = format!(
                    "a request that writes may read or delete at most {TXN_ROWS_MAX} keys and \
                     {TXN_VISITED_BYTES_MAX} bytes; divide its ranges, or, for a DeleteRange \
                     without prev_kv that need not be atomic, run `kvctl keyspace alter NAME \
                     --delete-in-parts`"
                );
                (Reason::TooLarge, InvalidArgument, own.as_str())
            }
            Self::ResponseTooLarge => (
                Reason::Overloaded,
                ResourceExhausted,
                "the response does not fit in this node's buffers, which are a share of --memory; \
                 set a lower limit on the range, or retry later",
            ),
        };
        Failure {
            code: code as i32,
            field: Self::FIELD.into(),
            limit: if self == Self::TooManyRows { TXN_ROWS_MAX as u64 } else { 0 },
            config_key: if self == Self::ResponseTooLarge { "memory" } else { "" }.into(),
            ..Failure::of(reason, format!("etcdserver: {text}"))
        }
    }
}

impl From<EtcdError> for Failure {
    fn from(error: EtcdError) -> Self {
        error.failure()
    }
}
