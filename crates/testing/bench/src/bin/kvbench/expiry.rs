//! `kvbench expiry`: how soon keys and leases expire, and what a mass expiry costs other writes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate_client::{Client, ClientConfig, Error};
use tokio::time::{Instant, sleep, sleep_until};

use super::args::ExpiryArgs;
use super::cluster::{Cluster, ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::load::{FILL_LIMIT, Failure, KEYS, millis, until};
use super::puts;
use super::quantities::{self, Quantity, Round, Row, compare};

const SINGLE_KEYS: u32 = 50;
const BATCH_KEYS: u32 = 100;
const SHORT_TTL: Duration = Duration::from_secs(2);

/// How long the count of expired keys may stand still.
const STALL_LIMIT: Duration = Duration::from_secs(60);

/// Runs each trial once.
///
/// # Errors
/// A request fails, or a key does not expire.
pub(super) async fn run(args: &ExpiryArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    let failed =
        |why: Failure| KvbenchError::Trial { trial: "expiry".into(), why: why.to_string() };
    let mut round = Box::pin(keys(args, setup)).await.map_err(failed)?;
    let delay = Box::pin(lease_after_failover(setup)).await.map_err(failed)?;
    round.push(Quantity::new("ms from a new leader to the expiry of a lease", millis(delay)));
    Ok(quantities::rows(&[round]))
}

async fn start(setup: &ClusterSetup) -> Result<(Cluster, Client), Failure> {
    let cluster = Cluster::start(StoreKind::Quorate, setup).await?;
    let client = Client::new(ClientConfig::new(cluster.endpoints())?.timeout(FILL_LIMIT));
    Ok((cluster, client))
}

async fn keys(args: &ExpiryArgs, setup: &ClusterSetup) -> Result<Round, Failure> {
    let (cluster, client) = start(setup).await?;
    let mut delays = try_join_all((0..SINGLE_KEYS).map(|it| single_key(&client, it))).await?;
    delays.sort_unstable();

    // A trial shows how long the load will take. Checkpoints slow the real one down.
    let began = Instant::now();
    load(&client, "trial", args.keys / 5, began + Duration::from_secs(86_400)).await?;
    let deadline = Instant::now() + began.elapsed() * 20 + args.duration + SHORT_TTL;
    load(&client, "mass", args.keys, deadline).await?;
    if Instant::now() + args.duration > deadline {
        return Err("the keys were loaded too slowly to measure puts before they are due".into());
    }
    sleep_until(deadline - args.duration).await;
    let rate = args.foreground_rate.into();
    let ((), before) = puts::during(&client, KEYS, rate, sleep_until(deadline).map(Ok)).await?;
    let expiry = until_expired(&cluster, args.keys + SINGLE_KEYS);
    let (end, during) = puts::during(&client, KEYS, rate, expiry).await?;
    if client.scan().prefix("mass/").count().await? > 0 {
        return Err(format!("keys are left, but none has expired for {STALL_LIMIT:?}").into());
    }
    let (during, before) = (during.p99_ms("during the expiry"), before.p99_ms("before"));
    let mut round = compare("put p99 in ms", &during, &before);
    let seconds = (end - deadline).as_secs_f64();
    round.push(Quantity::new(format!("seconds to expire {} keys", args.keys), seconds));
    for (name, at) in [("median", delays.len() / 2), ("highest", delays.len() - 1)] {
        let name = format!("ms from a key's deadline to its expiry: {name}");
        round.push(Quantity::new(name, millis(delays[at])));
    }
    Ok(round)
}

/// Returns how long after its deadline a key is first read as absent.
async fn single_key(client: &Client, number: u32) -> Result<Duration, Failure> {
    let (key, ttl) = (format!("single/{number}"), SHORT_TTL + Duration::from_millis(37) * number);
    client.put(key.clone(), "x").ttl(ttl).await?;
    let stored = client.get(key.clone()).await?;
    if !stored.found {
        return Err(format!("{key} expired before its deadline could be read").into());
    }
    let deadline = UNIX_EPOCH + Duration::from_millis(stored.expires_at_ms);
    sleep(deadline.duration_since(SystemTime::now()).unwrap_or_default()).await;
    until("a key expires", async || Ok(!client.get(key.clone()).await?.found)).await?;
    Ok(deadline.elapsed().unwrap_or_default())
}

/// Writes keys that all expire at `deadline`. A hash tag keeps each batch in one shard.
async fn load(client: &Client, prefix: &str, keys: u32, deadline: Instant) -> Result<(), Error> {
    let write = |first: u32| async move {
        let ttl = (deadline - Instant::now()).max(SHORT_TTL);
        let batch = (first..keys.min(first + BATCH_KEYS)).fold(client.batch(), |batch, key| {
            batch.put_with_ttl(format!("{prefix}/{{{first}}}/{key}"), vec![b'x'; 100], ttl)
        });
        batch.await.map(drop)
    };
    let firsts = stream::iter((0..keys).step_by(BATCH_KEYS as usize));
    firsts.map(write).buffer_unordered(8).try_collect().await
}

/// Returns when the last key expired. The count may stall short of `keys`, because it misses those
/// whose leader changed while they were deleted.
async fn until_expired(cluster: &Cluster, keys: u32) -> Result<Instant, Failure> {
    let (mut count, mut changed) = (0.0, Instant::now());
    while count < f64::from(keys) && changed.elapsed() < STALL_LIMIT {
        sleep(Duration::from_millis(500)).await;
        let expired = cluster.total("quorate_expired_keys_total").await?;
        if expired > count {
            (count, changed) = (expired, Instant::now());
        }
    }
    Ok(changed)
}

/// Returns the time from a new leader's first write until it expires a lease.
async fn lease_after_failover(setup: &ClusterSetup) -> Result<Duration, Failure> {
    let (mut cluster, client) = start(&ClusterSetup { shards: 1, ..setup.clone() }).await?;
    let leader = cluster.leader().await?;
    let lease = client.grant_lease(SHORT_TTL).await?;
    client.put("leased", "").lease(lease.id).await?;
    cluster.kill(leader);
    client.put("other", "").await?;
    let elected = Instant::now();
    until("the lease expires", async || Ok(!client.get("leased").await?.found)).await?;
    Ok(elected.elapsed())
}
