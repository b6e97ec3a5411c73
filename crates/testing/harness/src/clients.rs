//! Clients that execute a workload's requests, one at a time.
//!
//! The native client is conservative about the outcome of a failed attempt. The plain gRPC clients
//! record exactly the outcome that the node reported, so the checker catches a false report.

mod convert;
mod crdt;
pub(crate) mod etcd;
mod interactive;
mod native;
mod pages;
pub(crate) mod pinned;
mod plain;
mod program;

use std::time::Duration;

use quorate_checker::crdt::CrdtResponse;
use quorate_checker::{Request, Response, TxnKind};
use quorate_client::{Client, ClientConfig, TlsFiles};
use quorate_tls::{Certificates, Dialer};
use tonic::transport::{Channel, Endpoint};

pub(crate) use crdt::CrdtWorker;
pub(crate) use etcd::Etcd;
pub(crate) use native::Native;
pub(crate) use plain::Plain;
use program::Lists;

/// The maximum number of attempts for an append that conflicts with other writes.
const APPENDS_MAX: u32 = 8;

/// The default timeout of a raw gRPC request.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of client that a process uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// The native client, with one pipeline stream per node.
    Pipeline,
    /// The native client, with one RPC per operation.
    Unary,
    /// Plain gRPC. Writes have a session and are retried on random nodes.
    Retrying,
    /// Plain gRPC. Writes have no session and are not retried.
    Once,
    /// The etcd API, without retries.
    Etcd,
}

/// How an operation completed. The first three variants are Jepsen's `ok`, `fail` and `info`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Completion {
    /// The client received a response.
    Ok(Response),
    /// The operation was definitely not applied.
    Fail(String),
    /// The outcome is unknown. Holds the reason and the write id.
    Info(String, Option<String>),
    /// The response was malformed, which is a violation in itself.
    Malformed(String),
}

impl Completion {
    /// Returns the response, if it is from a CRDT keyspace.
    pub(crate) fn crdt(&self) -> Option<&CrdtResponse> {
        match self {
            Completion::Ok(answer) => answer.crdt.as_deref(),
            _ => None,
        }
    }
}

/// The client of one process.
pub(crate) enum WorkerClient {
    Native(Native),
    Plain(Box<Plain>),
    Crdt(Box<CrdtWorker>),
    Etcd(Etcd),
}

impl WorkerClient {
    pub(crate) fn supports(&self, request: &Request) -> bool {
        matches!(self, WorkerClient::Native(_)) || Plain::supports(request)
    }

    pub(crate) async fn execute(&mut self, request: &Request) -> Completion {
        match self {
            _ if request.transaction == Some(TxnKind::OneShot) => self.commit(request).await,
            WorkerClient::Native(native) => native.execute(request).await,
            WorkerClient::Plain(plain) => plain.execute(request).await,
            WorkerClient::Etcd(etcd) => etcd.execute(request).await,
            WorkerClient::Crdt(crdt) => {
                crdt.execute(request.crdt.as_ref().expect("a CRDT request")).await
            }
        }
    }

    /// Sends a one-shot transaction until its lists are as expected.
    async fn commit(&mut self, request: &Request) -> Completion {
        let mut lists = Lists::new();
        for _ in 0..APPENDS_MAX {
            let end = match self {
                WorkerClient::Native(native) => native.commit(request, &lists).await,
                WorkerClient::Plain(plain) => plain.write(request, &lists).await,
                WorkerClient::Crdt(_) | WorkerClient::Etcd(_) => {
                    unreachable!("their workloads have no transactions")
                }
            };
            match end {
                Completion::Ok(answer) if !answer.applied => {
                    lists.extend(
                        answer.rows().map(|it| (it.key.clone(), it.value.elements().into())),
                    );
                }
                end => return end,
            }
        }
        Completion::Fail("every attempt conflicted".into())
    }
}

/// The name against which node certificates are verified, regardless of address.
const SERVER_NAME: Option<&str> = Some("localhost");

/// Returns a client configuration for these nodes.
///
/// # Panics
/// If an address is invalid or a TLS file cannot be read.
pub(crate) fn config(endpoints: &[String], tls: Option<&TlsFiles>) -> ClientConfig {
    let config = ClientConfig::new(endpoints).expect("addresses are endpoints");
    match tls {
        Some(files) => config.tls(files.clone(), SERVER_NAME).expect("readable TLS files"),
        None => config,
    }
}

/// Creates a native client.
pub(crate) fn native(config: ClientConfig, kind: ClientKind) -> Client {
    Client::new(if kind == ClientKind::Unary { config.unary() } else { config })
}

/// Opens a lazy channel to a node.
///
/// # Panics
/// As [`config`].
pub(crate) fn channel(address: &str, tls: Option<&TlsFiles>, timeout: Duration) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let dialer =
        tls.map(|files| Dialer::of_client(Certificates::read(files.clone())?, SERVER_NAME));
    let dialer = dialer.transpose().expect("readable TLS files").unwrap_or_default();
    dialer.connect_lazy(&endpoint.connect_timeout(timeout))
}

/// Opens a lazy channel to each node.
pub(crate) fn channels(endpoints: &[String], tls: Option<&TlsFiles>) -> Vec<Channel> {
    endpoints.iter().map(|address| channel(address, tls, RPC_TIMEOUT)).collect()
}
