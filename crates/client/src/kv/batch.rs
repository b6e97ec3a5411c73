//! The `Batch` request.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::{
    BatchOperation, BatchRequest, BatchResponse, CheckAction, Condition, DeleteAction,
    ExpireAction, Feature, GetAction, IncrementAction, PutAction,
};

use super::builder::{fence_methods, require, wire_ttl, write_builder};
use crate::client::Client;

impl Client {
    /// Applies several operations atomically. All keys must belong to the same shard.
    pub fn batch(&self) -> Batch<'_> {
        Batch::new(self, BatchRequest::default())
    }
}

write_builder! {
    /// A request to apply several operations atomically, created by [`Client::batch`]. Each key may
    /// appear only once.
    Batch(BatchRequest) -> BatchResponse
}

impl Batch<'_> {
    fence_methods!();

    /// Adds a put.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let value = value.into();
        self.act(key, Action::Put(PutAction { value }))
    }

    /// Adds a put of a key that is deleted after `ttl`.
    pub fn put_with_ttl(
        self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Self {
        self.operation(BatchOperation {
            key: key.into(),
            action: Some(Action::Put(PutAction { value: value.into() })),
            ttl: wire_ttl(ttl),
            ..BatchOperation::default()
        })
    }

    /// Adds a put of a key that is deleted when the lease ends.
    pub fn put_with_lease(self, key: impl Into<Bytes>, value: impl Into<Bytes>, id: u64) -> Self {
        self.operation(BatchOperation {
            key: key.into(),
            action: Some(Action::Put(PutAction { value: value.into() })),
            lease_id: id,
            ..BatchOperation::default()
        })
    }

    /// Adds a delete.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.act(key, Action::Delete(DeleteAction {}))
    }

    /// Adds an increment.
    pub fn increment(self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.act(key, Action::Increment(IncrementAction { delta }))
    }

    /// Adds an operation that sets or removes a deadline, like [`Client::expire`].
    pub fn expire(self, key: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> Self {
        self.operation(BatchOperation {
            key: key.into(),
            action: Some(Action::Expire(ExpireAction {})),
            ttl: ttl.into().and_then(wire_ttl),
            ..BatchOperation::default()
        })
    }

    /// Adds a condition on a key that is not written.
    pub fn check(self, key: impl Into<Bytes>, expect: Expect) -> Self {
        self.operation(BatchOperation {
            key: key.into(),
            condition: Some(Condition { expect: Some(expect) }),
            action: Some(Action::Check(CheckAction {})),
            ..BatchOperation::default()
        })
    }

    /// Adds a read, which returns the key's value from before the batch.
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.act(key, Action::Get(GetAction {}))
    }

    /// Adds an arbitrary operation, which may have a condition and a TTL or lease.
    pub fn operation(mut self, operation: BatchOperation) -> Self {
        if operation.ttl.is_some() {
            require(&mut self.request.required_features, Feature::Ttl);
        }
        if operation.needs_expire() {
            require(&mut self.request.required_features, Feature::Expire);
        }
        if operation.lease_id != 0 {
            require(&mut self.request.required_features, Feature::Lease);
        }
        self.request.operations.push(operation);
        self
    }

    fn act(self, key: impl Into<Bytes>, action: Action) -> Self {
        self.operation(BatchOperation {
            key: key.into(),
            action: Some(action),
            ..BatchOperation::default()
        })
    }
}
