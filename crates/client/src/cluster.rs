//! Cluster queries (map, key location, node status) and leadership transfer.

use std::collections::HashSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{Either, select};
use quorate_proto::hash;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    ClusterMap, GetInfoRequest, GetInfoResponse, GetStatusRequest, GetStatusResponse, MapKeyspace,
    Partitioner, Reason, TransferLeaderRequest, TransferLeaderResponse,
};
use tonic::{Request, Response, Status};

use crate::attempt::AttemptError;
use crate::channel::Channel;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::inner::cluster;
use crate::pool::Connection;
use crate::router::RoutingTable;

/// The result of requesting one node's status.
#[derive(Debug)]
pub struct NodeStatus {
    /// The node's id, or `None` for an endpoint that is not in the map and did not respond.
    pub node_id: Option<u64>,
    /// The `host:port` to which the request was sent.
    pub address: String,
    /// The node's status, or the error.
    pub status: Result<GetStatusResponse>,
}

/// The result of requesting one node's version, limits and defaults.
#[derive(Debug)]
pub struct NodeInfo {
    /// The node's id, or `None` for an endpoint that is not in the map and did not respond.
    pub node_id: Option<u64>,
    /// The `host:port` to which the request was sent.
    pub address: String,
    /// The node's response, or the error.
    pub info: Result<GetInfoResponse>,
}

/// The shard and replicas that store a key.
#[derive(Clone, Debug)]
pub struct Location {
    /// The part of the key that is hashed.
    pub tag: Bytes,
    /// The hash of the key.
    pub hash: u64,
    /// The shard that owns it.
    pub shard: u64,
    /// The first hash the shard owns, inclusive.
    pub first: u64,
    /// The last hash the shard owns, inclusive.
    pub last: u64,
    /// The shard's epoch.
    pub shard_epoch: u64,
    /// The epoch of the map used for the lookup.
    pub map_epoch: u64,
    /// The shard's replicas, the preferred leader first.
    pub replicas: Vec<ReplicaLocation>,
    /// The node id of the last known leader, or 0 if unknown.
    pub leader_node_id: u64,
}

/// The location of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaLocation {
    /// The id of the replica.
    pub replica_id: u64,
    /// The id of its node.
    pub node_id: u64,
    /// The node's client address, or an empty string if the map has none.
    pub address: String,
}

impl Client {
    /// Fetches the cluster map.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no node responds, or the cluster is still bootstrapping.
    pub async fn map(&self) -> Result<ClusterMap> {
        let deadline = self.inner.deadline(None);
        self.inner.with_login(deadline, || self.inner.fetch_map(deadline)).await?;
        self.known_map().ok_or_else(|| {
            let message = "the cluster is still forming and has no map yet".into();
            AttemptError::unreachable(message).into_error("")
        })
    }

    /// Fetches the cluster map and looks up a key in it.
    ///
    /// # Errors
    /// See [`Client::map`]. [`Error::Invalid`] if the keyspace is unknown or cannot hold the key.
    pub async fn locate(&self, key: impl Into<Bytes>) -> Result<Location> {
        let key = key.into();
        let map = self.map().await?;
        let table = self.inner.router.table();
        let tag = key.slice_ref(hash::hash_tag(&key));
        let Some(position) = table.shard_of(self.keyspace_name(), &key) else {
            return Err(unowned_key(&table, self.keyspace_name()));
        };
        let shard = table.shard(position);
        let address = |node: u64| {
            let node = map.nodes.iter().find(|n| n.id == node);
            node.map_or_else(String::new, |n| n.client_address.clone())
        };
        let replicas = shard.replicas.iter().map(|r| ReplicaLocation {
            replica_id: r.replica_id,
            node_id: r.node_id,
            address: address(r.node_id),
        });
        Ok(Location {
            hash: hash::key_hash(&key),
            tag,
            shard: shard.id,
            first: shard.first,
            last: shard.last,
            shard_epoch: shard.epoch,
            map_epoch: table.map.epoch,
            replicas: replicas.collect(),
            leader_node_id: table.known_leader(position),
        })
    }

    /// Requests the status of all known nodes in parallel, waiting up to `timeout` for each.
    ///
    /// This works without a quorum or a map. Results are ordered by node id, with unidentified
    /// endpoints last. A node that the client cannot reach, as behind a port forward or in a
    /// container, is asked through one that it can.
    pub async fn status(&self, timeout: Duration) -> Vec<NodeStatus> {
        let send = |mut c: ClusterClient<Channel>, node_id| async move {
            c.get_status(GetStatusRequest { node_id, ..Default::default() }).await
        };
        let identify = |status: &GetStatusResponse| (status.node_id, status.cluster_id.clone());
        let all = self.broadcast(timeout, send, identify).await;
        let named = |(node_id, address, status)| NodeStatus { node_id, address, status };
        all.into_iter().map(named).collect()
    }

    /// Requests the version, limits and defaults of all known nodes, like [`Client::status`].
    pub async fn infos(&self, timeout: Duration) -> Vec<NodeInfo> {
        let send = |mut c: ClusterClient<Channel>, node_id| async move {
            c.get_info(GetInfoRequest { node_id, ..Default::default() }).await
        };
        let identify = |info: &GetInfoResponse| (info.node_id, info.cluster_id.clone());
        let all = self.broadcast(timeout, send, identify).await;
        let named = |(node_id, address, info)| NodeInfo { node_id, address, info };
        all.into_iter().map(named).collect()
    }

    /// Sends a request to all known nodes in parallel, and returns each node's id, address and
    /// result. `send` takes the node to which the receiver relays the request, or 0. `identify`
    /// extracts the node id and cluster id from a response.
    async fn broadcast<T, F>(
        &self,
        timeout: Duration,
        send: impl Fn(ClusterClient<Channel>, u64) -> F,
        identify: impl Fn(&T) -> (u64, Bytes),
    ) -> Vec<(Option<u64>, String, Result<T>)>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + timeout;
        if self.inner.router.epoch() == 0 {
            self.inner.ensure_map(deadline).await;
        }
        // Fetching the map may have used up the timeout, so restart it.
        let deadline = Instant::now() + timeout;
        let all_connections = self.inner.router.all_connections();
        let (send, identify, router) = (&send, &identify, &self.inner.router);
        let asked = all_connections.iter().map(|(id, connection)| async move {
            let relayed = async {
                let id = (*id)?;
                let endpoint = router.relay_for(connection).await?;
                let response = query_node(&endpoint, deadline, |c| send(c, id)).await;
                // An older node describes itself instead.
                response.ok().filter(|response| identify(response).0 == id)
            };
            let direct = query_node(connection, deadline, |c| send(c, 0));
            let response = match select(pin!(direct), pin!(relayed)).await {
                Either::Left((Ok(response), _)) | Either::Right((Some(response), _)) => {
                    Ok(response)
                }
                Either::Left((Err(error), relayed)) => relayed.await.ok_or(error),
                Either::Right((None, direct)) => direct.await,
            };
            (*id, connection, response)
        });
        let mut results = futures::future::join_all(asked).await;
        drop_failed_aliases(&mut results);
        let clusters: Vec<(&str, Bytes)> = results
            .iter()
            .filter(|(_, connection, _)| self.inner.router.is_seed(connection))
            .filter_map(|(_, connection, response)| {
                Some((connection.address(), identify(response.as_ref().ok()?).1))
            })
            .collect();
        self.inner.clusters.record(clusters.iter().map(|(address, id)| (*address, id)));
        let named = |(id, connection, response): (Option<u64>, &Arc<Connection>, Result<T>)| {
            let id = id.or(response.as_ref().ok().map(|it| identify(it).0).filter(|id| *id != 0));
            (id, connection.address().to_owned(), response)
        };
        let mut all: Vec<_> = results.into_iter().map(named).collect();
        // An endpoint may be another address of a node in the map. Keep one row per node.
        all.sort_by_key(|(id, _, response)| (id.unwrap_or(u64::MAX), response.is_err()));
        all.dedup_by(|b, a| a.0.is_some() && a.0 == b.0);
        // Nodes without an id are not members, and matter only while there are none.
        let has_members = all.iter().any(|(id, ..)| id.is_some());
        all.retain(|(id, _, response)| id.is_some() || response.is_err() || !has_members);
        all
    }

    /// Returns the version, limits and defaults of the first node that responds.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no node responds in time.
    pub async fn info(&self) -> Result<GetInfoResponse> {
        let deadline = self.inner.deadline(None);
        self.inner.with_login(deadline, || self.first_info(deadline)).await
    }

    async fn first_info(&self, deadline: Instant) -> Result<GetInfoResponse> {
        let send = |connection: Arc<Connection>| async move {
            let send = |mut c: ClusterClient<Channel>| async move {
                c.get_info(GetInfoRequest::default()).await
            };
            query_node(&connection, deadline, send).await
        };
        let nodes = self.inner.router.discover(deadline);
        let mut asked = nodes.map(send).buffer_unordered(usize::MAX).boxed();
        let mut last = AttemptError::unreachable("no node is known".into()).into_error("");
        while let Some(response) = asked.next().await {
            match response {
                Ok(info) => return Ok(info),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Transfers the leadership of `shard` to its replica on `to_node`, and waits for the transfer
    /// to complete. Node 0 selects the preferred leader.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the shard does not exist or has no replica on the node.
    /// [`Error::NotApplied`] if it has no leader, or the transfer times out.
    pub async fn transfer_leader(
        &self,
        shard: u64,
        to_node: u64,
    ) -> Result<TransferLeaderResponse> {
        let deadline = self.inner.deadline(None);
        self.inner.with_login(deadline, || self.request_transfer(shard, to_node, deadline)).await
    }

    async fn request_transfer(
        &self,
        shard: u64,
        to_node: u64,
        deadline: Instant,
    ) -> Result<TransferLeaderResponse> {
        self.inner.ensure_map(deadline).await;
        self.check_endpoints()?;
        let mut all_connections = self.inner.router.all_connections();
        let leader = self.inner.router.table().leader_of(shard);
        all_connections.sort_by_key(|(id, c)| {
            (id.is_none() || *id != leader, id.is_none() && !c.has_served_map())
        });
        let mut last = None;
        for (at, (_, connection)) in all_connections.iter().enumerate() {
            let connection = &self.inner.router.reachable(connection.clone()).await;
            let left = deadline.saturating_duration_since(Instant::now());
            // Leave time for other nodes, in case this one is frozen.
            let share = if at + 1 < all_connections.len() { left / 2 } else { left };
            let send = |mut c: ClusterClient<Channel>| async move {
                let to_node_id = to_node;
                let message = TransferLeaderRequest { shard, to_node_id, ..Default::default() };
                let mut request = Request::new(message);
                request.set_timeout(share);
                c.transfer_leader(request).await
            };
            match query_node(connection, Instant::now() + share, send).await {
                Err(error @ Error::NotApplied(_))
                    if error.detail().reason != Some(Reason::NotTransferred) =>
                {
                    last = Some(error);
                }
                // The leader has decided. Another node would only forward the request to it.
                other => return other,
            }
        }
        Err(last
            .unwrap_or_else(|| AttemptError::unreachable("no node is known".into()).into_error("")))
    }
}

/// Explains why no shard owns a key of the keyspace `name`.
fn unowned_key(table: &RoutingTable, name: &str) -> Error {
    let (reason, why) = match table.keyspace(name).map(MapKeyspace::partitioner) {
        None if table.map.partial => {
            (Reason::BadKeyspace, "does not exist, or you have no permission in it")
        }
        None => (Reason::BadKeyspace, "does not exist"),
        Some(Partitioner::List) => {
            (Reason::NoPartition, "holds only keys that begin with a listed value and `/`")
        }
        Some(Partitioner::RoundRobin) => (Reason::BadKey, "holds only keys that append returns"),
        Some(_) => {
            let message = "the cluster's map has no shard for this key".into();
            return AttemptError::unreachable(message).into_error("");
        }
    };
    Error::invalid(reason, format!("keyspace `{name}` {why}; see `kvctl keyspaces`"))
}

/// Keeps at most one failure for a DNS name with several addresses, and none if any address
/// responded. Not every address is a node, and nodes that are down are reported through the map.
fn drop_failed_aliases<T>(results: &mut Vec<(Option<u64>, &Arc<Connection>, Result<T>)>) {
    // Successes first, then rejections, which are more informative than timeouts.
    results.sort_by_key(|(_, _, response)| {
        response.as_ref().err().map(|e| e.detail().reason.is_none())
    });
    let mut reported = HashSet::new();
    results.retain(|&(id, connection, ref response)| {
        let is_first = reported.insert(connection.name().unwrap_or(connection.address()));
        is_first || id.is_some() || response.is_ok()
    });
}

/// Sends one request that is safe to repeat to a node's `Cluster` service.
async fn query_node<T, F>(
    connection: &Arc<Connection>,
    deadline: Instant,
    send: impl FnOnce(ClusterClient<Channel>) -> F,
) -> Result<T>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    attempt(connection, deadline, |node| send(cluster(node)))
        .await
        .map_err(|error| error.into_error(""))
}

/// Sends one request to one node, without retries.
pub(crate) async fn attempt<T, F>(
    connection: &Arc<Connection>,
    deadline: Instant,
    send: impl FnOnce(Channel) -> F,
) -> Result<T, AttemptError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let started = Instant::now();
    let asked = async {
        let (channel, generation) =
            connection.channel().await.map_err(AttemptError::unreachable)?;
        send(channel).await.map_err(|status| {
            let error = AttemptError::from_status(&status);
            if error.broken || error.is_starting() {
                connection.close(generation);
            }
            error
        })
    };
    match tokio::time::timeout_at(deadline.into(), asked).await {
        Ok(result) => result.map(Response::into_inner),
        Err(_) => Err(AttemptError::timed_out(connection.address(), started.elapsed())),
    }
}
