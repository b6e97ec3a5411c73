//! The `Put` request.

use bytes::Bytes;
use quorate_proto::v1::{PutRequest, PutResponse};

use super::builder::{
    condition_methods, fence_methods, keep_ttl_method, lease_method, ttl_method, write_builder,
};
use crate::client::Client;

impl Client {
    /// Writes a key.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put<'_> {
        let request = PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        Put::new(self, request)
    }
}

write_builder! {
    /// A request to write a key, created by [`Client::put`].
    Put(PutRequest) -> PutResponse,
    early_if |put: &PutRequest| {
        put.condition.is_none() && !put.return_previous && put.lease_id == 0 && put.fence == 0
    }
}

impl Put<'_> {
    condition_methods!(condition);
    ttl_method!("By default, the write removes any deadline.");
    keep_ttl_method!();
    lease_method!();
    fence_methods!();
}
