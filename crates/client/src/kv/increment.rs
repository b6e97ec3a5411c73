//! The `Increment` request.

use bytes::Bytes;
use quorate_proto::v1::{IncrementRequest, IncrementResponse};

use super::builder::{
    condition_methods, fence_methods, keep_ttl_method, lease_method, ttl_method, write_builder,
};
use crate::client::Client;

impl Client {
    /// Adds `delta` to the decimal integer stored at `key`. An absent key counts as 0.
    pub fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Increment<'_> {
        let request = IncrementRequest { key: key.into(), delta, ..Default::default() };
        Increment::new(self, request)
    }
}

write_builder! {
    /// A request to add to an integer, created by [`Client::increment`].
    Increment(IncrementRequest) -> IncrementResponse
}

impl Increment<'_> {
    condition_methods!(condition);
    ttl_method!("By default, the key keeps its deadline.");
    keep_ttl_method!();
    lease_method!();
    fence_methods!();
}
