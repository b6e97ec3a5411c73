//! Raw gRPC requests to a single node, without the client's routing and retries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::stream;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use quorate_client::hash;
use quorate_proto::v1::{Failure, GetRequest, PutRequest, ReadLevel, ReadOptions, SessionToken};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::Cluster;

pub use quorate_harness::cluster::RPC_TIMEOUT;

/// A codec that passes bytes through, so that tests can send malformed messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// The name and the path of every method of the client API.
///
/// # Panics
/// If the descriptors that were compiled in cannot be decoded.
#[must_use]
pub fn methods() -> Vec<(String, String)> {
    let set = FileDescriptorSet::decode(quorate_proto::FILE_DESCRIPTOR_SET);
    let files = set.expect("the compiled descriptors decode").file;
    let services = files.iter().flat_map(|file| &file.service);
    let methods = services.flat_map(|service| {
        let path = |method: &str| format!("/quorate.v1.{}/{method}", service.name());
        service.method.iter().map(move |method| (method.name().to_owned(), path(method.name())))
    });
    methods.collect()
}

/// Sends these messages to a method path and waits for the response.
///
/// # Errors
/// Returns the status of a failed request.
pub async fn send_raw(
    channel: &Channel,
    path: &str,
    messages: Vec<&'static [u8]>,
) -> Result<(), Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("a connection");
    let messages = Request::new(stream::iter(messages.into_iter().map(Bytes::from_static)));
    let path = path.parse().expect("a path");
    grpc.client_streaming(messages, path, RawCodec).await.map(drop)
}

/// Decodes the failure details of a status.
///
/// # Panics
/// If there are none, which means that the gRPC library produced the status.
#[must_use]
pub fn failure(status: &Status) -> Failure {
    let found = Failure::from_details(status.details());
    found.unwrap_or_else(|| panic!("no failure is attached to {status:?}")).0
}

/// A request with a time limit.
pub fn within<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// The options of a read at a level.
#[must_use]
pub fn at(level: ReadLevel) -> Option<ReadOptions> {
    Some(ReadOptions { level: level as i32, ..ReadOptions::default() })
}

/// The options of a session read.
#[must_use]
pub fn seen(token: Option<SessionToken>) -> Option<ReadOptions> {
    Some(ReadOptions {
        level: ReadLevel::Session as i32,
        token,
        max_staleness: None,
        ..Default::default()
    })
}

/// The options of a bounded-staleness read.
#[must_use]
pub fn within_age(age: Duration) -> Option<ReadOptions> {
    let max_staleness = age.try_into().ok();
    Some(ReadOptions {
        level: ReadLevel::Bounded as i32,
        token: None,
        max_staleness,
        ..Default::default()
    })
}

/// Returns a key with the prefix `name` that hashes to `shard`, out of `shards` equal ranges.
#[must_use]
pub fn key_in(shard: u64, shards: u32, name: &str) -> String {
    let (first, last) = hash::even_range(shard - 1, u64::from(shards));
    (0u64..)
        .map(|number| format!("{name}-{number}"))
        .find(|key| (first..=last).contains(&hash::key_hash(key.as_bytes())))
        .expect("some key lies in every range")
}

/// Writes and reads a key of each shard through every running node, at three read levels.
///
/// # Panics
/// If a request fails or returns the wrong value.
pub async fn every_node_serves(cluster: &Cluster, shards: u32) {
    let mut served: BTreeMap<u64, u32> = BTreeMap::new();
    for shard in 1..=u64::from(shards) {
        let key = key_in(shard, shards, "spread");
        for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
            let value = format!("from {id}");
            let request = PutRequest {
                key: key.clone().into(),
                value: value.clone().into(),
                ..PutRequest::default()
            };
            let put = cluster.kv(id).put(within(RPC_TIMEOUT, request)).await;
            let put = put.unwrap_or_else(|status| panic!("node {id}, shard {shard}: {status}"));
            let token = put.into_inner().token;
            for level in [ReadLevel::Linearizable, ReadLevel::Session, ReadLevel::Stale] {
                let mut read = at(level).expect("options");
                read.token = token.clone().filter(|_| level == ReadLevel::Session);
                let request = GetRequest {
                    key: key.clone().into(),
                    read: Some(read),
                    ..GetRequest::default()
                };
                let got = cluster.kv(id).get(within(RPC_TIMEOUT, request)).await;
                let got =
                    got.unwrap_or_else(|status| panic!("node {id}, {shard}, {level:?}: {status}"));
                let got = got.into_inner();
                let receipt = got.receipt.expect("a receipt");
                assert_eq!((receipt.level(), receipt.shard), (level, shard));
                if level != ReadLevel::Stale {
                    assert_eq!(got.value, value, "node {id}, shard {shard}, {level:?}");
                }
                if receipt.node_id != id {
                    *served.entry(id).or_default() += 1;
                }
            }
        }
    }
    println!("answers that came from another node: {served:?}");
}
