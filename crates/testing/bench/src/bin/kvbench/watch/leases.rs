//! Keeps many leases alive, and counts those whose key is deleted nevertheless.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::Client;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest};
use tokio::sync::watch;
use tonic::transport::Channel;

use super::subject::Subject;
use super::{Figure, Result};
use crate::args::WatchArgs;
use crate::cluster::Cluster;
use crate::store::{Etcd, Headers, OperationError, StoreClient};
use crate::trial::Servers;

const PREFIX: &str = "lease/";

pub(super) async fn run(
    subject: &Subject,
    cluster: &Cluster,
    args: &WatchArgs,
) -> Result<Vec<Figure>> {
    match subject {
        Subject::Quorate(client) => quorate(client, cluster, args).await,
        Subject::Etcd { leader, .. } => {
            let (granted, ids) = watch::channel(Vec::new());
            tokio::select! {
                figures = etcd(leader, &granted, cluster, args) => figures,
                ended = renew_in_etcd(leader, ids, ttl(args)) => {
                    ended.and(Err(OperationError("the keep-alive stream ended".into())))
                }
            }
        }
    }
}

async fn quorate(client: &Client, cluster: &Cluster, args: &WatchArgs) -> Result<Vec<Figure>> {
    let grant = |key| async move {
        let lease = client.lease(ttl(args)).await?;
        client.put(key, "").lease(lease.id()).await?;
        Ok(lease)
    };
    let leases = for_each_key(args, grant).await?;
    let cpu = hold(cluster, args).await?;
    let keys = client.scan().prefix(PREFIX).count().await?;
    let lost = leases.iter().filter(|lease| lease.is_lost()).count();
    Ok(vec![expired(args, keys), Figure::new("leases that the client gave up", lost as f64), cpu])
}

async fn etcd(
    leader: &Channel,
    granted: &watch::Sender<Vec<i64>>,
    cluster: &Cluster,
    args: &WatchArgs,
) -> Result<Vec<Figure>> {
    let grant = |key: String| async move {
        let request = LeaseGrantRequest { ttl: args.ttl.into(), id: 0 };
        let lease = LeaseClient::new(leader.clone()).lease_grant(request).await?.into_inner().id;
        granted.send_modify(|ids| ids.push(lease));
        let request = PutRequest { key: key.into(), lease, ..PutRequest::default() };
        KvClient::new(leader.clone()).put(request).await?;
        Ok(())
    };
    for_each_key(args, grant).await?;
    let cpu = hold(cluster, args).await?;
    let keys = Etcd::new(vec![leader.clone()], Headers::default()).scan(PREFIX.into(), 0).await?;
    Ok(vec![expired(args, keys), cpu])
}

/// Renews all leases three times per TTL on one stream, as etcd's own client does.
async fn renew_in_etcd(
    leader: &Channel,
    ids: watch::Receiver<Vec<i64>>,
    ttl: Duration,
) -> Result<()> {
    let ticks = stream::unfold(tokio::time::interval(ttl / 3), |mut interval| async move {
        Some((interval.tick().await, interval))
    });
    let ids = ticks.flat_map(move |_| stream::iter(ids.borrow().clone()));
    let requests = ids.map(|id| LeaseKeepAliveRequest { id });
    let mut responses = LeaseClient::new(leader.clone()).lease_keep_alive(requests).await?;
    while responses.get_mut().message().await?.is_some() {}
    Ok(())
}

async fn for_each_key<T, F: Future<Output = Result<T>>>(
    args: &WatchArgs,
    grant: impl Fn(String) -> F,
) -> Result<Vec<T>> {
    let keys = (0..args.leases).map(|number| format!("{PREFIX}{number}"));
    stream::iter(keys).map(grant).buffer_unordered(args.clients as usize).try_collect().await
}

/// Waits while the leases are renewed, and measures the CPU time of the servers.
async fn hold(cluster: &Cluster, args: &WatchArgs) -> Result<Figure> {
    let before = cluster.usage()?.cpu;
    tokio::time::sleep(args.hold).await;
    let cores = (cluster.usage()?.cpu - before).div_duration_f64(args.hold);
    Ok(Figure::new("server CPU during keep-alives, cores", cores))
}

fn expired(args: &WatchArgs, keys: u64) -> Figure {
    Figure::new("leases that expired", f64::from(args.leases) - keys as f64)
}

fn ttl(args: &WatchArgs) -> Duration {
    Duration::from_secs(args.ttl.into())
}
