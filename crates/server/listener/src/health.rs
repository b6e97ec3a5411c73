//! The gRPC health service, and the probe for load balancers on the HTTP and etcd listeners.
//!
//! The protocol requires `Watch` of an unknown service to answer SERVICE_UNKNOWN and stay open.
//! tonic ends it with NOT_FOUND.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use hyper::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::http::{self, HeaderValue, Method, StatusCode};
use quorate_auth::Caller;
use quorate_proto::health::REASON_HEADER;
use quorate_service::health::Health as NodeHealth;
use quorate_tls::TlsStatus;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::HealthService;

/// Clients limit the size of headers.
const REASON_BYTES_MAX: usize = 2 << 10;

/// Serves the checks of `node`, which must have started reporting.
pub(crate) fn server(node: NodeHealth) -> HealthServer<impl Health> {
    HealthServer::new(Service {
        statuses: HealthService::from_health_reporter(node.reporter()),
        node,
    })
}

/// Answers a request for `/servingz`. A balancer may have neither credentials nor the node's host
/// name, so anyone gets the status, and nobody the reason.
pub(crate) fn page(node: &NodeHealth, head: &Parts) -> Option<http::Response<Bytes>> {
    // HAProxy checks with OPTIONS by default.
    if head.uri.path() != "/servingz"
        || !matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS)
    {
        return None;
    }
    let (status, text) = match node.check_serving() {
        Ok(()) => (StatusCode::OK, "ok\n"),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "not serving; see `kvnode health --serving`\n"),
    };
    let mut response = http::Response::new(Bytes::from(text));
    *response.status_mut() = status;
    response.headers_mut().extend([
        (CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8")),
        (CONTENT_LENGTH, text.len().into()),
    ]);
    Some(response)
}

struct Service {
    statuses: HealthService,
    node: NodeHealth,
}

/// Anyone may probe, but a reason can name paths and the addresses of peers.
fn may_see_reason(caller: &Caller) -> bool {
    matches!(caller.tls_status, TlsStatus::NotRequired | TlsStatus::Verified(_))
        || caller.address.is_some_and(|it| it.to_canonical().is_loopback())
}

#[tonic::async_trait]
impl Health for Service {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let mut checks = self.node.checks().into_iter();
        let Some((_, result)) = checks.find(|(name, _)| *name == request.get_ref().service) else {
            return self.statuses.check(request).await;
        };
        let status =
            if result.is_ok() { ServingStatus::Serving } else { ServingStatus::NotServing };
        let mut response = Response::new(HealthCheckResponse { status: status.into() });
        if let Err(reason) = result
            && request.extensions().get::<Arc<Caller>>().is_some_and(|it| may_see_reason(it))
        {
            let shown = &reason.as_bytes()[..reason.floor_char_boundary(REASON_BYTES_MAX)];
            response.metadata_mut().insert_bin(REASON_HEADER, MetadataValue::from_bytes(shown));
        }
        Ok(response)
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        match self.statuses.watch(request).await {
            Err(status) if status.code() == Code::NotFound => {
                let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
                Ok(Response::new(stream::iter([Ok(unknown)]).chain(stream::pending()).boxed()))
            }
            known => Ok(known?.map(StreamExt::boxed)),
        }
    }
}
