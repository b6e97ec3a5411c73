//! The `Get` request.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{GetRequest, GetResponse, ReadLevel, SessionToken};

use super::builder::{Freshness, ResponseFuture, every_call, every_read, read_options};
use crate::client::Client;
use crate::inner::Inner;

impl Client {
    /// Reads a key.
    pub fn get(&self, key: impl Into<Bytes>) -> Get<'_> {
        Get::new(&self.inner, key.into())
    }
}

/// A request to read a key, created by [`Client::get`].
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Get<'a> {
    client: &'a Inner,
    request: GetRequest,
    freshness: Freshness,
    timeout: Option<Duration>,
}

impl<'a> Get<'a> {
    pub(crate) fn new(client: &'a Inner, key: Bytes) -> Self {
        Get {
            client,
            request: GetRequest {
                key,
                keyspace: client.config.keyspace.clone(),
                ..GetRequest::default()
            },
            freshness: Freshness::new(client),
            timeout: None,
        }
    }

    /// Replaces the consistency options and the keyspace.
    pub(crate) fn with(mut self, freshness: Freshness, keyspace: String) -> Self {
        self.freshness = freshness;
        self.request.keyspace = keyspace;
        self
    }

    every_call!();
    every_read!();
}

impl<'a> IntoFuture for Get<'a> {
    type Output = Result<GetResponse>;
    type IntoFuture = ResponseFuture<'a, GetResponse>;

    fn into_future(mut self) -> Self::IntoFuture {
        let inner = self.client;
        let options = read_options(self.freshness.route(), self.client.deadline(self.timeout));
        self.request.read = self.freshness.wire(inner, Some(&self.request.key));
        Box::pin(inner.execute(self.request, options))
    }
}
