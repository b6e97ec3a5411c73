//! A fresh cluster with client connections, on which trials run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, ClientConfig};
use quorate_tls::Dialer;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{Cluster, ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::store::{Bare, Etcd, Freshness, Native, OperationError, StoreClient as _};
use super::trial::{self, BackgroundLoad, Trial, TrialConfig, TrialResult, Workload};

/// The pause before a failed read is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The kind of client that a trial uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientKind {
    /// Generated gRPC stubs.
    Bare,
    /// `quorate_client`. Other stores fall back to `Bare`.
    Native,
}

/// A client of any kind.
#[derive(Clone)]
pub(super) enum AnyClient {
    Bare(Bare),
    Native(Native),
    Etcd(Etcd),
}

/// A cluster and the connections to it. Dropping it stops the cluster.
#[derive(Debug)]
pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    kind: StoreKind,
    /// The store's name in messages.
    name: String,
    channels: Vec<Channel>,
    natives: Vec<Client>,
}

/// Formats a count with its noun, pluralised if needed.
pub(super) fn plural(count: u32, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

impl Testbed {
    /// Starts an empty cluster and opens `connections` connections to each node.
    ///
    /// # Errors
    /// The cluster does not start, or refuses a connection.
    pub(super) async fn start(
        name: &str,
        kind: StoreKind,
        setup: &ClusterSetup,
        connections: u32,
    ) -> Result<Testbed, KvbenchError> {
        let cluster = Cluster::start(kind, setup).await?;
        let (channels, natives) = (Vec::new(), Vec::new());
        let mut testbed = Testbed { cluster, kind, name: String::new(), channels, natives };
        testbed.reconnect(name, connections).await?;
        Ok(testbed)
    }

    /// Replaces the name, and the connections with `connections` new ones to each node.
    ///
    /// # Errors
    /// A node refuses a connection.
    pub(super) async fn reconnect(
        &mut self,
        name: &str,
        connections: u32,
    ) -> Result<(), KvbenchError> {
        let endpoints = self.cluster.endpoints();
        name.clone_into(&mut self.name);
        self.channels = dial(self.cluster.dialer(), &endpoints, connections).await?;
        // Only bare clients measure a secure cluster.
        if self.kind == StoreKind::Quorate && !self.cluster.dialer().has_tls() {
            self.natives = native(&endpoints, connections)?;
        }
        Ok(())
    }

    /// Runs a trial and prints its throughput and errors to standard error.
    ///
    /// # Errors
    /// See [`trial::run`].
    pub(super) async fn measure(
        &mut self,
        client_kind: ClientKind,
        workload: Workload,
        clients: u32,
        config: &TrialConfig,
    ) -> Result<TrialResult, KvbenchError> {
        let (name, result) = self.trial(client_kind, workload, clients, config).await?;
        let TrialResult { per_second, failed, first_failure, .. } = &result;
        let first = first_failure.as_ref().map(|first| format!(", the first: {first}"));
        eprintln!(
            "{name}: {per_second:.0} per second, {failed} errors{}",
            first.unwrap_or_default()
        );
        Ok(result)
    }

    /// Runs a trial without printing, and returns its name and results.
    pub(super) async fn trial(
        &mut self,
        client_kind: ClientKind,
        workload: Workload,
        clients: u32,
        config: &TrialConfig,
    ) -> Result<(String, TrialResult), KvbenchError> {
        let trial = self.new_trial(workload, clients);
        let name = trial.name.clone();
        let client = self.client(client_kind);
        let cluster = &mut self.cluster;
        let result = match client {
            AnyClient::Bare(store) => trial::run(&store, cluster, config, trial).await,
            AnyClient::Native(store) => trial::run(&store, cluster, config, trial).await,
            AnyClient::Etcd(store) => trial::run(&store, cluster, config, trial).await,
        }?;
        Ok((name, result))
    }

    /// Starts native clients of a Quorate cluster, which run until they are stopped.
    pub(super) fn start_load(
        &self,
        workload: Workload,
        clients: u32,
        config: &TrialConfig,
    ) -> BackgroundLoad {
        let store = Native::new(self.natives.clone());
        BackgroundLoad::start(&store, config, self.new_trial(workload, clients))
    }

    fn new_trial(&self, workload: Workload, clients: u32) -> Trial {
        /// Gives each trial a unique id, so that no value is written twice.
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let name = format!("{}: {}, {}", self.name, workload.name(), plural(clients, "client"));
        Trial { workload, clients, name, number: NUMBER.fetch_add(1, Ordering::Relaxed) }
    }

    /// Returns a client for this cluster.
    pub(super) fn client(&self, client_kind: ClientKind) -> AnyClient {
        match (self.kind, client_kind) {
            (StoreKind::QuorateEtcd | StoreKind::Etcd | StoreKind::Noop, _) => {
                AnyClient::Etcd(self.etcd_client())
            }
            (StoreKind::Quorate, ClientKind::Bare) => {
                AnyClient::Bare(Bare::new(self.channels.clone(), self.cluster.headers()))
            }
            (StoreKind::Quorate, ClientKind::Native) => {
                AnyClient::Native(Native::new(self.natives.clone()))
            }
        }
    }

    /// Returns an etcd client, for a cluster that speaks that API.
    pub(super) fn etcd_client(&self) -> Etcd {
        Etcd::new(self.channels.clone(), self.cluster.headers())
    }

    /// Repeats a linearizable read of a key until it succeeds.
    ///
    /// # Errors
    /// It still fails at the deadline.
    pub(super) async fn wait_readable(
        &self,
        key: Bytes,
        deadline: Instant,
    ) -> Result<(), KvbenchError> {
        loop {
            let (key, level) = (key.clone(), Freshness::Linearizable);
            let read = match self.client(ClientKind::Bare) {
                AnyClient::Bare(mut store) => store.get(key, level).await,
                AnyClient::Native(mut store) => store.get(key, level).await,
                AnyClient::Etcd(mut store) => store.get(key, level).await,
            };
            match read {
                Ok(_) => return Ok(()),
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_PAUSE).await,
                Err(OperationError(why)) => {
                    return Err(KvbenchError::Trial { trial: format!("{}: get", self.name), why });
                }
            }
        }
    }

    /// Makes etcd discard old revisions and return their space, as a Quorate keyspace without a
    /// history does by itself.
    ///
    /// # Errors
    /// A node rejects the request.
    pub(super) async fn compact(&self) -> Result<(), KvbenchError> {
        if self.kind != StoreKind::Etcd {
            return Ok(());
        }
        let mut etcd = self.etcd_client();
        let compact = async {
            etcd.compact().await?;
            etcd.defragment().await
        };
        let trial = format!("{}: compaction", self.name);
        compact.await.map_err(|OperationError(why)| KvbenchError::Trial { trial, why })
    }
}

/// Opens `each` connections to every node, ordered so that neighbours go to different nodes.
pub(super) async fn connect(endpoints: &[String], each: u32) -> Result<Vec<Channel>, KvbenchError> {
    dial(&Dialer::default(), endpoints, each).await
}

/// Like [`connect`], with TLS if the dialer has it.
pub(super) async fn dial(
    dialer: &Dialer,
    endpoints: &[String],
    each: u32,
) -> Result<Vec<Channel>, KvbenchError> {
    let mut channels = Vec::new();
    for _ in 0..each {
        for address in endpoints {
            let context = |error: tonic::transport::Error| {
                KvbenchError::io(format!("cannot connect to {address}"))(std::io::Error::other(
                    error,
                ))
            };
            let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(context)?;
            channels.push(dialer.connect(&endpoint).await.map_err(context)?);
        }
    }
    Ok(channels)
}

/// Native clients, each with a connection to every node.
fn native(endpoints: &[String], each: u32) -> Result<Vec<Client>, KvbenchError> {
    let config = ClientConfig::new(endpoints);
    let config = config.map_err(|error| KvbenchError::Usage(error.to_string()))?;
    Ok((0..each).map(|_| Client::new(config.clone())).collect())
}
