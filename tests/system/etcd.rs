//! The etcd API: its own behaviour, a comparison with etcd, and unmodified etcd clients.

mod access;
pub(crate) mod api;
mod clients;
mod connections;
mod differential;
mod elections;
mod etcdctl;
pub(crate) mod gateway;
mod kubernetes;
mod large;
mod leases;
mod mirror;
mod monitoring;
mod patroni;
mod retries;
mod revisions;
mod scale;
mod slow_readers;
mod snapshots;
mod users;
mod watches;
mod workloads;

use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use futures::channel::mpsc::{Sender, channel};
use prost::Message;
use quorate_auth::AccessRule;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    PutRequest, RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate_proto::method::Method;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::{Port, lease};
use quorate_tests::raw::within;
use quorate_tests::{Cluster, ClusterOptions, WatchedProcess, until_async};
use tempfile::TempDir;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::cluster::membership::kvctl;

pub const KEYSPACE: &str = "k8s";

fn prepare(nodes: u64, arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(nodes, 1, arguments));
    cluster.serve_etcd(KEYSPACE);
    cluster
}

pub async fn start(nodes: u64) -> Cluster {
    start_prepared(prepare(nodes, &[])).await
}

async fn start_prepared(mut cluster: Cluster) -> Cluster {
    cluster.start_all().await;
    kvctl(&cluster, &format!("keyspace create {KEYSPACE} --etcd"), 0);
    for id in cluster.ids() {
        wait_serving(&connect(&cluster, id)).await;
    }
    cluster
}

pub async fn wait_serving(node: &Channel) {
    until_async("the etcd API is served", TIMEOUT, || async {
        KvClient::new(node.clone()).range(get("any")).await.ok()
    })
    .await;
}

pub fn connect(cluster: &Cluster, id: u64) -> Channel {
    Cluster::channel_to(&cluster.etcd_endpoint(KEYSPACE, id), cluster.admin().as_ref())
}

/// The leader of the keyspace's shard.
async fn leader(cluster: &Cluster) -> u64 {
    let map = cluster.newest_map().await.expect("the map");
    let keyspace = map.keyspace_named(KEYSPACE).expect("the keyspace");
    cluster.leader(map.shards_in(keyspace.id)[0].id).await
}

fn bytes(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

pub fn get(key: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), ..Default::default() }
}

pub fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("a header").revision
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, words: &str) {
    let status = result.expect_err(words);
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

/// Calls a method that has no generated client, and returns its responses.
async fn responses<R: Message + 'static, T: Message + Default + 'static>(
    node: &Channel,
    method: Method,
    request: tonic::Request<R>,
) -> Result<Streaming<T>, Status> {
    let (mut grpc, path) = (Grpc::new(node.clone()), AccessRule::of(method).path);
    grpc.ready().await.expect("a connection");
    let sent = grpc.server_streaming(request, path.parse().expect("a path"), ProstCodec::default());
    Ok(sent.await?.into_inner())
}

async fn call<T: Message + Default + 'static>(
    node: &Channel,
    method: Method,
    request: impl Message + 'static,
) -> Result<T, Status> {
    let mut all = responses(node, method, within(TIMEOUT, request)).await?;
    Ok(all.message().await?.expect("a response"))
}

/// A stream of the Watch service.
pub struct Watch {
    requests: Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Opens a stream with one watcher, and returns the response to its creation.
    pub async fn open(node: &Channel, first: WatchCreateRequest) -> (Watch, WatchResponse) {
        let (mut requests, receiver) = channel(8);
        let request_union = Some(RequestUnion::CreateRequest(first));
        requests.try_send(WatchRequest { request_union }).expect("room for a request");
        let mut client = WatchClient::new(node.clone()).max_decoding_message_size(64 << 20);
        let responses = client.watch(receiver).await.expect("a stream").into_inner();
        let mut watch = Watch { requests, responses };
        let created = watch.next().await;
        (watch, created)
    }

    fn send(&mut self, request: RequestUnion) {
        let request = WatchRequest { request_union: Some(request) };
        self.requests.try_send(request).expect("room for a request");
    }

    async fn try_next(&mut self) -> Result<Option<WatchResponse>, Status> {
        tokio::time::timeout(TIMEOUT, self.responses.message()).await.expect("a response in time")
    }

    pub async fn next(&mut self) -> WatchResponse {
        self.try_next().await.expect("no error").expect("a response")
    }
}

/// A real etcd with one member.
struct RealEtcd {
    _process: WatchedProcess,
    ports: Vec<Port>,
    _data: TempDir,
}

impl RealEtcd {
    async fn start() -> RealEtcd {
        Self::start_from(None).await
    }

    async fn start_from(snapshot: Option<&Path>) -> RealEtcd {
        let (ports, data) = (lease(2), tempfile::tempdir().expect("a directory"));
        let [client, peer] = [0, 1].map(|at| format!("http://{}", ports[at].address()));
        let member = [
            format!("--data-dir={}/data", data.path().display()),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=default={peer}"),
        ];
        if let Some(file) = snapshot {
            // `status` runs bbolt's check of every page.
            for (verb, flags) in [("status", &[][..]), ("restore", &member)] {
                let done = Command::new("etcdutl")
                    .args(["snapshot", verb])
                    .arg(file)
                    .args(flags)
                    .output()
                    .expect("etcdutl starts");
                assert!(done.status.success(), "{done:?}");
            }
        }
        let mut command = Command::new("etcd");
        command
            .args(["--unsafe-no-fsync", "--log-level=error", "--listen-peer-urls", &peer])
            .args(member);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        let etcd = RealEtcd { _process: WatchedProcess::spawn(&mut command), ports, _data: data };
        wait_serving(&etcd.connect()).await;
        etcd
    }

    fn endpoint(&self) -> String {
        self.ports[0].address()
    }

    fn connect(&self) -> Channel {
        Cluster::channel_to(&self.endpoint(), None)
    }
}
