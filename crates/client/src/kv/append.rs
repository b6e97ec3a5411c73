//! The `Append` request.

use bytes::Bytes;
use quorate_proto::v1::{AppendRequest, AppendResponse};

use super::builder::{ttl_method, write_builder};
use crate::client::Client;

impl Client {
    /// Stores a value under a new key in a round-robin keyspace, and returns the key. In a session,
    /// every retry returns the same key and stores nothing more.
    pub fn append(&self, value: impl Into<Bytes>) -> Append<'_> {
        Append::new(self, AppendRequest { value: value.into(), ..Default::default() })
    }
}

write_builder! {
    /// A request to store a value under a new key, created by [`Client::append`].
    Append(AppendRequest) -> AppendResponse
}

impl Append<'_> {
    ttl_method!("By default, it never expires.");
}
