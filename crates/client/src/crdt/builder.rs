//! Options and macros shared by the request builders.

use quorate_proto::v1::{Copies, CopiesRule};

/// How many replicas take part in a request. A number converts to [`Replicas::Count`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replicas {
    /// A fixed number, at most the number of the shard's writers.
    Count(u32),
    /// More than half of the writers.
    Majority,
    /// Every writer.
    All,
    /// Only for updates: committed in the shard's Raft log.
    Settled,
}

impl From<u32> for Replicas {
    fn from(count: u32) -> Replicas {
        Replicas::Count(count)
    }
}

impl From<Replicas> for Copies {
    fn from(replicas: Replicas) -> Copies {
        let (count, rule) = match replicas {
            Replicas::Count(count) => (count, CopiesRule::Unspecified),
            Replicas::Majority => (0, CopiesRule::Majority),
            Replicas::All => (0, CopiesRule::All),
            Replicas::Settled => (0, CopiesRule::Settled),
        };
        Copies { count, rule: rule.into() }
    }
}

/// Defines a builder. Without a response type, it implements `IntoFuture` itself.
macro_rules! builder {
    ($(#[$doc:meta])* $name:ident($request:ty) $(-> $response:ty)?) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        #[must_use = "a request is not sent until it is awaited"]
        pub struct $name {
            handle: Crdt,
            request: $request,
            timeout: Option<std::time::Duration>,
        }

        impl $name {
            fn new(handle: &Crdt, mut request: $request) -> Self {
                request.keyspace = handle.client.keyspace_name().to_owned();
                Self { handle: handle.clone(), request, timeout: None }
            }

            /// Sets the timeout for this call, or for each page, including retries.
            pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
                self.timeout = Some(timeout);
                self
            }
        }

        $(impl IntoFuture for $name {
            type Output = $crate::Result<$response>;
            type IntoFuture = $crate::ResponseFuture<'static, $response>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(async move { self.handle.send(self.request, self.timeout).await })
            }
        })?
    };
}

macro_rules! explain_method {
    ($operation:ident) => {
        /// Tells which nodes the request needs, and why, instead of executing it.
        ///
        /// # Errors
        /// [`Error::Invalid`](crate::Error::Invalid) if it does not fit the keyspace's type.
        pub async fn explain(self) -> $crate::Result<$crate::api::ExplainResponse> {
            let request = $crate::api::ExplainRequest {
                keyspace: self.request.keyspace.clone(),
                operation: Some($crate::api::explain_request::Operation::$operation(self.request)),
                ..Default::default()
            };
            self.handle.send(request, self.timeout).await
        }
    };
}

macro_rules! seen_method {
    () => {
        /// Requires the replica to have the updates in `seen`, a field of an earlier response.
        pub fn seen(mut self, seen: impl Into<bytes::Bytes>) -> Self {
            self.request.seen.push(seen.into());
            self
        }
    };
}

macro_rules! read_methods {
    () => {
        /// Includes the updates of this many writers. The default is one.
        pub fn reads(mut self, writers: impl Into<Replicas>) -> Self {
            self.request.reads = Some(writers.into().into());
            self
        }

        /// Includes every acknowledged update. This needs every writer, unless the key is sealed.
        pub fn exact(mut self) -> Self {
            self.request.exact = true;
            self
        }

        /// Sets the size of a page, up to 10,000. The default is 1,000.
        pub fn limit(mut self, limit: u32) -> Self {
            self.request.limit = limit;
            self
        }
    };
}

pub(super) use {builder, explain_method, read_methods, seen_method};
