//! A fresh cluster with client connections, on which trials run.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_client::{Client, ClientConfig};
use tonic::transport::{Channel, Endpoint};

use super::cluster::{Cluster, Kind, Setup};
use super::fatal::Fatal;
use super::slice::{self, Figures, Shape, Slice, Work};
use super::store::{Bare, Etcd, Native, Refusal};

/// The kind of client that a trial uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    /// Generated gRPC stubs.
    Bare,
    /// `quorate_client`. Other stores fall back to `Bare`.
    Native,
}

/// A client of any kind.
#[derive(Clone)]
pub(super) enum Reach {
    Bare(Bare),
    Native(Native),
    Etcd(Etcd),
}

/// A cluster and the connections to it. Dropping it stops the cluster.
#[derive(Debug)]
pub(super) struct Visit {
    pub(super) cluster: Cluster,
    kind: Kind,
    /// The store's name in messages.
    name: String,
    channels: Vec<Channel>,
    natives: Vec<Client>,
}

/// Formats a count with its noun, pluralised if needed.
pub(super) fn plural(count: u32, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

impl Visit {
    /// Starts an empty cluster and opens `connections` connections to each node.
    ///
    /// # Errors
    /// The cluster does not start, or refuses a connection.
    pub(super) async fn start(
        name: &str,
        kind: Kind,
        setup: &Setup,
        connections: u32,
    ) -> Result<Visit, Fatal> {
        let cluster = Cluster::start(kind, setup).await?;
        let endpoints = cluster.endpoints();
        let channels = connect(&endpoints, connections).await?;
        let natives = match kind {
            Kind::Quorate => native(&endpoints, connections)?,
            Kind::Etcd | Kind::Noop => Vec::new(),
        };
        Ok(Visit { cluster, kind, name: name.to_owned(), channels, natives })
    }

    /// Runs a trial and prints its throughput to standard error.
    ///
    /// # Errors
    /// See [`trial::run`].
    pub(super) async fn measure(
        &mut self,
        way: Way,
        work: Work,
        clients: u32,
        shape: &Shape,
    ) -> Result<Figures, Fatal> {
        let (name, figures) = self.slice(way, work, clients, shape).await?;
        eprintln!("{name}: {:.0} per second", figures.per_second);
        Ok(figures)
    }

    /// Runs a trial without printing, and returns its name and results.
    pub(super) async fn slice(
        &mut self,
        way: Way,
        work: Work,
        clients: u32,
        shape: &Shape,
    ) -> Result<(String, Figures), Fatal> {
        /// Gives each trial a unique id, so that no value is written twice.
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let name = format!("{}: {}, {}", self.name, work.name(), plural(clients, "client"));
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let slice = Slice { work, clients, name: name.clone(), number };
        let reach = self.reach(way);
        let cluster = &mut self.cluster;
        let figures = match reach {
            Reach::Bare(store) => slice::run(&store, cluster, shape, slice).await,
            Reach::Native(store) => slice::run(&store, cluster, shape, slice).await,
            Reach::Etcd(store) => slice::run(&store, cluster, shape, slice).await,
        }?;
        Ok((name, figures))
    }

    /// Returns a client for this cluster.
    pub(super) fn reach(&self, way: Way) -> Reach {
        match (self.kind, way) {
            (Kind::Etcd | Kind::Noop, _) => Reach::Etcd(Etcd::new(self.channels.clone())),
            (Kind::Quorate, Way::Bare) => Reach::Bare(Bare::new(self.channels.clone())),
            (Kind::Quorate, Way::Native) => Reach::Native(Native::new(self.natives.clone())),
        }
    }

    /// Compacts and defragments etcd. Quorate reclaims space automatically.
    ///
    /// # Errors
    /// A node rejects the request.
    pub(super) async fn compact(&self) -> Result<(), Fatal> {
        match self.kind {
            Kind::Quorate | Kind::Noop => Ok(()),
            Kind::Etcd => {
                let mut etcd = Etcd::new(self.channels.clone());
                let slice = format!("{}: compaction", self.name);
                let refused = |refusal: Refusal| Fatal::Slice { slice, why: refusal.0 };
                etcd.compact().await.map_err(refused)
            }
        }
    }
}

/// Opens `each` connections to every node, ordered so that neighbours go to different nodes.
async fn connect(endpoints: &[String], each: u32) -> Result<Vec<Channel>, Fatal> {
    let mut channels = Vec::new();
    for _ in 0..each {
        for address in endpoints {
            let cannot = |error: tonic::transport::Error| {
                Fatal::machine(format!("cannot connect to {address}"))(std::io::Error::other(error))
            };
            let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(cannot)?;
            channels.push(endpoint.connect().await.map_err(cannot)?);
        }
    }
    Ok(channels)
}

/// Native clients, each with a connection to every node.
fn native(endpoints: &[String], each: u32) -> Result<Vec<Client>, Fatal> {
    let config = ClientConfig::new(endpoints);
    let config = config.map_err(|error| Fatal::Usage(error.to_string()))?;
    Ok((0..each).map(|_| Client::new(config.clone())).collect())
}
