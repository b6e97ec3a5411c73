//! The `Expire` request.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{ExpireRequest, ExpireResponse, Feature};

use super::builder::{condition_methods, fence_methods, wire_ttl, write_builder};
use crate::client::Client;

impl Client {
    /// Deletes a key after `ttl`, from 1 s to 10 years, in place of any deadline or lease. `None`
    /// removes its deadline, but not a lease. The response's `found` is false for an absent key.
    pub fn expire(&self, key: impl Into<Bytes>, ttl: impl Into<Option<Duration>>) -> Expire<'_> {
        let request = ExpireRequest {
            key: key.into(),
            ttl: ttl.into().and_then(wire_ttl),
            required_features: vec![Feature::Expire as u32],
            ..Default::default()
        };
        Expire::new(self, request)
    }
}

write_builder! {
    /// A request to set or remove the deadline of a key, created by [`Client::expire`]. A change
    /// gives the key a new revision.
    Expire(ExpireRequest) -> ExpireResponse
}

impl Expire<'_> {
    condition_methods!(condition);
    fence_methods!();

    /// Changes nothing if the key has a deadline or a lease.
    pub fn keep_ttl(mut self) -> Self {
        self.request.keep_ttl = true;
        self
    }
}
