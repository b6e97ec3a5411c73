//! A client that uses one node, has a short deadline, and never retries.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message;
use quorate_auth::AccessRule;
use quorate_proto::method::Method;
use quorate_proto::v1::auth_client::AuthClient;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::{ChangeAuthRequest, LoginRequest, LoginResponse};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::Port;
use quorate_tests::{Cluster, http, until_async};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

pub const USER: &str = "ada";
pub const PASSWORD: &str = "correct horse";
const DEADLINE: Duration = Duration::from_secs(2);

/// A request that fails is an error. A wrong response is a panic.
pub type Served<T = ()> = Result<T, String>;

/// Returns a name that no earlier request has used, since one that failed may still be applied.
pub fn unique() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("k{:08}", NEXT.fetch_add(1, Ordering::Relaxed))
}

pub fn value() -> String {
    "v".repeat(1_024)
}

pub struct Caller {
    node: u64,
    native: Channel,
    etcd: Channel,
    http: Port,
    token: Option<String>,
}

impl Caller {
    pub fn new(cluster: &Cluster, node: u64, http: Port) -> Self {
        let (native, etcd) = (cluster.channel(node), crate::etcd::connect(cluster, node));
        Self { node, native, etcd, http, token: None }
    }

    pub async fn log_in(&mut self) -> Served {
        self.token = Some(self.new_token().await?);
        Ok(())
    }

    async fn new_token(&self) -> Served<String> {
        let (user, password) = (USER.into(), PASSWORD.into());
        let login = LoginRequest { user, password, ..Default::default() };
        Ok(self.call::<LoginResponse>(Method::Login, login).await?.token)
    }

    pub async fn enable_auth(&mut self) {
        let token = until_async("a login", TIMEOUT, || async { self.new_token().await.ok() }).await;
        self.token = Some(token);
        until_async("authentication is enabled", TIMEOUT, || async {
            let change = Some(Change::Enable(true));
            let request = self.request(ChangeAuthRequest { change, ..Default::default() });
            AuthClient::new(self.native.clone()).change_auth(request).await.ok()
        })
        .await;
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let bearer = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", bearer);
        }
        request
    }

    pub fn failed(&self, method: impl Debug, cause: &str) -> String {
        format!("n{}: {method:?}: {cause}", self.node)
    }

    /// Sends a request of either gRPC API, and returns its responses.
    pub fn open<T: Message + Default + 'static>(
        &self,
        method: Method,
        message: impl Message + 'static,
    ) -> BoxFuture<'_, Served<Streaming<T>>> {
        let channel = if method.service() == "Etcd" { &self.etcd } else { &self.native };
        let (mut grpc, mut request) = (Grpc::new(channel.clone()), self.request(message));
        request.set_timeout(DEADLINE);
        Box::pin(async move {
            grpc.ready().await.map_err(|error| self.failed(method, &error.to_string()))?;
            let path = AccessRule::of(method).path.parse().unwrap();
            let sent = grpc.server_streaming(request, path, ProstCodec::default()).await;
            Ok(sent.map_err(|status| self.failed(method, status.message()))?.into_inner())
        })
    }

    /// Returns the first response that `is_wanted`.
    pub async fn next<T>(
        &self,
        method: Method,
        responses: &mut Streaming<T>,
        is_wanted: fn(&T) -> bool,
    ) -> Served<T> {
        let wanted = async {
            loop {
                match responses.message().await {
                    Ok(Some(response)) if is_wanted(&response) => return Ok(response),
                    Ok(Some(_)) => {}
                    Ok(None) => return Err(self.failed(method, "the stream has ended")),
                    Err(status) => return Err(self.failed(method, status.message())),
                }
            }
        };
        timeout(DEADLINE, wanted).await.map_err(|_| self.failed(method, "no response in time"))?
    }

    pub async fn call<T: Message + Default + 'static>(
        &self,
        method: Method,
        message: impl Message + 'static,
    ) -> Served<T> {
        self.next(method, &mut self.open(method, message).await?, |_| true).await
    }

    /// Sends an HTTP request, given its method and path, and returns the body of the response.
    pub async fn http(&self, line: &str, body: String) -> Served<String> {
        let (address, token) = (self.http.address(), self.token.as_deref().unwrap_or_default());
        let headers = format!("Host: {address}\r\nAuthorization: Bearer {token}\r\n");
        let timed = format!("{line}?timeout={}s", DEADLINE.as_secs());
        let send = move || http::finish(http::send(&address, &timed, &headers, &body, DEADLINE)?);
        match spawn_blocking(send).await.unwrap() {
            Ok((200..300, body)) => Ok(body),
            other => Err(self.failed(line, &format!("{other:?}"))),
        }
    }
}
