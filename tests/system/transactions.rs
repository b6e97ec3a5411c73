//! Transactions on one shard and across shards.

mod access;
mod intents;
pub(crate) mod limits;
mod programs;
pub(crate) mod recovery;
mod remote;
mod replication;
mod sessions;

use std::time::Duration;

use quorate_client::{Client, Error, txn};
use quorate_proto::v1::txn_client::TxnClient;
use quorate_proto::v1::{
    CommitRequest, CommitResponse, Failure, ListTransactionsRequest, OpenSessionRequest,
    PreparedTransaction, Program, WriteSession,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, failure, key_in, within};
use quorate_tests::{Cluster, ClusterOptions, until_async};
use tokio::task::JoinHandle;

use crate::cluster::membership::kvctl;
use crate::durability::crash_points::{arm, disarm, use_seeded};

const SHARDS: u32 = 2;
/// The timeout of a request that is expected to miss its deadline.
const SHORT: Duration = Duration::from_millis(400);
/// Keeps transactions prepared and undecided.
const DECIDE: &str = "HoldDecide";
/// Keeps the intents of decided transactions.
const RESOLVE: &str = "HoldResolve";

/// Prepares a cluster whose transactions can be held or crashed.
fn prepare(nodes: u64) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(nodes, SHARDS, &[]));
    use_seeded(&mut cluster);
    cluster
}

async fn start(nodes: u64) -> Cluster {
    let mut cluster = prepare(nodes);
    cluster.start_all().await;
    cluster
}

fn hold(cluster: &Cluster, step: &str) {
    cluster.ids().into_iter().for_each(|id| arm(cluster, id, step));
}

fn release(cluster: &Cluster, step: &str) {
    cluster.ids().into_iter().for_each(|id| disarm(cluster, id, step));
}

/// Creates a keyspace with a replica on every node, and returns its client.
fn create(cluster: &Cluster, name: &str, flags: &str) -> Client {
    let replicas = cluster.ids().len();
    kvctl(cluster, &format!("keyspace create {name} --replicas {replicas} {flags}"), 0);
    cluster.client().keyspace(name)
}

/// A key of shard 1 and a key of shard 2.
type Accounts = [String; 2];

fn accounts(name: &str) -> Accounts {
    [1, 2].map(|shard| key_in(shard, SHARDS, name))
}

/// Moves 1 from the first account, which is the anchor, to the second.
fn transfer([from, to]: &Accounts) -> Program {
    txn::program()
        .then(txn::increment(from.clone(), -1))
        .then(txn::increment(to.clone(), 1))
        .build()
}

async fn balance(client: &Client, key: &str) -> i64 {
    let got = client.get(key.to_owned()).timeout(TIMEOUT).await.expect("a read");
    if got.found { String::from_utf8_lossy(&got.value).parse().expect("a number") } else { 0 }
}

async fn balances(client: &Client, [from, to]: &Accounts) -> [i64; 2] {
    [balance(client, from).await, balance(client, to).await]
}

/// Commits in the background, with the client's retries.
fn spawn_commit(client: &Client, program: Program) -> JoinHandle<Result<CommitResponse, Error>> {
    let client = client.clone();
    tokio::spawn(async move { client.commit(program).timeout(TIMEOUT).await })
}

fn request(keyspace: &str, program: Program) -> CommitRequest {
    CommitRequest { program: Some(program), keyspace: keyspace.into(), ..CommitRequest::default() }
}

/// Sends a request once, to one node.
async fn commit(
    cluster: &Cluster,
    node: u64,
    request: CommitRequest,
) -> Result<CommitResponse, Failure> {
    let response = TxnClient::new(cluster.channel(node)).commit(within(RPC_TIMEOUT, request)).await;
    response.map(tonic::Response::into_inner).map_err(|status| failure(&status))
}

/// Returns the failure of a request that waits until its deadline. Repeats the request if the
/// response comes too late, as it can on a busy machine.
async fn failure_at_deadline<T>(send: impl AsyncFn() -> Result<T, tonic::Status>) -> Failure {
    until_async("the node answers in time", TIMEOUT, || async {
        let status = send().await.err().expect("the request is blocked");
        Some(Failure::from_details(status.details())?.0)
    })
    .await
}

/// Makes a request the first of a new session.
async fn in_session(cluster: &Cluster, request: CommitRequest) -> CommitRequest {
    let open = OpenSessionRequest { keyspace: request.keyspace.clone(), ..Default::default() };
    let id = cluster.kv(1).open_session(open).await.expect("a session").into_inner().session_id;
    CommitRequest {
        session: Some(WriteSession { id, sequence: 1, ..Default::default() }),
        ..request
    }
}

async fn wait_listed(
    client: &Client,
    is_wanted: impl Fn(&PreparedTransaction) -> bool,
) -> PreparedTransaction {
    until_async("the transaction is listed", TIMEOUT, || async {
        let listed = client.list_transactions(ListTransactionsRequest::default()).await.ok()?;
        listed.transactions.into_iter().find(&is_wanted)
    })
    .await
}

/// Commits a program across shards, and holds its intents until [`RESOLVE`] is released. That hold
/// begins late, because it would also stop the abort of a failed attempt.
async fn commit_unresolved(cluster: &Cluster, client: &Client, program: Program) -> CommitResponse {
    hold(cluster, DECIDE);
    let pending = spawn_commit(client, program);
    wait_listed(client, |it| it.shards.iter().any(|shard| *shard != it.coordinator_shard)).await;
    hold(cluster, RESOLVE);
    release(cluster, DECIDE);
    pending.await.expect("no panic").expect("a commit")
}

/// Waits until no intent or decision is left.
async fn wait_resolved(cluster: &Cluster) {
    let client = cluster.client();
    until_async("every transaction is resolved", TIMEOUT, || async {
        let listed = client.list_transactions(ListTransactionsRequest::default()).await.ok()?;
        let mut running = cluster.ids().into_iter().filter(|id| cluster.is_running(*id));
        (listed.transactions.is_empty()
            && listed.unreachable_shards.is_empty()
            && running.all(|id| cluster.metric(id, "quorate_txn_decisions") == 0.0))
        .then_some(())
    })
    .await;
}

/// The last index that the key's shard has applied.
async fn index_of(client: &Client, key: &str) -> u64 {
    client.get(key.to_owned()).await.expect("a read").receipt.expect("a receipt").index
}
