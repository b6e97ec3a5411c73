//! Membership changes and admin requests.

use quorate_client::{Error, Order};
use quorate_proto::v1::{ClusterMap, ListMovesRequest, ShapeReport};

use super::{Cluster, Network, Node, TIMEOUT, node};
use crate::wait::try_until;

impl Cluster {
    /// Prepares a new node and returns its id. From then on, all nodes start with `--join`.
    ///
    /// # Panics
    /// If the cluster uses network namespaces.
    pub fn add_node(&mut self) -> u64 {
        assert_ne!(self.options.network, Network::Namespaces, "cannot add a namespace");
        self.last_id += 1;
        let new = node(self.last_id, self.directory.path(), &self.options, &self.links);
        let Node { program, environment, .. } = &self.nodes[0];
        self.nodes.push(Node { program: program.clone(), environment: environment.clone(), ..new });
        self.slots.grow_to(self.nodes.len());
        self.last_id
    }

    /// Starts a new node and returns its id once it is ready.
    pub async fn join(&mut self) -> u64 {
        let id = self.add_node();
        self.start_node(id);
        self.wait_ready().await;
        id
    }

    /// Kills a node if it is running, and stops managing it.
    pub fn forget(&mut self, id: u64) {
        if self.is_running(id) {
            self.kill(id);
        }
        self.forgotten.extend(self.nodes.extract_if(.., |node| node.id == id));
    }

    /// Starts the nodes with `--discover` from now on, under the names `db-1`, `db-2` and so on.
    pub fn use_discovery(&mut self) {
        self.discovers = true;
    }

    /// Returns the flag that identifies a node, and its value.
    pub(super) fn identity(&self, id: u64) -> (&'static str, String) {
        if self.discovers { ("--name", format!("db-{id}")) } else { ("--node-id", id.to_string()) }
    }

    /// Returns the discovery flag and its value.
    pub(super) fn seeds(&self) -> (&'static str, String) {
        let (flag, has_ids) = match (self.discovers, self.last_id > self.options.nodes) {
            (true, _) => ("--discover", false),
            (false, true) => ("--join", false),
            (false, false) => ("--initial-cluster", true),
        };
        let entry = |Node { id, ports, .. }: &Node| match ports.linked(&ports.advertised) {
            address if has_ids => format!("{id}={address}"),
            address => address,
        };
        let entries: Vec<String> = self.nodes.iter().map(entry).collect();
        (flag, entries.join(","))
    }

    /// Retries an admin request until it is accepted, since nodes may still be connecting.
    ///
    /// # Errors
    /// Returns the last error on timeout.
    pub async fn admin_request(&self, order: Order) -> Result<ShapeReport, Error> {
        let client = self.client();
        match try_until(TIMEOUT, || async { client.admin(order.clone()).await.ok() }).await {
            Some(report) => Ok(report),
            None => client.admin(order).await,
        }
    }

    /// Returns a map that includes all earlier changes.
    ///
    /// # Errors
    /// Fails if the meta group is unavailable.
    pub async fn newest_map(&self) -> Result<ClusterMap, String> {
        let (client, list) = (self.client(), Order::ListMoves(ListMovesRequest::default()));
        let epoch = self.admin_request(list).await.map_err(|error| error.to_string())?.map_epoch;
        let map = try_until(TIMEOUT, || async {
            client.map().await.ok().filter(|map| map.epoch >= epoch)
        });
        map.await.ok_or_else(|| format!("no node returned the map of epoch {epoch}"))
    }

    /// Waits until no replica move is running or blocked.
    ///
    /// # Errors
    /// Describes the remaining moves on timeout.
    pub async fn settle(&self) -> Result<(), String> {
        let client = self.client();
        let list = || client.admin(Order::ListMoves(ListMovesRequest::default()));
        let is_settled = |it: &ShapeReport| it.moves.is_empty() && it.obstacles.is_empty();
        match try_until(TIMEOUT, || async { list().await.ok().filter(is_settled) }).await {
            Some(_) => Ok(()),
            None => Err(format!("moves did not finish within {TIMEOUT:?}: {:?}", list().await)),
        }
    }
}
