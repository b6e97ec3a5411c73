//! The node's side of leases, locks and fences, without the client's background renewals.

mod access;
mod expiry;
mod locks;
mod writes;

use std::time::{Duration, Instant};

use quorate_client::{Client, Error, Lock, hash};
use quorate_proto::v1::{self, Reason};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, failure, key_in, within};
use quorate_tests::{Cluster, ClusterOptions, until_async};
use tokio::task::JoinHandle;

use crate::cluster::membership::kvctl;

const SHARDS: u32 = 2;
/// The TTL of a lease that outlasts its test.
const LONG: Duration = Duration::from_secs(3_600);
const SHORT: Duration = Duration::from_secs(3);

async fn start(nodes: u64) -> (Cluster, Client) {
    let cluster = Cluster::start(ClusterOptions::of(nodes, SHARDS, &[])).await;
    let client = cluster.client();
    (cluster, client)
}

fn key(shard: u64, name: &str) -> String {
    key_in(shard, SHARDS, name)
}

/// Grants a lease whose home is the first or second half of the hashes.
async fn grant_in(client: &Client, shard: u64, ttl: Duration) -> u64 {
    let (first, last) = hash::even_range(shard - 1, SHARDS.into());
    loop {
        let id = client.grant_lease(ttl).await.expect("a lease").id;
        if (first..=last).contains(&hash::key_hash(&id.to_be_bytes())) {
            return id;
        }
        client.revoke_lease(id).await.expect("a revocation");
    }
}

/// Attaches a key of each shard to the lease.
async fn attach(client: &Client, lease: u64) -> [String; 2] {
    let keys = [1, 2].map(|shard| key(shard, &lease.to_string()));
    for key in &keys {
        client.put(key.clone(), "v").lease(lease).await.expect("a put");
    }
    keys
}

async fn count_present(client: &Client, keys: &[String]) -> usize {
    let mut count = 0;
    for key in keys {
        count += usize::from(client.get(key.clone()).timeout(TIMEOUT).await.expect("a get").found);
    }
    count
}

async fn wait_deleted(client: &Client, keys: &[String]) {
    until_async("the keys are deleted", TIMEOUT, || async {
        (count_present(client, keys).await == 0).then_some(())
    })
    .await;
}

fn refusal<T>(result: Result<T, Error>) -> Option<Reason> {
    result.err().expect("a refusal").reason()
}

/// Waits for a lock in the background.
fn spawn_lock(client: &Client, name: &str, lease: u64) -> JoinHandle<Result<Lock, Error>> {
    let (client, name) = (client.clone(), name.to_owned());
    tokio::spawn(async move {
        Ok(client.lock(name, lease).try_for(2 * TIMEOUT).await?.expect("the lock is freed in time"))
    })
}
