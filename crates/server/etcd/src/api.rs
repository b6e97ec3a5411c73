//! The entry points of a listener.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_auth::AccessRule;
use quorate_proto::method::Method;
use quorate_proto::v1::Failure;
use quorate_router::context::RequestContext;
use quorate_service::direct::encode;
use quorate_service::middleware::{Middleware, RequestOrigin, ResponseSize};
use quorate_shard_leader::lease::LeaseService;
use tonic::{Response, Status};

use crate::access::Access;
use crate::cluster::{self, Members};
use crate::keyspace::{Call, Keyspace, Messages, Reply, StreamOrigin, decode};
use crate::metrics::EtcdMetrics;
use crate::shards::EtcdShards;
use crate::watch::{WatchStream, Watches};
use crate::{kv, lease};

/// The most renewals that one stream has in flight.
const RENEWALS_MAX: usize = 64;

/// Returns the method at a gRPC path, such as `/etcdserverpb.KV/Range`.
#[must_use]
pub fn method_at(path: &str) -> Option<Method> {
    let methods = Method::ALL.iter().rev().take_while(|method| method.service() == "Etcd");
    methods.copied().find(|method| AccessRule::of(*method).path == path)
}

/// Returns whether a method has streams of requests and responses.
#[must_use]
pub fn is_streaming(method: Method) -> bool {
    matches!(method, Method::EtcdWatch | Method::EtcdLeaseKeepAlive)
}

/// The etcd API of one keyspace. Requests are bare messages, and responses have gRPC's prefix.
#[derive(Clone)]
pub struct EtcdApi {
    keyspace: Arc<Keyspace>,
    watches: Arc<Watches>,
    members: Arc<Members>,
}

type Interruption = BoxFuture<'static, Status>;
type Pending<'a> = BoxFuture<'a, Result<Response<Reply<Bytes>>, Status>>;

impl EtcdApi {
    /// Creates the API. Its requests fail until the node is ready and the keyspace exists.
    #[must_use]
    pub fn new(
        keyspace: &str,
        middleware: Middleware,
        shards: EtcdShards,
        leases: LeaseService,
        metrics: EtcdMetrics,
    ) -> Self {
        let keyspace = Arc::new(Keyspace::new(keyspace, middleware, shards, leases));
        Self { keyspace, watches: Arc::new(Watches::new(metrics)), members: Arc::default() }
    }

    /// Serves a unary request.
    pub fn unary<'a>(
        &'a self,
        method: Method,
        origin: RequestOrigin<'a>,
        message: Bytes,
    ) -> Pending<'a> {
        match method {
            Method::EtcdRange => self.serve(origin, message, kv::range),
            Method::EtcdPut => self.serve(origin, message, kv::put),
            Method::EtcdDeleteRange => self.serve(origin, message, kv::delete_range),
            Method::EtcdTxn => self.serve(origin, message, kv::txn),
            Method::EtcdCompact => self.serve(origin, message, kv::compact),
            Method::EtcdLeaseGrant => self.serve(origin, message, lease::grant),
            Method::EtcdLeaseRevoke => self.serve(origin, message, lease::revoke),
            Method::EtcdLeaseTimeToLive => self.serve(origin, message, lease::time_to_live),
            Method::EtcdLeaseLeases => self.serve(origin, message, lease::list),
            Method::EtcdMemberList => {
                self.serve(origin, message, |call, request| self.members.list(call, request))
            }
            Method::EtcdAlarm => self.serve(origin, message, cluster::alarm),
            Method::EtcdStatus => self.serve(origin, message, cluster::status),
            Method::EtcdAuthStatus => self.serve(origin, message, cluster::auth_status),
            Method::EtcdAuthenticate => self.serve(origin, message, cluster::authenticate),
            _ => Box::pin(async { Err(Status::unimplemented("not a unary method of etcd")) }),
        }
    }

    fn serve<'a, R: Access, T, F>(
        &'a self,
        origin: RequestOrigin<'a>,
        message: Bytes,
        handler: impl FnOnce(Call<'a>, R) -> F + Send + 'a,
    ) -> Pending<'a>
    where
        T: ResponseSize + Into<Reply<R::Response>> + Send + 'a,
        F: Future<Output = Result<T, Failure>> + Send + 'a,
    {
        Box::pin(async move {
            let response = self.keyspace.serve(origin, decode(message)?, handler).await?;
            Ok(response.map(|response: T| match response.into() {
                Reply::Whole(message) => Reply::Whole(encode(&message)),
                Reply::InFrames { len, frames } => Reply::InFrames { len, frames },
            }))
        })
    }

    /// Serves a stream. The responses end at their first error. A large one has several frames.
    #[must_use]
    pub fn stream(&self, method: Method, origin: StreamOrigin, requests: Messages) -> Messages {
        let (keyspace, origin) = (self.keyspace.clone(), Arc::new(origin));
        let interrupted = {
            let (keyspace, origin) = (keyspace.clone(), origin.clone());
            Box::pin(async move { origin.interrupted(&keyspace.middleware).await })
        };
        let responses = match method {
            Method::EtcdWatch => {
                WatchStream::new(keyspace, self.watches.clone(), origin, requests).responses()
            }
            _ => renewals(keyspace, origin, requests),
        };
        let next = |(mut responses, mut interrupted): (Messages, Interruption)| async {
            let response = tokio::select! {
                biased;
                status = &mut interrupted => return Err(status),
                response = responses.try_next() => response?,
            };
            Ok(response.map(|response| (response, (responses, interrupted))))
        };
        stream::try_unfold((responses, interrupted as _), next).boxed()
    }

    /// Checks that the node is ready, and can read the keyspace at the given level.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub async fn check_health(&self, serializable: bool) -> Result<(), Failure> {
        let node_ctx = self.keyspace.shards.node_ctx()?;
        node_ctx.check_serving()?;
        let call = self.keyspace.begin(node_ctx, RequestContext::internal()).await?;
        call.state(serializable).await.map(drop)
    }
}

fn renewals(keyspace: Arc<Keyspace>, origin: Arc<StreamOrigin>, requests: Messages) -> Messages {
    let renew = move |message: Bytes| {
        let (keyspace, origin) = (keyspace.clone(), origin.clone());
        async move {
            let renewed = keyspace.serve(origin.of_message(), decode(message)?, lease::keep_alive);
            Ok(encode(renewed.await?.get_ref()))
        }
    };
    requests.map_ok(renew).try_buffered(RENEWALS_MAX).boxed()
}
