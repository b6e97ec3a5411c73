//! `kvbench crdt`: the latency, throughput, convergence and scaling of CRDT updates.

use std::time::{Duration, Instant};

use quorate_client::api::{CrdtType, CreateKeyspaceRequest};
use quorate_client::crdt::{Crdt, Replicas};
use quorate_client::{Client, ClientConfig};
use quorate_loadgen::Latencies;
use serde::Serialize;

use super::args::{CrdtArgs, CrdtTrial};
use super::cluster::{Cluster, ClusterSetup, NODES, StoreKind};
use super::error::KvbenchError;
use super::load::{FILL_LIMIT, Failure, Tally, closed_loop, fill, key, p50_ms, until, value};
use super::quantities::show;
use super::stats::Quartiles;
use super::trial::Servers;

/// The number of members that each update adds while the large set is filled.
const MEMBERS_PER_UPDATE: u64 = 250;

/// The size to which a small set grows.
const SMALL_SET: u64 = 10;

/// A measurement, and the one from the same cluster that it is compared with.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    name: String,
    value: f64,
    baseline: f64,
    ratio: f64,
    /// The errors of the two loads, unless an error would have aborted the trial.
    errors: Option<[u64; 2]>,
}

impl Row {
    fn new(name: String, value: f64, baseline: f64) -> Row {
        Row { name, value, baseline, ratio: value / baseline, errors: None }
    }

    /// Takes the medians of the values, of the baselines and of the ratios of several rounds, and
    /// the totals of their errors.
    fn of_rounds(name: String, rounds: &[[&Tally; 2]], read: impl Fn(&Tally) -> f64) -> Row {
        let median = |pick: fn([f64; 2]) -> f64| {
            let values = rounds.iter().map(|&[this, base]| pick([read(this), read(base)]));
            Quartiles::of(values.collect()).map_or(f64::NAN, |it| it.median)
        };
        let (value, baseline) = (median(|it| it[0]), median(|it| it[1]));
        let errors = [0, 1].map(|side| rounds.iter().map(|round| round[side].errors).sum());
        Row { name, value, baseline, ratio: median(|it| it[0] / it[1]), errors: Some(errors) }
    }

    pub(super) fn line(&self) -> String {
        let side = |value, side: usize| show(value, self.errors.map(|errors| errors[side]));
        let (value, baseline) = (side(self.value, 0), side(self.baseline, 1));
        format!("{}: {value} / {baseline}, ratio {:.3}", self.name, self.ratio)
    }
}

/// Runs a trial on a new cluster.
///
/// # Errors
/// A server exits, an operation fails, or the replicas do not converge on the right total.
pub(super) async fn run(
    trial: CrdtTrial,
    args: &CrdtArgs,
    setup: &ClusterSetup,
) -> Result<Vec<Row>, KvbenchError> {
    let delay = match trial {
        CrdtTrial::Latency => Some(args.round_trip / 2),
        CrdtTrial::Convergence => Some(Duration::ZERO),
        CrdtTrial::Throughput | CrdtTrial::LargeSet => None,
    };
    let setup = ClusterSetup { delay, ..setup.clone() };
    let mut cluster = Cluster::start(StoreKind::Quorate, &setup).await?;
    let rows = Box::pin(measure(trial, args, &cluster)).await;
    cluster.check_alive()?;
    rows.map_err(|why| KvbenchError::Trial { trial: format!("{trial:?}"), why: why.to_string() })
}

async fn measure(
    trial: CrdtTrial,
    args: &CrdtArgs,
    cluster: &Cluster,
) -> Result<Vec<Row>, Failure> {
    let config = ClientConfig::new(cluster.endpoints())?;
    let client = Client::new(config.clone());
    Ok(match trial {
        CrdtTrial::Latency => vec![latency(args, &client).await?],
        CrdtTrial::Throughput => throughput(args, &client, &Client::new(config.unary())).await?,
        CrdtTrial::Convergence => vec![convergence(args, &client, cluster).await?],
        CrdtTrial::LargeSet => vec![large_set(args, &client).await?],
    })
}

/// Creates a keyspace, and waits until every node is a writer of every shard.
async fn create(client: &Client, name: &str, kind: CrdtType, shards: u32) -> Result<Crdt, Failure> {
    let request = CreateKeyspaceRequest {
        name: name.to_owned(),
        crdt_type: kind.into(),
        shards,
        ..CreateKeyspaceRequest::default()
    };
    until("the keyspace is created", async || {
        client.create_keyspace(request.clone()).await.map(|_| true)
    })
    .await?;
    let keyspace = client.crdt(name);
    for replica in replicas(&keyspace) {
        let is_open = async || {
            let receipts = replica.list().await?.receipts;
            Ok(receipts.iter().all(|receipt| receipt.replicas as usize == NODES))
        };
        until("the writers are open", is_open).await?;
    }
    Ok(keyspace)
}

/// Returns a handle for each node.
fn replicas(keyspace: &Crdt) -> Vec<Crdt> {
    (1..=NODES as u64).map(|node| keyspace.pinned(node)).collect()
}

async fn latency(args: &CrdtArgs, client: &Client) -> Result<Row, Failure> {
    let registers = create(client, "registers", CrdtType::Lww, args.shards).await?;
    let puts = puts(client, 1, args.duration).await?;
    let updates =
        closed_loop(1, args.duration, &registers, async |it| it.put(key(), value()).await);
    let name = format!("round trips of {:?}: update / quorum put, p50 in ms", args.round_trip);
    Ok(Row::of_rounds(name, &[[&updates.await?, &puts]], |it| p50_ms(&it.latencies)))
}

async fn puts(client: &Client, clients: u32, duration: Duration) -> Result<Tally, Failure> {
    closed_loop(clients, duration, client, async |it| it.put(key(), value()).await).await
}

async fn throughput(args: &CrdtArgs, client: &Client, unary: &Client) -> Result<Vec<Row>, Failure> {
    let CrdtArgs { clients, duration, shards, .. } = *args;
    let registers = create(client, "registers", CrdtType::Lww, shards).await?;
    let counters = create(client, "counters", CrdtType::Counter, shards).await?;
    let rate = |tally: &Tally| tally.latencies.count() as f64 / duration.as_secs_f64();
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let unary_puts = puts(unary, clients, duration).await?;
        let writes =
            closed_loop(clients, duration, &registers, async |it| it.put(key(), value()).await);
        let writes = writes.await?;
        wait_settled(&registers).await?;
        let default_puts = puts(client, clients, duration).await?;
        let increments =
            closed_loop(clients, duration, &counters, async |it| it.increment(key(), 1).await);
        let increments = increments.await?;
        wait_settled(&counters).await?;
        rounds.push(([writes, increments], [unary_puts, default_puts]));
    }
    let mut rows = Vec::new();
    for (p, put) in ["unary puts", "pipelined puts"].into_iter().enumerate() {
        for (u, update) in ["register writes", "increments"].into_iter().enumerate() {
            let pairs: Vec<_> =
                rounds.iter().map(|(updates, puts)| [&updates[u], &puts[p]]).collect();
            let name = format!("{clients} clients: {update} / {put}, per second");
            rows.push(Row::of_rounds(name, &pairs, rate));
        }
    }
    Ok(rows)
}

/// Waits until the journals are empty, so that their backlog does not slow the next load down.
async fn wait_settled(keyspace: &Crdt) -> Result<(), Failure> {
    for replica in replicas(keyspace) {
        let is_settled = async || {
            let receipts = replica.list().limit(1).await?.receipts;
            Ok(receipts.iter().all(|receipt| receipt.unsettled == 0))
        };
        until("the updates are settled", is_settled).await?;
    }
    Ok(())
}

async fn convergence(args: &CrdtArgs, client: &Client, cluster: &Cluster) -> Result<Row, Failure> {
    let replicas = replicas(&create(client, "counters", CrdtType::Counter, args.shards).await?);
    let markers = key_of_each_shard(client, "counters").await?;
    cluster.set_partitioned(true);
    let begun = Instant::now();
    let increment = |number| replicas[number as usize % NODES].increment(key(), 1);
    let updates = fill(args.updates, args.clients, increment).await?;
    let writing = begun.elapsed();
    // Delivery is causal, so a replica that has each node's last update of a shard has them all.
    let pairs = || replicas.iter().flat_map(|it| markers.iter().map(move |marker| (it, marker)));
    for (replica, marker) in pairs() {
        if replica.increment(marker.clone(), 1).await?.counter.and_then(|it| it.value) != Some(1) {
            return Err("an update crossed the partition".into());
        }
    }
    cluster.set_partitioned(false);
    let healed = Instant::now();
    for (replica, marker) in pairs() {
        let has_all = async || Ok(replica.get(marker.clone()).count().await? == NODES as i128);
        until("the replicas have converged", has_all).await?;
    }
    let converging = healed.elapsed();
    let expected = updates as i64 + pairs().count() as i64;
    for replica in &replicas {
        let counters = replica.list().all().await?;
        let total: i64 = counters.into_iter().filter_map(|it| it.counter?.value).sum();
        if total != expected {
            return Err(format!("the counters add up to {total}, not {expected}").into());
        }
    }
    let name = format!("partition with {updates} updates: converging / writing them, in s");
    Ok(Row::new(name, converging.as_secs_f64(), writing.as_secs_f64()))
}

async fn key_of_each_shard(client: &Client, keyspace: &str) -> Result<Vec<String>, Failure> {
    let map = client.map().await?;
    let id = map.keyspace_named(keyspace).ok_or("the map lacks the keyspace")?.id;
    let keys = map.shards_in(id).iter().filter_map(|shard| {
        let mut candidates = (0..u32::MAX).map(|number| format!("last/{number}"));
        candidates.find(|key| shard.span().contains(key.as_bytes()))
    });
    Ok(keys.collect())
}

async fn large_set(args: &CrdtArgs, client: &Client) -> Result<Row, Failure> {
    let large = create(client, "large", CrdtType::Set, 1).await?.pinned(1);
    let small = create(client, "small", CrdtType::Set, 1).await?.pinned(1);
    let add_batch = |batch| {
        let members = (0..MEMBERS_PER_UPDATE).map(|at| batch * MEMBERS_PER_UPDATE + at);
        let update = members.fold(large.update("set"), |all, it| all.add(format!("{it:09}")));
        // Waiting for the log keeps the journal from filling up.
        update.copies(Replicas::Settled)
    };
    let batches = args.members.div_ceil(MEMBERS_PER_UPDATE);
    let members = fill(batches, args.clients, add_batch).await? * MEMBERS_PER_UPDATE;
    wait_settled(&large).await?;
    let (mut to_large, mut to_small) = (Latencies::default(), Latencies::default());
    let end = Instant::now() + 2 * args.duration;
    // Alternate, so that background work affects both alike.
    for number in (0..).take_while(|number| *number < 100 || Instant::now() < end) {
        let member = format!("{:09}-{number}", rand::random_range(0..members));
        for (add, latencies) in [
            (large.add("set", member.clone()), &mut to_large),
            (small.add(format!("set/{}", number / SMALL_SET), member), &mut to_small),
        ] {
            let begun = Instant::now();
            add.timeout(FILL_LIMIT).await?;
            latencies.record(begun.elapsed());
        }
    }
    let name = format!("add to a set of {members} / of up to {SMALL_SET}, p50 in ms");
    Ok(Row::new(name, p50_ms(&to_large), p50_ms(&to_small)))
}
