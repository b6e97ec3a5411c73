//! Puts and watches on either store.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use quorate_client::{Client, ClientConfig};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tonic::transport::{Channel, Endpoint};

use super::Result;
use crate::cluster::{Cluster, StoreKind};
use crate::store::OperationError;

/// As in the native client.
const WATCHERS_PER_CONNECTION: usize = 128;

/// A client of the store that is measured.
#[derive(Clone)]
pub(super) enum Subject {
    Quorate(Client),
    Etcd { leader: Channel, nodes: Vec<String> },
}

/// How the watchers on one connection are divided among streams.
#[derive(Clone, Copy)]
pub(super) enum Streams {
    /// Each watcher has a stream of its own.
    Separate,
    /// All share one stream, as with etcd's own client. The native API ignores this.
    Shared,
}

/// A stream that carries one or more watchers.
pub(super) struct Feed {
    watchers: usize,
    /// The number of events in each response.
    responses: BoxStream<'static, Result<usize>>,
}

impl Feed {
    /// Waits until each watcher has received this many events.
    pub(super) async fn expect(&mut self, events: usize) -> Result<()> {
        let failed = |why: &str| OperationError(why.to_owned());
        let mut left = events * self.watchers;
        while left > 0 {
            let count = self.responses.try_next().await?.ok_or_else(|| failed("a watch ended"))?;
            left = left.checked_sub(count).ok_or_else(|| failed("a watch has surplus events"))?;
        }
        Ok(())
    }
}

impl Subject {
    pub(super) async fn connect(kind: StoreKind, cluster: &Cluster) -> Result<Subject> {
        let nodes = cluster.endpoints();
        if kind == StoreKind::Quorate {
            let config = ClientConfig::new(nodes)?.timeout(Duration::from_secs(30));
            return Ok(Subject::Quorate(Client::connect(config).await?));
        }
        Ok(Subject::Etcd { leader: connect(&nodes[cluster.leader().await?]).await?, nodes })
    }

    /// Turns on Quorate's change history, and waits until all shards record. etcd always does.
    pub(super) async fn record_history(&self, retention: Duration) -> Result<()> {
        if let Subject::Quorate(client) = self {
            client.set_retention(retention).await?;
            client.cut().await?;
        }
        Ok(())
    }

    pub(super) async fn put(&self, key: String, value: Bytes) -> Result<()> {
        match self {
            Subject::Quorate(client) => _ = client.put(key, value).await?,
            Subject::Etcd { leader, .. } => {
                let request = PutRequest { key: key.into(), value, ..PutRequest::default() };
                KvClient::new(leader.clone()).put(request).await?;
            }
        }
        Ok(())
    }

    /// Starts watchers of the keys under `directory`. `turn` selects the first etcd node.
    pub(super) async fn watch(
        &self,
        directory: &str,
        count: usize,
        turn: usize,
        streams: Streams,
    ) -> Result<Vec<Feed>> {
        match self {
            Subject::Quorate(client) => {
                let feeds = (0..count).map(|_| quorate_feed(client, directory));
                stream::iter(feeds).buffered(32).try_collect().await
            }
            Subject::Etcd { nodes, .. } => {
                let shares = (0..count).step_by(WATCHERS_PER_CONNECTION);
                let feeds = shares.zip(nodes.iter().cycle().skip(turn)).map(|(first, node)| {
                    etcd_feeds(node, directory, WATCHERS_PER_CONNECTION.min(count - first), streams)
                });
                Ok(try_join_all(feeds).await?.into_iter().flatten().collect())
            }
        }
    }
}

async fn connect(node: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{node}"))?;
    // As in the native client. h2 derives its limit on small unread frames from this.
    Ok(endpoint.initial_connection_window_size(1 << 30).connect().await?)
}

async fn quorate_feed(client: &Client, directory: &str) -> Result<Feed> {
    let watcher = client.watch().prefix(format!("{directory}/")).await?;
    let responses = stream::try_unfold(watcher, |mut watcher| async move {
        Ok(watcher.next_batch().await?.map(|batch| (batch.events.len(), watcher)))
    });
    Ok(Feed { watchers: 1, responses: responses.boxed() })
}

/// Starts watchers on a new connection.
async fn etcd_feeds(
    node: &str,
    directory: &str,
    watchers: usize,
    streams: Streams,
) -> Result<Vec<Feed>> {
    let (count, each) = match streams {
        Streams::Separate => (watchers, 1),
        Streams::Shared => (1, watchers),
    };
    let channel = connect(node).await?;
    try_join_all((0..count).map(|_| etcd_feed(channel.clone(), directory, each))).await
}

async fn etcd_feed(channel: Channel, directory: &str, watchers: usize) -> Result<Feed> {
    // `0` follows `/`.
    let [key, range_end] = ['/', '0'].map(|last| format!("{directory}{last}").into());
    let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::repeat(request).take(watchers).chain(stream::pending());
    let responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    let mut responses = responses.map(|response| match response? {
        response if response.canceled => Err(OperationError("a watch was cancelled".into())),
        response => Ok(response.events.len()),
    });
    // Each watcher is confirmed before anything is written.
    for _ in 0..watchers {
        responses.try_next().await?;
    }
    Ok(Feed { watchers, responses: responses.boxed() })
}
