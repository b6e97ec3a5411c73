//! The `Get` request.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{GetRequest, GetResponse, ReadLevel, SessionToken};

use super::builder::{ReadConsistency, ResponseFuture, common_methods, read_methods, read_options};
use crate::client::Client;
use crate::error::Result;
use crate::inner::ClientInner;

impl Client {
    /// Reads a key.
    pub fn get(&self, key: impl Into<Bytes>) -> Get<'_> {
        Get::new(&self.inner, key.into()).keyspace(self.keyspace_name())
    }
}

/// A request to read a key, created by [`Client::get`].
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Get<'a> {
    client: &'a ClientInner,
    request: GetRequest,
    consistency: ReadConsistency,
    timeout: Option<Duration>,
}

impl<'a> Get<'a> {
    pub(crate) fn new(client: &'a ClientInner, key: Bytes) -> Self {
        Get {
            client,
            request: GetRequest { key, ..GetRequest::default() },
            consistency: ReadConsistency::new(client),
            timeout: None,
        }
    }

    /// Replaces the consistency options and the keyspace.
    pub(crate) fn with(mut self, consistency: ReadConsistency, keyspace: String) -> Self {
        self.consistency = consistency;
        self.request.keyspace = keyspace;
        self
    }

    common_methods!();
    read_methods!();
}

impl<'a> IntoFuture for Get<'a> {
    type Output = Result<GetResponse>;
    type IntoFuture = ResponseFuture<'a, GetResponse>;

    fn into_future(mut self) -> Self::IntoFuture {
        let inner = self.client;
        let options = read_options(self.consistency.route(), self.client.deadline(self.timeout));
        self.request.read =
            self.consistency.into_proto(inner, &self.request.keyspace, Some(&self.request.key));
        Box::pin(inner.execute(self.request, options))
    }
}
