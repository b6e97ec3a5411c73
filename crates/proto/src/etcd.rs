//! The rules of etcd's API that nodes and the state machine share. Not a stable interface.

mod check;
mod error;
mod keys;
mod revisions;

use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{RequestOp, TxnRequest};

pub use error::EtcdError;
pub use revisions::{EXACT_REVISIONS, revision_at_time, revision_by_clock, revisions_in};

/// The encoded `FileDescriptorSet` of the etcd API.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.bin"));

/// The maximum size of a request that writes, which is etcd's default.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;

impl From<Request> for RequestOp {
    fn from(request: Request) -> Self {
        Self { request: Some(request) }
    }
}

impl From<Request> for TxnRequest {
    /// Creates a transaction with one operation and no compares.
    fn from(request: Request) -> Self {
        Self { success: vec![request.into()], ..Self::default() }
    }
}

impl TxnRequest {
    /// Returns the operations of both branches, without those of nested transactions.
    pub fn operations(&self) -> impl Iterator<Item = &Request> {
        self.success.iter().chain(&self.failure).filter_map(|it| it.request.as_ref())
    }

    /// Returns whether no branch has a put or a delete.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.any(|it| matches!(it, Request::RequestPut(_) | Request::RequestDeleteRange(_)))
    }

    /// Returns whether any branch has a put.
    #[must_use]
    pub fn stores_values(&self) -> bool {
        self.any(|it| matches!(it, Request::RequestPut(_)))
    }

    /// Returns whether the response can have values: those of a range, or previous ones.
    #[must_use]
    pub fn returns_values(&self) -> bool {
        self.any(|it| match it {
            Request::RequestRange(_) => true,
            Request::RequestPut(put) => put.prev_kv,
            Request::RequestDeleteRange(delete) => delete.prev_kv,
            Request::RequestTxn(_) => false,
        })
    }

    /// Returns the earliest revision at which a range reads, unless all read the current state.
    #[must_use]
    pub fn earliest_revision(&self) -> Option<u64> {
        let revision = |request: &Request| match request {
            Request::RequestRange(range) => u64::try_from(range.revision).ok().filter(|it| *it > 0),
            Request::RequestTxn(nested) => nested.earliest_revision(),
            Request::RequestPut(_) | Request::RequestDeleteRange(_) => None,
        };
        self.operations().filter_map(revision).min()
    }

    fn any(&self, matches: fn(&Request) -> bool) -> bool {
        self.operations().any(|request| match request {
            Request::RequestTxn(nested) => nested.any(matches),
            other => matches(other),
        })
    }
}
