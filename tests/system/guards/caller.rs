//! Sends any method's request, and reduces the response to the reason of its refusal.

use std::time::Duration;

use bytes::Bytes;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use prost::Message;
use quorate_auth::AccessRule;
use quorate_proto::etcdserverpb::WatchResponse;
use quorate_proto::method::Method;
use quorate_proto::v1::pipeline_answer::Result as Answer;
use quorate_proto::v1::{Failure, MultiGetResponse, PipelineRequest, PipelineResponse, Reason};
use quorate_tests::Cluster;
use quorate_tests::raw::RawCodec;
use tonic::Status;
use tonic::body::Body;
use tonic::client::Grpc;

use super::probes::{ETCD, Probe};
use crate::security::bearing;

#[derive(Clone)]
pub struct Caller {
    /// Unlike a channel, it leaves the enforcement of deadlines to the node.
    http: Client<HttpConnector, Body>,
    native: String,
    etcd: String,
    pub token: Option<String>,
    /// A deadline shorter than the longest that a node allows.
    pub timeout: Option<Duration>,
    /// Whether to read a watch until it fails, instead of only its first response.
    pub follows: bool,
}

impl Caller {
    pub fn new(cluster: &Cluster, node: u64) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http = Client::builder(TokioExecutor::new()).http2_only(true).build(connector);
        let (native, etcd) = (cluster.endpoint(node), cluster.etcd_endpoint(ETCD, node));
        Self { http, native, etcd, token: None, timeout: None, follows: false }
    }

    /// Returns the refusal, or `None` if the request is served.
    pub async fn send(&self, probe: &Probe) -> Option<Failure> {
        self.call(probe).await.unwrap_or_else(|status| {
            let native = Failure::from_details(status.details());
            native.map(|it| it.0).or_else(|| of_etcd(status.message()))
        })
    }

    async fn call(&self, probe: &Probe) -> Result<Option<Failure>, Status> {
        let (method, mut message) = (probe.method, Bytes::from(probe.message.clone()));
        if let (Method::Pipeline, Some(timeout)) = (method, self.timeout) {
            let mut frame = PipelineRequest::decode(message).unwrap();
            frame.operations[0].timeout = timeout.try_into().ok();
            message = frame.encode_to_vec().into();
        }
        let mut request = bearing(self.token.as_deref(), message);
        request.set_timeout(self.timeout.unwrap_or(Duration::from_secs(30)));
        let address = if method.service() == "Etcd" { &self.etcd } else { &self.native };
        let origin = format!("http://{address}").parse().unwrap();
        let mut grpc = Grpc::with_origin(self.http.clone(), origin);
        grpc.ready().await.unwrap();
        let path = AccessRule::of(method).path.parse().unwrap();
        let mut responses = grpc.server_streaming(request, path, RawCodec).await?.into_inner();
        if method == Method::EtcdObserve && !self.follows {
            // It has no response until someone leads.
            return Ok(None);
        }
        while let Some(response) = responses.message().await? {
            let refusal = refusal_in(method, response);
            if refusal.is_some() || is_watch(method) && !self.follows {
                return Ok(refusal);
            }
        }
        Ok(None)
    }
}

pub fn is_watch(method: Method) -> bool {
    matches!(method, Method::Watch | Method::EtcdWatch | Method::EtcdObserve)
}

/// Some methods report a failure inside a response.
fn refusal_in(method: Method, response: Bytes) -> Option<Failure> {
    match method {
        Method::MultiGet => MultiGetResponse::decode(response).unwrap().results.pop()?.failure,
        Method::Pipeline => {
            match PipelineResponse::decode(response).unwrap().answers.pop()?.result? {
                Answer::Failure(failure) => Some(failure),
                _ => None,
            }
        }
        Method::EtcdWatch => {
            let response = WatchResponse::decode(response).unwrap();
            of_etcd(&response.cancel_reason).filter(|_| response.canceled)
        }
        _ => None,
    }
}

/// The etcd API has only texts.
fn of_etcd(text: &str) -> Option<Failure> {
    let known = [
        // These are results of a request that was executed.
        ("lease not found", None),
        ("has been compacted", None),
        ("election: no", None),
        ("space exceeded", Some(Reason::Quota)),
        ("too many requests", Some(Reason::Overloaded)),
        ("permission denied", Some(Reason::PermissionDenied)),
        ("read-only", Some(Reason::WrongMode)),
        ("standby", Some(Reason::WrongMode)),
        ("restore", Some(Reason::WrongMode)),
        ("large", Some(Reason::TooLarge)),
        ("limit is", Some(Reason::TooLarge)),
    ];
    let found = known.into_iter().find(|(words, _)| text.contains(words));
    Some(Failure::of(found.map_or(Some(Reason::Internal), |it| it.1)?, text))
}
