//! The `Cut` request.

use std::time::{Duration, Instant};

use quorate_proto::v1::{CutRequest, CutResponse};

use super::builder::{ResponseFuture, common_methods, read_options};
use crate::client::Client;
use crate::error::Result;
use crate::inner::ClientInner;
use crate::router::Route;

impl Client {
    /// Takes a cut: a time at which all shards can be [read](crate::Scan::at), and
    /// [after](crate::Watch::after) which they can be watched.
    ///
    /// It includes every write that a quorum has acknowledged, and never splits a transaction.
    pub fn cut(&self) -> Cut<'_> {
        let cut = Cut { client: &self.inner, request: CutRequest::default(), timeout: None };
        cut.keyspace(self.keyspace_name())
    }
}

/// A request for a cut, created by [`Client::cut`].
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Cut<'a> {
    client: &'a ClientInner,
    request: CutRequest,
    timeout: Option<Duration>,
}

impl Cut<'_> {
    common_methods!();

    /// Makes the cut the state at one real instant, even for writes that no session token orders.
    /// This delays the keyspace's writers for two commits.
    pub fn strict(mut self) -> Self {
        self.request.strict = true;
        self
    }
}

impl<'a> IntoFuture for Cut<'a> {
    type Output = Result<CutResponse>;
    type IntoFuture = ResponseFuture<'a, CutResponse>;

    fn into_future(self) -> Self::IntoFuture {
        let options = read_options(Route::Replica, self.client.deadline(self.timeout));
        Box::pin(self.client.execute(self.request, options))
    }
}

/// Takes the cut for a read that may need several requests.
pub(super) fn fresh_cut<'a>(
    client: &'a ClientInner,
    keyspace: &str,
    deadline: Instant,
) -> ResponseFuture<'a, CutResponse> {
    let request = CutRequest { keyspace: keyspace.to_owned(), ..CutRequest::default() };
    Box::pin(client.execute(request, read_options(Route::Replica, deadline)))
}
