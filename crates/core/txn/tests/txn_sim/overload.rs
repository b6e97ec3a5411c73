//! Transfers among ten accounts, at more than the rate at which they can commit.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use quorate_proto::v1::{Outcome, Program};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::Client;
use crate::programs::{KEYS, program, put, transfer};
use crate::scenarios;
use crate::server::strict_cut;
use crate::world::{COMMIT_LATENCY, World, ms};

/// Transfers across shards per second that the accounts just sustain.
const CAPACITY: u64 = 80;

const TIMEOUT: Duration = ms(2_000);

/// Runs a scenario with limited CPU time, and messages that overtake each other.
fn run(scenario: impl AsyncFnOnce(&World)) {
    scenarios::run(async |world| {
        world.state().busy_until = Some(Instant::now());
        world.state().rates.jitter = 0.2;
        scenario(world).await;
    });
}

type Workload = fn(&World) -> Program;

/// Transfers within a shard are left out, because they have no such limit and would hide it.
fn across_shards(world: &World) -> Program {
    loop {
        let (from, to) = (world.random(0..KEYS), world.random(0..KEYS));
        if (from / 3).min(2) != (to / 3).min(2) {
            return transfer(from, to);
        }
    }
}

/// The contended key is never the anchor.
fn to_one_account(world: &World) -> Program {
    transfer(world.random(0..6), 9)
}

/// How the requests of a period ended.
#[derive(Debug, Default)]
struct Results {
    committed: u64,
    refused_early: u64,
    refused_late: u64,
    unknown: u64,
    slowest: Duration,
}

impl Results {
    fn failed(&self) -> u64 {
        self.refused_early + self.refused_late + self.unknown
    }
}

impl FromIterator<Sent> for Results {
    fn from_iter<I: IntoIterator<Item = Sent>>(requests: I) -> Self {
        let mut results = Self::default();
        for (result, took) in requests {
            results.slowest = results.slowest.max(took);
            match result {
                Ok(()) => results.committed += 1,
                Err(Outcome::Unknown) => results.unknown += 1,
                Err(_) if took < TIMEOUT / 10 => results.refused_early += 1,
                Err(_) => results.refused_late += 1,
            }
        }
        results
    }
}

/// The result and the latency of a request.
type Sent = (Result<(), Outcome>, Duration);

/// Sends a transaction once and without a session, as a gRPC stub does.
async fn send(world: World, program: Program, timeout: Duration) -> Sent {
    let (mut client, started) = (Client::new(&world), Instant::now());
    (client.timeout, client.patience) = (timeout, timeout);
    let mut operation = client.operation(program);
    operation.session = None;
    let result = client.send(&operation).await;
    (result.map(drop).map_err(|failure| failure.outcome()), started.elapsed())
}

/// Sends requests at a fixed rate, whether or not earlier ones have ended.
struct OpenLoop<'a> {
    world: &'a World,
    workload: Workload,
    timeout: Duration,
}

impl OpenLoop<'_> {
    /// Returns when the last request is sent.
    async fn offer(&self, rate: u64, seconds: u64) -> JoinSet<Sent> {
        let (start, mut requests) = (Instant::now(), JoinSet::new());
        for number in 1..=rate * seconds {
            sleep_until(start + ms(number * 1_000 / rate)).await;
            requests.spawn(send(self.world.clone(), (self.workload)(self.world), self.timeout));
        }
        requests
    }
}

async fn results(requests: JoinSet<Sent>) -> Results {
    requests.join_all().await.into_iter().collect()
}

/// Returns the results of five seconds, after the queues have had time to fill.
fn open_loop(workload: Workload, rate: u64) -> Results {
    let mut measured = Results::default();
    run(async |world| {
        let load = OpenLoop { world, workload, timeout: TIMEOUT };
        load.offer(rate, 4).await.detach_all();
        let requests = load.offer(rate, 5).await;
        load.offer(rate, 1).await.detach_all();
        measured = results(requests).await;
    });
    println!("{rate}/s: {measured:?}");
    measured
}

/// Returns the commits per second of clients that each send one request after another.
fn closed_loop(clients: u64) -> f64 {
    let mut rate = 0.0;
    run(async |world| {
        let start = Instant::now();
        let loops = (0..clients).map(|_| async {
            let mut sent = Vec::new();
            while start.elapsed() < ms(6_000) {
                // Twice the mean latency of 256 clients, and the time kept for the attempts.
                sent.push(send(world.clone(), across_shards(world), ms(7_000)).await);
            }
            sent
        });
        let results: Results = join_all(loops).await.into_iter().flatten().collect();
        assert_eq!(results.failed(), 0, "{results:?}");
        rate = results.committed as f64 / start.elapsed().as_secs_f64();
    });
    println!("{clients} clients: {rate:.0}/s");
    rate
}

#[test]
#[ignore = "full tier"]
fn a_closed_loop_of_256_clients_keeps_its_rate_and_sees_no_error() {
    let [one, some, many] = [1, 64, 256].map(closed_loop);
    assert!(some >= 2.0 * one && many >= 0.9 * some);
}

fn assert_keeps_throughput(workload: Workload, capacity: u64) {
    let [at_capacity, twice, five_times] = [1, 2, 5].map(|it| open_loop(workload, it * capacity));
    let peak = at_capacity.committed.max(twice.committed).max(5 * capacity);
    for results in [twice, five_times] {
        assert!(10 * results.committed >= 8 * peak, "the peak is {peak}: {results:?}");
        assert!(results.refused_early > 2 * results.refused_late, "{results:?}");
        assert_eq!(results.unknown, 0);
    }
}

#[test]
#[ignore = "full tier"]
fn overloaded_accounts_keep_their_throughput_and_refuse_the_excess_early() {
    assert_keeps_throughput(across_shards, CAPACITY);
}

#[test]
fn an_overloaded_key_that_is_not_the_anchor_keeps_its_throughput() {
    assert_keeps_throughput(to_one_account, 27);
}

#[test]
fn the_queue_drains_after_a_slow_network() {
    run(async |world| {
        let (load, rate) =
            (OpenLoop { world, workload: across_shards, timeout: ms(5_000) }, CAPACITY * 3 / 4);
        world.state().rates.delay = 0.5;
        load.offer(rate, 6).await.detach_all();
        world.state().rates.delay = 0.0;
        load.offer(rate, 10).await.detach_all();
        let after = results(load.offer(rate, 2).await).await;
        assert!(after.failed() == 0 && after.slowest < ms(500), "{after:?}");
    });
}

#[test]
#[ignore = "full tier"]
fn other_keys_and_strict_cuts_go_on_and_the_overload_ends_with_its_cause() {
    run(async |world| {
        let load = OpenLoop { world, workload: across_shards, timeout: ms(10_000) };
        load.offer(5 * CAPACITY, 3).await.detach_all();
        let others = async {
            for _ in 0..3 {
                let puts = ["another", "different"].map(|key| put(Bytes::from(key), "1"));
                let (result, took) = send(world.clone(), program(puts), TIMEOUT).await;
                assert!(result.is_ok() && took < 8 * COMMIT_LATENCY, "{result:?} after {took:?}");
                tokio::time::timeout(TIMEOUT, strict_cut(world)).await.expect("a strict cut");
                sleep(ms(100)).await;
            }
        };
        join(load.offer(5 * CAPACITY, 3), others).await.0.detach_all();
        load.offer(CAPACITY / 6, 10).await.detach_all();
        let after = results(load.offer(CAPACITY / 6, 2).await).await;
        assert!(after.failed() == 0 && after.slowest < ms(500), "{after:?}");
    });
}
