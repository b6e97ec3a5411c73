//! The `CompareAndSet` request.

use bytes::Bytes;
use quorate_proto::v1::{CompareAndSetRequest, CompareAndSetResponse};

use super::builder::{
    condition_methods, fence_methods, keep_ttl_method, lease_method, ttl_method, write_builder,
};
use crate::client::Client;

impl Client {
    /// Writes a key if a condition holds. Set the condition with `if_absent`, `if_revision` or
    /// `if_value`.
    pub fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> CompareAndSet<'_> {
        let request =
            CompareAndSetRequest { key: key.into(), value: value.into(), ..Default::default() };
        CompareAndSet::new(self, request)
    }
}

write_builder! {
    /// A request to write a key conditionally, created by [`Client::compare_and_set`].
    CompareAndSet(CompareAndSetRequest) -> CompareAndSetResponse
}

impl CompareAndSet<'_> {
    condition_methods!(expect);
    ttl_method!("By default, the write removes any deadline.");
    keep_ttl_method!();
    lease_method!();
    fence_methods!();
}
